"""The table of shutdowns, and what each must achieve."""

import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.stress.fleet.hosts import LOGIN, run
from tests.stress.shutdowns import ways
from tests.stress.shutdowns.machines import DROP_IN, LOGIND, ROUTE, Machines, until

POWER_BUTTON = f"busctl call {LOGIND} PowerOff b false"  # logind handles ACPI's event in the same way
REBOOT = f"busctl call {LOGIND} Reboot b false"
WITHOUT_LOGIND = "systemctl start --no-block --job-mode=replace-irreversibly poweroff.target"
WARNING = "a shutdown waits only"
SLOW_SECONDS = 7  # for a save or an upload; logind's default delay is 5 s
GUEST = "--guest --write 'run7/*'"


def _await_lock(machines: Machines) -> None:
    until("the agent's lock", lambda: "spore" in machines.as_root("systemd-inhibit --list"))


def _heed_warning(case: Case, machines: Machines, read: Callable[[], str]) -> None:
    """Check that spore has either raised the delay and said so, or warned. Follow the remedy if the case needs it."""
    if case.has_polkit:
        _await_lock(machines)
    assert (machines.vm.root / DROP_IN).exists() != case.is_warned
    if not case.is_warned:
        assert WARNING not in read()
        return
    until("the warning", lambda: WARNING in read())
    if case.network != "direct":
        remedy = re.findall(r"`(sudo [^`]*)`", " ".join(read().split()))[0]
        assert DROP_IN in machines.as_user(remedy)


def last_save_survives(case: Case, machines: Machines, line: str) -> None:
    log = machines.vm.root / "srv/train.log"
    case.way(machines, line, f"run --name run7 --dir out {case.options} -- python3 program.py out {case.save_seconds}")
    until("the first save", (machines.vm.root / "srv/out/step-1.pt").exists)
    _heed_warning(case, machines, log.read_text)
    if case.loses_network:
        until("the warning about root's session", lambda: "bypasses logind" in " ".join(log.read_text().split()))
        until("the first copy", lambda: "step-1" in machines.at_home("spore restore run7 first >&2; ls first || true"))
    machines.as_root(case.before)
    machines.shut_down(case.shutdown)
    until("the end of the shutdown", machines.is_off)
    source = ""
    if case.way is ways.run_to_a_volume:
        run("cp", "-r", str(machines.vm.root / "mnt/runs"), str(machines.home.root / "mnt"))
        source = "--to /mnt/runs"
    restored = machines.at_home(f"spore restore run7 restored {source} >&2 && ls restored")
    if case.loses_network and "step-2.pt" not in restored:
        assert "step-1.pt" in restored
        assert "files are safe" not in " ".join(log.read_text().split())
        assert "preempted" not in machines.at_home("spore runs")
        return
    assert "step-2.pt" in restored
    if case.network != "tunnel":  # on an overloaded machine, the tunnel may close before the state has passed
        assert "preempted" in machines.at_home(f"spore runs {source}")


def last_game_survives(case: Case, machines: Machines, line: str) -> None:
    """A worker has just written a file. If the agent has a system unit, the worker's save on SIGTERM survives too."""

    def is_stored(name: str) -> bool:
        return bool(machines.at_home(f"find ~/.spore/files /var/lib/spore/files -name {name} || true"))

    folder = f"{case.way(machines, line)}/files/checkpoints"
    machines.as_user(f"setsid nohup python3 program.py {folder} 1 {ways.DETACHED}")
    until("the first file", lambda: is_stored("step-1.pt"))
    _heed_warning(case, machines, lambda: machines.as_user("spore doctor || true"))
    machines.as_root("tc qdisc add dev eth0 root tbf rate 8mbit burst 64k latency 100ms")
    machines.as_user(f"head -c {SLOW_SECONDS}M /dev/urandom >game && mv game {folder}/game.pt")
    machines.shut_down(case.shutdown)
    until("the last game", lambda: is_stored("game.pt"))
    if case.has_system_unit:
        until("the save on SIGTERM", lambda: is_stored("step-2.pt"))


