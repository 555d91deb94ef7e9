"""Real agents, each with its own network namespace and tmpfs, controlled only by commands and signals.

Start agents from the main thread only: the kernel kills an agent when the thread that started it ends, so that no agent
outlives a test that was killed.
"""

import json
import logging
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import Any

from node.base.ipc.address import THROWAWAY_MARK
from node.cli.demo.local_fleet import FOREIGN
from tests.stress.blackbox import fingerprints
from tests.stress.blackbox.oracle import Oracle, Rule
from tests.stress.blackbox.tree_history import TreeHistory
from tests.support.clusters import forkserver
from tests.support.clusters.netns import Machines, machines

SLOTS = ("a", "b", "c", "d")  # a replacement machine takes over the slot, and so the address, of its predecessor
ISSUER = "a"
GUEST_SLOT = "guest"
PORT = 7946
DISK_MIB = 256
HOSTS_FILE = "distributed_hosts.yaml"
DATABASE_DIRECTORY = "games"
PATIENCE_SECONDS = 300.0  # a push that a partition interrupted can take over two minutes to time out
SPORE = (sys.executable, "-m", "node.cli")

log = logging.getLogger("blackbox")


class StuckError(Exception):
    """The cluster did not reach a state that the rest of the run depends on."""


@dataclass(frozen=True, slots=True)
class Result:
    code: int | None  # None if the command was killed at its time limit
    stdout: str
    stderr: str

    @property
    def ok(self) -> bool:
        return self.code == 0

    def __str__(self) -> str:
        return f"exit {self.code}: {' '.join((self.stderr + self.stdout).split())[:600]}"


