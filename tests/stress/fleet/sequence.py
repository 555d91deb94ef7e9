"""The operator's steps of the fleet test. Each function's name states what it sets up or verifies.

`Fleet.follow` runs the commands of a section of docs/guides/deployment.md. Where possible, the steps inspect the hosts
directly instead of asking the agents.
"""

import json
import os
import re
import shutil
from pathlib import Path

from tests.stress.fleet.fleet import HOSTS_FILE, WATCHDOG_SECONDS, Fleet
from tests.stress.fleet.hosts import LOGIN, TestHost, run
from tests.stress.fleet.load import Load, check_copies
from tests.stress.fleet.usage import ABSENT

EXPOSURE_MAX = 2.0  # highest acceptable score from `systemd-analyze security`
FIRST = "beta"  # upgraded first: not an issuer, and first by domain and name
BEGINNING = "Install with Ansible"
MODEL = b"weights" * 100_000
HALF_WRITTEN = f"""set -e
install -d -o {LOGIN} -g {LOGIN} /var/lib/spore/files/training
cd /var/lib/spore/files/training
exec 3>half.npz
echo half >&3
sleep 10
echo later >later.npz
until spore ls | grep -q later.npz; do sleep 1; done
spore ls
"""


def the_page_takes_five_addresses_to_a_verified_cluster(fleet: Fleet) -> None:
    for typed, result in fleet.follow(BEGINNING, without=("make ",)):
        if typed.endswith("--check --diff"):
            for host in fleet.hosts:
                assert not (host.root / "opt/spore").exists(), result.output[-3_000:]
                assert not (host.root / "var/lib/spore").exists(), result.output[-3_000:]
    _is_verified(fleet)


def the_hosts_file_is_that_of_the_replaced_system(fleet: Fleet) -> None:
    """Convert all hosts but the first to the legacy format. A play that contacted the retired host would fail."""
    head, first, rest = re.split(r"(  alpha:.*\n)", fleet.hosts_file)
    rest = rest.replace("address:", "status: ready, gpu: H100, ssh_host:")
    rest = re.sub(r"ssh: {user: (\S+), key: (\S+)}}", r"ssh_user: \1, ssh_port: 22, ssh_key: \2}", rest)
    assert rest.count("ssh_host") == rest.count("ssh_key") == len(fleet.hosts) - 1
    retired = "  omega: {ssh_host: 10.0.0.99, ssh_user: root, status: retired}\n"
    fleet.hosts_file = f"auto_sync: {{interval_seconds: 60}}\np2p_voters: [alpha]\n{head}{first}{rest}{retired}"


def one_root_is_named_relative_to_its_nodes_folder(fleet: Fleet) -> None:
    fleet.set_keys("gamma", "root: files")


def one_host_opens_a_folder_to_mirrors(fleet: Fleet) -> None:
    fleet.on("gamma", "mkdir -m 777 '/home/our sets'")
    fleet.set_keys("gamma", "allowed_paths: {sets: {path: /home/our sets, writable: true}}")


def a_mirror_reaches_the_workspace_and_that_folder_through_the_unit(fleet: Fleet) -> None:
    fleet.as_user(
        "alpha", "mkdir proj; echo code >proj/train.py; spore mirror proj gamma: 'gamma:/home/our sets' --once"
    )
    for folder in ("var/lib/spore/workspace", "home/our sets"):
        assert (fleet.host("gamma").root / folder / "proj/train.py").read_text() == "code\n"


def one_host_has_an_older_python_as_python3(fleet: Fleet) -> None:
    """A newer Python is installed too, as on Ubuntu 22.04. The older one is faked by overriding the version."""
    python = fleet.host("gamma").root / "usr/bin/python3"
    newer = python.readlink()
    python.unlink()
    python.write_text(f'#!/bin/sh\nOLDER_PYTHON=1 exec /usr/bin/{newer} "$@"\n')
    python.chmod(0o755)
    assert "(3, 10," in fleet.on("gamma", "python3 -c 'import sys; print(sys.version_info)'")


def the_page_installs_the_hosts_that_answer(fleet: Fleet) -> None:
    for typed, result in fleet.follow(BEGINNING, without=("make ", "--check")):
        if typed.endswith("site.yml"):
            assert result.absent == {ABSENT}, result.output[-3_000:]
            assert re.search(r"Put a canary.*\nok:", result.output), result.output[-3_000:]
            assert re.findall(r"WARNING: (\w+) will not start", result.output) == ["epsilon"]
    _is_verified(fleet)


def _is_verified(fleet: Fleet) -> None:
    for host in fleet.hosts:
        fleet.until(f"{host.name} sees all", lambda name=host.name: fleet.sees_all_hosts(name))  # type: ignore[misc]
        assert fleet.status(host.name)["at_risk"]["artifacts"] == 0
        fleet.until("the hosts file is published", lambda name=host.name: fleet.status(name)["config"]["version"])  # type: ignore[misc]
    roots = [fleet.files(host.name) for host in fleet.hosts]
    fleet.until("no canary is left", lambda: not any(any(root.glob("spore-canary*")) for root in roots))