def idle_reboot_is_not_delayed(case: Case, machines: Machines, line: str) -> None:
    """If the agent took the reboot for the machine's end, it would call the file that matches no kind unsafe."""
    machines.as_user(f"echo mine >{case.way(machines, line)}/files/notes")
    _await_lock(machines)
    until("the connection", lambda: "alive" in machines.as_user("spore peers"))
    machines.shut_down(REBOOT)
    until("the end of the shutdown", machines.is_off)
    logs = machines.logs()
    assert logs.index("System is rebooting") < logs.index(" leaving: "), "the agent did not release its lock"
    assert "inhibitor timeout" not in logs
    assert " left: " in logs
    assert "removed" not in machines.at_home("spore peers")


def failed_shutdown_changes_nothing(case: Case, machines: Machines, line: str) -> None:
    case.way(machines, line)
    _await_lock(machines)
    machines.write("etc/systemd/system/poweroff.target.d/refuse.conf", "[Unit]\nRefuseManualStart=yes\n")
    machines.as_root("systemctl daemon-reload")
    machines.shut_down(POWER_BUTTON)
    until("the withdrawal", lambda: "was withdrawn" in machines.logs())
    _await_lock(machines)
    assert " leaving: " not in machines.logs()
    machines.as_user("spore stop --now || true")
    until("the lock's release", lambda: "spore" not in machines.as_root("systemd-inhibit --list"))


def removal_restores_the_delay(case: Case, machines: Machines, line: str) -> None:
    def has_delay(seconds: int) -> bool:
        return machines.as_root(f"busctl get-property {LOGIND} InhibitDelayMaxUSec") == f"t {seconds}000000\n"

    case.way(machines, line)
    until("the longer delay", lambda: has_delay(90))
    if case.way is ways.ansible:
        ways.play(machines, "remove.yml", "-e", "node=gpu", "-e", "spore_agent_copies_left=1")
    else:
        machines.as_user(case.options)
    until("the default delay", lambda: has_delay(5))


def hang_up_stops_the_run(case: Case, machines: Machines, line: str) -> None:
    """In a terminal, SIGHUP kills the trainer. Without one, the trainer ignores it and gets SIGTERM."""
    case.way(machines, line, """run --name run7 --dir out -- sh -c 'echo $PPID >pid; exec python3 program.py out 0'""")
    until("the first save", (machines.vm.root / "srv/out/step-1.pt").exists)
    machines.as_user("kill -HUP $(cat pid)")
    until("the run's end", lambda: "preempted" in machines.at_home("spore runs"))
    assert (machines.vm.root / "srv/out/step-2.pt").exists() == (case.way is ways.line_with_setsid)


@dataclass(frozen=True)
class Case:
    way: Callable[..., Any]
    check: Callable[[Case, Machines, str], None]
    invitation: str
    network: str = "vpn"  # or "tunnel", or "direct"
    user: str = "root"
    provider: str = ""
    shutdown: str = POWER_BUTTON
    before: str = "true"  # root's last command before it
    save_seconds: int = SLOW_SECONDS
    options: str = ""
    is_warned: bool = False  # because no installer has run as root
    has_system_unit: bool = False
    has_polkit: bool = True
    loses_network: bool = False  # before the last save

    def play(self, bundle: Path) -> None:
        machines = Machines(bundle, self.user, self.provider)
        routes = {"vpn": "systemctl start tailscaled", "direct": f"ip route add {ROUTE}", "tunnel": "true"}
        machines.as_root(routes[self.network])
        if not self.has_polkit:
            machines.as_root("systemctl mask --now polkit")
        try:
            self.check(self, machines, "" if self.way is ways.ansible else self._invite(machines))
        except BaseException:
            print(machines.logs())
            raise

    def _invite(self, machines: Machines) -> str:
        machines.start_home()
        tunnel = f"--ssh {self.user}@{machines.vm.address}" if self.network == "tunnel" else ""
        return machines.at_home(f"spore invite {self.invitation} {tunnel}").splitlines()[-1]