def retry(attempt: Callable[[], Result], goal: str) -> Result:
    """Repeat a command until it succeeds. Raise StuckError if it does not within PATIENCE_SECONDS."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := attempt()).ok:
        if time.monotonic() > deadline:
            raise StuckError(f"{goal}: {result}")
        time.sleep(1)
    return result


class Machine:
    """One disk and the agent that runs on it. `label` is unique, whereas a replacement may reuse `node`."""

    def __init__(self, cluster: Cluster, slot: str, node: str, label: str) -> None:
        self.slot, self.node, self.label = slot, node, label
        self.disk = cluster.directory / label
        self.root = self.disk / "files"
        self.project = cluster.directory / f"{label}.project"  # a watched directory cannot be in the data directory
        self.log_file = cluster.directory / f"{label}.log"  # not on the disk, which fills up and is destroyed
        self.manifest_damaged = False
        self.destroyed = False
        self._oracle = cluster.oracle
        self.clock_seconds = cluster.clocks.get(slot, 0)
        self._short_hours = {"WRONG_CLOCK_SHORT_HOURS": "1"} if cluster.has_short_hours else {}
        self._namespace = cluster.network.inside(slot)
        self._agent: subprocess.Popen[bytes] | None = None
        self._log_offset = 0
        self.disk.mkdir()
        self.log_file.touch()
        options = f"size={cluster.disk_mib}m,mode=755"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", self.disk], check=True)

    def environment(self) -> dict[str, str]:
        """Return the environment of the agent and of `spore run`. Other commands have the right time."""
        return _environment() | _wrong_clock(self.clock_seconds) | self._short_hours

    def spore(self, *arguments: object, networked: bool = False, give_up_seconds: float | None = None) -> Result:
        """Run a command on this machine. A command that hangs is a violation, unless `give_up_seconds` is set.

        Only a `networked` command runs in the machine's namespace. The others need just the agent's Unix socket, so
        the fork server can start them, which is much faster.
        """
        words = [str(argument) for argument in arguments]
        command = [*(self._namespace if networked else ()), *SPORE, *words, "--dir", str(self.disk)]
        result = _run(command, give_up_seconds or PATIENCE_SECONDS)
        description = f"`spore {' '.join(words)}` on {self.label}"
        log.info("%s: %s", description, result)
        if result.code is None and give_up_seconds is None:
            self._oracle.report(Rule.STUCK, f"{description} did not end")
        if "Traceback" in result.stderr:
            self._oracle.report(Rule.CRASHED, f"{description}: {result.stderr[-1000:]}")
        return result

    def launch(self) -> None:
        """Start the agent without waiting for it."""
        log.info("starting the agent of %s", self.label)
        self._log_offset = self.log_file.stat().st_size
        with self.log_file.open("ab") as output:
            self._agent = subprocess.Popen(
                [*self._namespace, "setpriv", "--pdeathsig", "KILL", *SPORE, "agent", str(self.disk)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self.environment(),
                cwd=forkserver.ROOT,
                start_new_session=True,  # Linux divides a busy CPU between sessions; see "autogroup" in sched(7)
            )

    def ensure_running(self) -> None:
        """Start the agent if necessary, and wait until it answers. An agent that exited by itself is a violation."""

        def status() -> Result:
            self._handle_exit()
            if self._agent is None:
                self.launch()
            return self.spore("status", "--json")

        retry(status, f"the agent of {self.label} does not start")

    def _handle_exit(self) -> None:
        if self._agent is None or (code := self._agent.poll()) is None:
            return
        self._agent = None
        output = self.log_file.read_bytes()[self._log_offset :].decode(errors="replace")
        if self.manifest_damaged and "verify --rebuild" in output:
            self.manifest_damaged = not self.spore("verify", "--rebuild").ok
        else:
            self._oracle.report(Rule.CRASHED, f"the agent of {self.label} exited with {code}: {output[-500:]}")

    def send(self, number: signal.Signals) -> None:
        log.info("sending %s to the agent of %s", number.name, self.label)
        if self._agent is not None:
            self._agent.send_signal(number)

    def stop(self, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to the agent and wait until it has exited."""
        self._handle_exit()
        if self._agent is None:
            return
        self.send(number)
        try:
            self._agent.wait(PATIENCE_SECONDS)
        except subprocess.TimeoutExpired:
            self._oracle.report(Rule.STUCK, f"the agent of {self.label} did not exit after {number.name}")
            self._agent.kill()
            self._agent.wait()
        self._agent = None

    def contents(self) -> dict[Path, str]:
        """Return the fingerprints of everything in the root but the user's live database.

        Closing any descriptor of that file would release the locks that SQLite holds on it in this process.
        """
        return fingerprints.below(self.root, skip=[self.root / DATABASE_DIRECTORY])

    def destroy(self) -> None:
        """Kill the agent and discard the disk. A listing of the disk is kept for diagnosis."""
        if self.destroyed:
            return
        self.destroyed = True
        try:
            self.stop()
            listing = [
                f"{fingerprint} {path.relative_to(self.root)}\n" for path, fingerprint in self.contents().items()
            ]
            self.log_file.with_suffix(".files").write_text("".join(listing))
        finally:
            subprocess.run(["umount", "--lazy", self.disk], check=True)
            self.disk.rmdir()
            shutil.rmtree(self.project, ignore_errors=True)