def the_unit_is_what_systemd_calls_safe(fleet: Fleet) -> None:
    fleet.on("alpha", "systemd-analyze verify /etc/systemd/system/spore.service")
    last = fleet.on("alpha", "systemd-analyze security --no-pager spore.service").strip().splitlines()[-1]
    exposure = float(last.partition("spore.service:")[2].split()[0])
    print(f"   exposure {exposure}")
    assert exposure <= EXPOSURE_MAX, last


def an_agent_with_a_root_of_its_own_sees_the_locks_of_other_users(fleet: Fleet) -> None:
    """On a shared root, the locks tell the agent that a database is open on its own host and can be snapshotted."""
    agent = "$(systemctl show --property MainPID --value spore.service)"
    locks = f"nsenter --mount --target {agent} setpriv --reuid {LOGIN} cat /proc/locks"
    inode, _, seen = fleet.on("gamma", f"touch held; stat -c %i held; flock held {locks}").partition("\n")
    assert f":{inode} " in seen


def another_users_file_is_not_taken_while_it_is_written(fleet: Fleet) -> None:
    """A later file is ingested meanwhile. Without CAP_LEASE, the open file would have been ingested before it."""
    listed = fleet.on("alpha", HALF_WRITTEN)
    assert "later.npz" in listed
    assert "half.npz" not in listed
    fleet.until("the file is ingested once it is closed", lambda: "half.npz" in fleet.on("alpha", "spore ls"))


def run_again_it_changes_nothing(fleet: Fleet) -> None:
    """Uses an Ansible whose environment does not contain this project."""
    result = fleet.control.shell(f"{fleet.control.other_ansible()} playbook -i {HOSTS_FILE} site.yml")
    assert result.changed == {host.name: 0 for host in fleet.hosts}, result.output[-5_000:]


def a_changed_hosts_file_is_taken_up_without_a_restart(fleet: Fleet) -> None:
    """The change adds a backup host."""
    outside = fleet.host("zeta")
    public = " ".join((outside.root / "etc/ssh/ssh_host_ed25519_key.pub").read_text().split()[:2])
    for host in fleet.hosts:
        key = host.root / "var/lib/spore/outside.key"
        shutil.copy(fleet.control.key, key)
        _chown_to_agent(key, host)
    models = fleet.files("beta") / "models"
    models.mkdir()
    _chown_to_agent(models, fleet.host("beta"))
    (models / "best.pth").write_bytes(MODEL)
    before = {host.name: fleet.started(host.name) for host in fleet.hosts}
    storage = (
        f"{{host: backup.example.com, path: /backups/fleet, ssh: {{user: root, key: outside.key, host_key: {public}}}}}"
    )
    fleet.hosts_file = f"sync_routing: {{allowed_external_storage: [{storage}]}}\n{fleet.hosts_file}"
    for _, result in fleet.follow("Settings"):
        assert max(result.changed.values()) >= 1
    assert {host.name: fleet.started(host.name) for host in fleet.hosts} == before
    for host in fleet.hosts:
        fleet.until(f"{host.name} has reloaded", lambda name=host.name: fleet.status(name)["external"])  # type: ignore[misc]


def an_upgrade_under_load_loses_nothing(fleet: Fleet) -> None:
    load = Load(fleet, "gamma")
    load.start()
    before = fleet.release("alpha")
    fleet.control.build_edited("another", "node/__init__.py", '"""', '"""Another release. ')
    for _ in fleet.follow("Upgrade", without=("make ",)):
        pass
    promised = load.stop()
    assert {fleet.release(host.name) for host in fleet.hosts} == {fleet.control.bundled}
    assert before != fleet.control.bundled
    waits = load.waits()
    print(f"   {len(promised)} artifacts; waits: median {waits[len(waits) // 2]:.2f} s, longest {waits[-1]:.2f} s")
    assert len(promised) >= 10
    check_copies(fleet, promised, copies=3)


def a_bad_release_stops_at_the_first_host_and_goes_back(fleet: Fleet) -> None:
    running = {host.name: (fleet.release(host.name), fleet.started(host.name)) for host in fleet.hosts}
    line, bad = "    logger = _logger(directory)\n", '    raise SystemExit("a bad release")\n'
    good = fleet.control.bundled
    fleet.control.build_edited("bad", "node/agent/daemon.py", line, bad)
    result = fleet.play("upgrade.yml", fails=True)
    fleet.control.use(good)
    assert "no other host was changed" in result.output, result.output[-5_000:]
    for name, (release, started) in running.items():
        assert fleet.release(name) == release
        touched = fleet.started(name) != started
        assert touched == (name == FIRST), f"{name} was{'' if touched else ' not'} restarted"
    assert not fleet.status(FIRST)["draining"]
    fleet.until("it sees the others again", lambda: fleet.sees_all_hosts(FIRST))