def _trainer(way: Callable[..., Any], **fields: Any) -> Case:
    return Case(way, last_save_survives, GUEST, **fields)


def _worker(way: Callable[..., Any], **fields: Any) -> Case:
    return Case(way, last_game_survives, "--ephemeral", provider="nebius", **fields)


# Each row runs as root and as a user. Its second column says whether root installs spore for that user.
WAYS = {
    "setsid": (_trainer(ways.line_with_setsid, network="direct", save_seconds=16), False),
    "tunnel": (_trainer(ways.line_with_setsid, network="tunnel"), False),
    "terminal": (_trainer(ways.line_in_a_terminal, network="tunnel"), False),
    "line-in-user-data": (_trainer(ways.line_in_user_data), False),
    "spot-exec": (_trainer(ways.spot_script_exec), True),
    "token": (_trainer(ways.run_with_a_token, is_warned=True), False),
    "run-with-service": (_trainer(ways.run_with_a_service), False),
    "volume": (_trainer(ways.run_to_a_volume, is_warned=True), False),
    "line-alone": (_worker(ways.line_alone, network="tunnel"), False),
    "start": (_worker(ways.join_and_start, is_warned=True), False),
    "service": (_worker(ways.service, has_system_unit=True), False),
    "user-data": (_worker(ways.spot_script_in_user_data, has_system_unit=True), True),
    "spot-login": (_worker(ways.spot_script_after_a_login, has_system_unit=True), False),
    "ansible": (_worker(ways.ansible, has_system_unit=True), True),
}
CASES: dict[str, Case] = {}
for _name, (_case, _by_root) in WAYS.items():
    CASES[f"{_name}-root"] = _case
    _unprivileged = replace(_case, is_warned=True, has_system_unit=False)
    CASES[f"{_name}-user"] = replace(_case if _by_root else _unprivileged, user=LOGIN)
CASES |= {
    # systemd stops a user's session before the network, but not root's, which therefore needs the service.
    "run-without-logind": replace(CASES["run-with-service-root"], provider="nebius", shutdown=WITHOUT_LOGIND),
    "setsid-without-logind": replace(CASES["setsid-user"], provider="nebius", shutdown=WITHOUT_LOGIND),
    "root-without-logind": replace(
        CASES["setsid-root"], provider="nebius", shutdown=WITHOUT_LOGIND, loses_network=True
    ),
    "service-without-logind": replace(CASES["service-root"], shutdown=WITHOUT_LOGIND),
    "user-data-without-logind": replace(CASES["user-data-root"], shutdown=WITHOUT_LOGIND),
    "without-polkit": replace(CASES["setsid-user"], provider="nebius", has_polkit=False),
    "restarted-logind": replace(CASES["tunnel-root"], before="systemctl restart systemd-logind"),
    "no-notice-signal": replace(CASES["tunnel-root"], options="--notice-signal none"),
    "reboot-persistent": Case(ways.service, idle_reboot_is_not_delayed, ""),
    "reboot-rental": Case(ways.service, idle_reboot_is_not_delayed, "--ephemeral"),
    "failed-shutdown": Case(ways.service, failed_shutdown_changes_nothing, "--ephemeral"),
    "remove-service": Case(ways.service, removal_restores_the_delay, "--ephemeral", options="spore service remove"),
    "remove-by-leaving": Case(ways.line_alone, removal_restores_the_delay, "--ephemeral", options="spore leave"),
    "remove-ansible": Case(ways.ansible, removal_restores_the_delay, ""),
    "hang-up-terminal": Case(ways.line_in_a_terminal, hang_up_stops_the_run, GUEST),
    "hang-up-setsid": Case(ways.line_with_setsid, hang_up_stops_the_run, GUEST),
}