class Cluster:
    def __init__(
        self, directory: Path, network: Machines, oracle: Oracle, settings: Mapping[str, Any], ephemeral: Sequence[str]
    ) -> None:
        self.directory, self.network, self.oracle = directory, network, oracle
        self.machines: dict[str, Machine] = {}  # by slot
        self.clocks: Mapping[str, int] = {}  # by slot, the seconds by which a new machine's clock is ahead
        self.has_short_hours = False  # an agent with a wrong clock does its hourly clean-up of streams at once
        self.disk_mib = DISK_MIB  # of a new machine
        self.all_machines: list[Machine] = []  # including the destroyed ones
        self.projects: dict[str, TreeHistory] = {}  # the watched directories, by name
        self._settings, self._ephemeral = settings, ephemeral

    def start(self, slots: Sequence[str] = SLOTS) -> None:
        """Set up the cluster as an operator does: `init` on the issuer, then `token` and `join` for the others."""
        issuer, *others = (self._provision(slot, slot) for slot in slots)
        self._write_hosts_file(issuer)
        retry(lambda: issuer.spore("init", "--node", issuer.node, networked=True), "`init` fails")
        issuer.ensure_running()
        for machine in others:
            self._join(machine)
        self.ensure_running()

    def ensure_running(self) -> None:
        for machine in self.machines.values():
            machine.ensure_running()

    def add_guest(self, scope: str, node: str = GUEST_SLOT) -> None:
        """Join a guest that may write these names. No machine can be replaced afterwards."""
        guest = self._provision(GUEST_SLOT, node)
        self._join(guest, "--guest", "--write", scope)
        guest.ensure_running()

    def replace(self, old: Machine, keep_name: bool) -> Machine:
        """Join an empty machine in place of a destroyed one."""
        new = self._provision(old.slot, old.node if keep_name else f"{old.slot}-{len(self.all_machines)}")
        if not keep_name:
            for machine in self.machines.values():
                if machine is not new:
                    self._write_hosts_file(machine)
                    machine.send(signal.SIGHUP)
            retry(lambda: self.machines[ISSUER].spore("remove", old.node), f"{old.node} cannot be removed")
        self._join(new)
        new.ensure_running()
        return new

    def disks(self, without: Machine | None = None) -> dict[str, set[str]]:
        """Return the fingerprints on the disk of each machine."""
        chosen = [machine for machine in self.machines.values() if machine is not without]
        return {machine.label: set(machine.contents().values()) for machine in chosen}

    def restored(self, name: str, *without: str) -> str | None:
        """Return the fingerprint of a name that is read without any agent, and `without` some machines' disks.

        The segments of a live database may be spread, so that no single disk has its content as a file.
        """
        stores = [f"--store={each.root}" for each in list(self.machines.values()) if each.label not in without]
        with TemporaryDirectory() as directory:
            target = Path(directory, "restored")
            result = _run([*SPORE, "restore", name, str(target), *stores], PATIENCE_SECONDS)
            log.info("restoring %s without %s: %s", name, without, result)
            return fingerprints.of_path(target) if result.ok else None

    def _provision(self, slot: str, node: str) -> Machine:
        machine = self.machines[slot] = Machine(self, slot, node, f"{slot}{len(self.all_machines)}")
        self.all_machines.append(machine)
        return machine

    def _join(self, machine: Machine, *terms: str) -> None:
        token = retry(lambda: self.machines[ISSUER].spore("token", *terms), "`token` fails").stdout.strip()
        retry(lambda: machine.spore("join", token, "--node", machine.node, networked=True), "`join` fails")
        machine.launch()

    def _write_hosts_file(self, target: Machine) -> None:
        hosts = {
            machine.node: {
                "address": f"{self.network.address(slot)}:{PORT}",
                "domain": slot,
                "issuer": slot == ISSUER,
                "ephemeral": slot in self._ephemeral,
            }
            for slot, machine in self.machines.items()
        }
        kinds = {"log": {"paths": ["logs/**"], "versions": 1}}
        content = {"cluster": "blackbox", "sync_routing": dict(self._settings), "kinds": kinds, "hosts": hosts}
        (target.disk / HOSTS_FILE).write_text(json.dumps(content, indent=2))


@contextmanager
def provisioned(
    directory: Path, oracle: Oracle, settings: Mapping[str, Any], ephemeral: Sequence[str]
) -> Iterator[Cluster]:
    """Yield a cluster that is not started yet, and remove its agents, mounts and namespaces afterwards."""
    (directory / THROWAWAY_MARK).touch()  # or else `safe` would check the projects of all machines, which share a disk
    with machines(*SLOTS, GUEST_SLOT) as network:
        cluster = Cluster(directory, network, oracle, settings, ephemeral)
        try:
            yield cluster
        finally:
            for machine in cluster.all_machines:
                machine.destroy()


def _run(command: Sequence[str], limit_seconds: float) -> Result:
    with TemporaryFile("w+") as stdout, TemporaryFile("w+") as stderr:
        process = forkserver.popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            env=_environment(),
            cwd=forkserver.ROOT,
            start_new_session=True,
        )
        try:
            code = process.wait(limit_seconds)
        except subprocess.TimeoutExpired:
            code = None
            process.kill()
            process.wait()
        stdout.seek(0)
        stderr.seek(0)
        return Result(code, stdout.read(), stderr.read())


def _wrong_clock(seconds: int) -> dict[str, str]:
    if not seconds:
        return {}
    return {"PYTHONPATH": str(Path(__file__).with_name("wrong_clock")), "WRONG_CLOCK_SECONDS": str(seconds)}


def _environment() -> dict[str, str]:
    """Return our environment without the variables that would configure an agent or name a cloud provider."""
    return {name: value for name, value in os.environ.items() if not name.startswith(FOREIGN)}