def the_status_of_the_fleet_is_one_line_a_host(fleet: Fleet) -> None:
    assert "running" in fleet.on("epsilon", "/opt/spore/spore-spot.sh status")
    result = fleet.play("status.yml")
    assert set(result.changed.values()) == {0}
    assert result.output.count(f"{len(fleet.hosts)} alive, 0 down, 0 at risk") == len(fleet.hosts), result.output[
        -3_000:
    ]


def a_rollback_returns_to_the_release_before(fleet: Fleet) -> None:
    current = fleet.release("gamma")
    for _ in fleet.follow("Rollback"):
        pass
    (before,) = {fleet.release(host.name) for host in fleet.hosts}
    assert before != current
    fleet.control.use(before)  # new hosts must get the release that the others run


def a_drained_node_stops_and_nothing_depends_on_it(fleet: Fleet) -> None:
    """Also changes the issuers, so the site.yml run that restarts the node must move the CA key."""
    fleet.mark("gamma", issuer=False)
    fleet.mark("beta", issuer=True)
    fleet.on("delta", "head -c 3000000 /dev/urandom | spore put - --kind npz --name drained.npz --wait 2")
    for typed, _ in fleet.follow("Stopping a node for maintenance"):
        if "drain.yml" in typed:
            assert "inactive" in fleet.on("delta", "systemctl is-active spore.service || true")
            holders = fleet.on("alpha", "spore where npz/drained.npz --json")
            assert sum(f'"node": "{name}"' in holders for name in ("alpha", "beta", "gamma", "epsilon")) >= 2
    assert fleet.status("delta")["disk"]["accepting"]
    assert fleet.issuers() == {"alpha", "beta"}


def a_killed_agent_is_started_again(fleet: Fleet) -> None:
    before = fleet.started("beta")
    fleet.on("beta", "systemctl kill --signal=KILL spore.service")
    fleet.until("systemd starts the killed agent", lambda: fleet.started("beta") != before)
    fleet.until("it sees the others again", lambda: fleet.sees_all_hosts("beta"))


def an_agent_that_ended_by_itself_is_started_again(fleet: Fleet) -> None:
    """The agent exits with 0, as after a preemption notice that the machine survives."""
    before = fleet.started("beta")
    fleet.on("beta", "kill -TERM $(systemctl show --property MainPID --value spore.service)")
    fleet.until("systemd starts the agent that ended", lambda: fleet.started("beta") != before)
    fleet.until("it sees the others again", lambda: fleet.sees_all_hosts("beta"))


def a_hung_agent_is_started_again(fleet: Fleet) -> None:
    before = fleet.started("beta")
    fleet.on("beta", "kill -STOP $(systemctl show --property MainPID --value spore.service)")
    fleet.until("the watchdog ends the hung agent", lambda: fleet.started("beta") != before, WATCHDOG_SECONDS + 60.0)
    assert "watchdog" in fleet.on("beta", "journalctl --no-pager -u spore.service | grep -i watchdog | tail -1").lower()
    fleet.until("it sees the others again", lambda: fleet.sees_all_hosts("beta"))


def certificates_and_the_authority_are_replaced_while_all_goes_on(fleet: Fleet) -> None:
    """One host has lost its `issuer` flag but still has the old key."""
    fleet.mark("alpha", issuer=False)
    load = Load(fleet, "beta")
    load.start()
    before = _authorities(fleet)
    for typed, _ in fleet.follow("Rotating certificates"):
        if "authority" not in typed:
            assert _authorities(fleet) == before
    check_copies(fleet, load.stop(), copies=3)
    (authority,) = _authorities(fleet)
    assert {authority} != before
    assert authority.count("BEGIN CERTIFICATE") == 1
    assert fleet.issuers() == {"beta"}
    fleet.on("gamma", "systemctl restart spore.service")
    fleet.until("gamma reconnects with the new certificate", lambda: fleet.sees_all_hosts("gamma"))


def what_all_have_lost_comes_back_from_outside(fleet: Fleet) -> None:
    """The agents have been backing up since an earlier step added the backup host."""
    copies = fleet.host("zeta").root / "backups/fleet/.spore-verified"
    fleet.until("the model is backed up", lambda: copies.exists() and "best.pth" in copies.read_text(), 300.0)
    for host in fleet.hosts:
        model = fleet.files(host.name) / "models/best.pth"
        assert model.read_bytes() == MODEL
        private = (fleet.files(host.name) / ".spore").rglob("*")
        links = [path for path in private if path.is_file() and path.samefile(model)]  # a holder keeps a hard link
        for path in (*links, model):
            path.unlink()
    where = "spore where model/models/best.pth --json"
    fleet.until("no node has the model", lambda: json.loads(fleet.on("beta", where))["copies"] == 0, 300.0)
    home = fleet.host("beta").root / "root/.ssh"
    shutil.copy(fleet.control.key, home / "id_ed25519")
    (home / "config").write_text("StrictHostKeyChecking accept-new\n")
    for _ in fleet.follow("Restoring from a backup"):
        pass
    for host in fleet.hosts:  # a replica that a user has deleted comes back only on request
        fleet.as_user(host.name, "spore sync 'model/*'")
    paths = [fleet.files(host.name) / "models/best.pth" for host in fleet.hosts]
    fleet.until("all nodes have the model", lambda: all(path.exists() for path in paths))
    assert {path.read_bytes() for path in paths} == {MODEL}


def a_removed_node_is_not_expected_any_more(fleet: Fleet) -> None:
    """Also changes the issuers, so the final site.yml run must move the CA key."""
    identity = fleet.host("delta").root / "var/lib/spore/identity"
    fleet.on("delta", "systemctl stop spore.service")  # the playbook starts it for the drain
    for typed, _ in fleet.follow("Removing a node"):
        if "remove.yml" in typed:
            assert not identity.exists()
            fleet.remove_host("delta")
            fleet.mark("alpha", issuer=True)
            fleet.mark("beta", issuer=False)
    assert fleet.sees_all_hosts("alpha")
    assert fleet.issuers() == {"alpha"}


def the_only_issuer_is_lost_and_replaced_and_its_copies_are_restored(fleet: Fleet) -> None:
    """The CA key has a backup, and the lost node's disk is recovered with an unreplicated artifact on it."""
    shutil.copy(fleet.host("alpha").root / "var/lib/spore/identity/ca.key", fleet.host("gamma").root / "root")
    fleet.on("beta", "head -c 3000000 /dev/urandom | spore put - --kind npz --name kept.npz --wait 2")
    fleet.on("alpha", "spore limit 64KiB/s && head -c 30000000 /dev/urandom | spore put - --kind npz --name last.npz")
    fleet.host("alpha").cut_off()
    volume = fleet.host("beta").root / "mnt/volume"
    volume.mkdir()
    run("cp", "-a", str(fleet.host("alpha").root / "var/lib/spore"), str(volume))
    fleet.until("beta sees that alpha is down", lambda: fleet.status("beta")["members"]["down"] == 1)
    for typed, _ in fleet.follow("Replacing a lost node"):
        if "remove.yml" in typed:
            fleet.remove_host("alpha")
            fleet.mark("gamma", issuer=True)
    assert fleet.sees_all_hosts("beta")
    fleet.on("beta", "spore wait npz/kept.npz --copies 2 --timeout 120")
    fleet.on("beta", "spore wait npz/last.npz --copies 2 --timeout 120")
    assert fleet.issuers() == {"gamma"}


def new_nodes_join_by_playbook_and_by_hand(fleet: Fleet) -> None:
    """One new host is reached as root instead of a user with sudo, and its root directory's name contains a space."""
    login = "ssh: {user: root, key: ~/.ssh/fleet}"
    fleet.add("zeta", f"{{address: 10.0.0.6, provider: vultr, root: /srv/our data, {login}}}")
    fleet.add("eta", "{provider: home}")
    machine = fleet.host("eta").root / "root"
    shutil.copy(fleet.control.checkout / "dist/spore-bundle.tar.gz", machine)
    shutil.copy(fleet.control.checkout / "deploy/spot/spore-spot.sh", machine)
    key = fleet.host("beta").root / "var/lib/spore/identity/node.key"
    before = key.read_bytes()
    for _ in fleet.follow("Adding a node"):
        pass
    assert key.read_bytes() != before  # it rejoined with a new key
    for name in ("beta", "gamma", "zeta"):
        fleet.until(f"{name} sees all", lambda name=name: fleet.sees_all_hosts(name))  # type: ignore[misc]


def prometheus_discovers_every_node(fleet: Fleet) -> None:
    for _ in fleet.follow("Setting up Prometheus"):
        pass
    made = fleet.control.playbooks / "prometheus"
    assert {path.stem for path in (made / "targets").iterdir()} == {host.name for host in fleet.hosts} - {"eta"}
    assert (made / "spore-alerts.yml").exists()


def _authorities(fleet: Fleet) -> set[str]:
    return {(host.root / "var/lib/spore/identity/ca.pem").read_text() for host in fleet.hosts}


def _chown_to_agent(path: Path, host: TestHost) -> None:
    """Change the file's owner to the agent's user on that host."""
    folder = (host.root / "var/lib/spore").stat()
    os.chown(path, folder.st_uid, folder.st_gid)
