"""A cluster of real agents on this machine, for `spore demo`, the end-to-end tests and the benchmarks.

Each agent is a separate process with its own data directory, loopback port and certificate. Processes are signalled by
PID, and are stopped with the cluster.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, ClassVar

from node.base.ipc.address import THROWAWAY_MARK
from node.base.ipc.client import Client, ask
from node.base.ipc.errors import CommandError
from node.config import HOSTS_FILE_NAME, parse_fleet
from node.peers.pki.identity import Identity, begin_join, init_identity, install_identity
from protocol import shell
from protocol.errors import Code, SporeError

START_SECONDS_MAX = 60.0  # generous: six agents that import their modules on two busy cores are slow
STOP_SECONDS_MAX = 30.0
COMMAND_SECONDS_MAX = 300.0
POLL_SECONDS = 0.05
POLL_SECONDS_MAX = 0.5
PAUSE_FACTOR = 5  # the pause after a poll, as a multiple of the time that the poll took
PORTS = range(10_000, 30_000)  # below Linux's ephemeral ports, which start at 32,768
PORTS_APART = 1_009  # offset between the ports of consecutive PIDs; more than one process needs
CLUSTER = "demo"
PACKAGE_ROOT = Path(__file__).parents[3]  # `python -m node.cli` finds this copy of spore there
FOREIGN = ("SPORE_", "RUNPOD_", "VAST_", "SLURM_", "KUBERNETES_")  # host variables that agents must not see

# Explicit limits, so that the state of the host's disk does not affect a demo or a test.
ROUTING: Mapping[str, Any] = {
    "max_disk_usage_percent": 99,
    "min_free_disk_percent": 1,
    "min_free_bytes": "64 MiB",
    "bandwidth_limit": "none",
}


class LocalFleetError(SporeError):
    """An agent failed to start, a command failed, or a wait timed out."""

    code = Code.PROGRAM_FAILED


@dataclass(slots=True)
class Node:
    """One agent's data directory, and its process while it runs."""

    name: str
    folder: Path
    port: int
    process: subprocess.Popen[bytes] | None = None
    prefix: tuple[str, ...] = ()  # command prefix, for example to run the agent in its own namespace

    @property
    def root(self) -> Path:
        return self.folder / "files"

    @property
    def log(self) -> Path:
        return self.folder / "agent.log"

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None


@dataclass(slots=True)
class LocalFleet:
    """Creates data directories, starts and kills agents, and sends them requests. Use it in a `with` block."""

    folder: Path
    hosts: Mapping[str, Mapping[str, Any]]
    routing: Mapping[str, Any] = field(default_factory=dict)
    sections: Mapping[str, Any] = field(default_factory=dict)  # hosts file sections other than hosts and sync_routing
    env: Mapping[str, str] = field(default_factory=dict)
    nodes: dict[str, Node] = field(default_factory=dict)
    popen: ClassVar[Callable[..., subprocess.Popen[bytes]]] = subprocess.Popen  # tests substitute a faster one

    def __enter__(self) -> LocalFleet:
        self.prepare()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # --- set-up ---

    def prepare(self) -> None:
        """Create the hosts file, the certificate authority, and a certificate for each node."""
        for name, port in zip(self.hosts, free_ports(len(self.hosts)), strict=True):
            self.nodes[name] = Node(name, self.folder / name, port)
            self.nodes[name].folder.mkdir(parents=True)
        (self.folder / THROWAWAY_MARK).touch()
        text = self.hosts_file()
        first, *others = self.nodes
        now = time.time()
        issuer = init_identity(self.nodes[first].folder, CLUSTER, first, now=now)
        fleet = parse_fleet(text)
        for name in others:
            self._admit(issuer, name, fleet.host(name).ephemeral, now)
        for node in self.nodes.values():
            (node.folder / HOSTS_FILE_NAME).write_text(text)

    def hosts_file(self, **changes: Any) -> str:
        """Return the text of the hosts file. `changes` override settings of `sync_routing`."""
        hosts = {}
        for index, (name, facts) in enumerate(self.hosts.items()):
            node = self.nodes[name]
            hosts[name] = {"address": f"127.0.0.1:{node.port}", "issuer": index == 0, **facts}
            if facts.get("address", "") is None:
                del hosts[name]["address"]
                hosts[name]["listen"] = f"127.0.0.1:{node.port}"
        routing = {**ROUTING, **self.routing, **changes}
        content = {"cluster": CLUSTER, "sync_routing": routing, **self.sections, "hosts": hosts}
        return json.dumps(content, indent=2)  # JSON is valid YAML

    def _admit(self, issuer: Identity, name: str, ephemeral: bool, now: float) -> None:
        folder = self.nodes[name].folder
        request = begin_join(folder, name)
        certificate = issuer.issue(request, name, ephemeral=ephemeral, now=now)
        install_identity(folder, issuer.ca_pem, certificate, node=name, pin=issuer.ca_pin, now=now)

    # --- processes ---

    def start(self, *names: str) -> None:
        """Start the named agents, or all of them, and wait until each responds on its socket."""
        chosen = names or tuple(self.nodes)
        for name in chosen:
            self._launch(self.nodes[name])
        for name in chosen:
            self.until(lambda name=name: self._answers(name), f"{name} answers", START_SECONDS_MAX)  # type: ignore[misc]

    def _launch(self, node: Node) -> None:
        env = {key: value for key, value in os.environ.items() if not key.startswith(FOREIGN)}
        with node.log.open("ab") as log:
            node.process = type(self).popen(
                [*node.prefix, sys.executable, "-m", "node.cli", "agent", str(node.folder)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env={**env, **self.env},
                start_new_session=True,
                cwd=PACKAGE_ROOT,
            )

    def _answers(self, name: str) -> bool:
        node = self.nodes[name]
        if not node.running:
            raise LocalFleetError(f"{name} exited during startup: {self.last_lines(name)}")
        with suppress(CommandError, OSError):
            return bool(self.ask(name, "status")["node"] == name)
        return False

    def kill(self, name: str) -> None:
        """Send SIGKILL, so that the agent cannot upload its pending data, and wait for it to exit."""
        self._signal(name, signal.SIGKILL)
        self.wait_end(name)

    def terminate(self, name: str) -> int:
        """Send SIGTERM, wait until the agent has uploaded its pending data and exited, and return its exit code."""
        self._signal(name, signal.SIGTERM)
        return self.wait_end(name)

    def _signal(self, name: str, number: int) -> None:
        process = self.nodes[name].process
        if process is not None and process.poll() is None:
            process.send_signal(number)

    def wait_end(self, name: str) -> int:
        process = self.nodes[name].process
        return process.wait(STOP_SECONDS_MAX) if process is not None else 0

    def stop(self) -> None:
        """Stop every running agent."""
        running = [node.process for node in self.nodes.values() if node.process is not None and node.running]
        for process in running:
            process.terminate()
        deadline = time.monotonic() + STOP_SECONDS_MAX
        for process in running:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()

    # --- requests ---

    def ask(self, node: str, command: str, /, **arguments: Any) -> Any:
        return ask(self.nodes[node].folder, command, **arguments)

    def rows(self, node: str, command: str, /, **arguments: Any) -> list[Any]:
        with Client(self.nodes[node].folder) as client:
            return list(client.rows(command, **arguments))

    def spore(self, name: str, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run the command line against one agent."""
        done = self.run(self.command(name, *arguments))
        if check and done.returncode:
            line = shell.command("spore", *arguments)
            raise LocalFleetError(f"{line} on {name} ended with {done.returncode}: {done.stderr}")
        return done

    @classmethod
    def run(cls, command: Sequence[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Like `subprocess.run`, but with temp files, so that a test's fake `Popen` need not support pipes."""
        with TemporaryFile("w+") as given, TemporaryFile("w+") as out, TemporaryFile("w+") as errors:
            given.write(stdin)
            given.seek(0)
            process = cls.popen(command, stdin=given, stdout=out, stderr=errors, cwd=PACKAGE_ROOT)
            try:
                code = process.wait(COMMAND_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                process.kill()
                raise
            for file in (out, errors):
                file.seek(0)
            return subprocess.CompletedProcess(command, code, out.read(), errors.read())

    def command(self, name: str, *arguments: str) -> list[str]:
        """Return the arguments that run the CLI against one agent."""
        return [sys.executable, "-m", "node.cli", *arguments, "--dir", str(self.nodes[name].folder)]

    def until(self, condition: Callable[[], Any], what: str, seconds: float = 60.0) -> Any:
        """Wait until `condition` returns a true value, and return it. Raises LocalFleetError on timeout."""
        deadline = time.monotonic() + seconds
        while True:
            began = time.monotonic()
            value = condition()
            if value:
                return value
            if time.monotonic() > deadline:
                raise LocalFleetError(f"{what}: not within {seconds:g} s")
            pause_after_poll(began)

    def running_names(self) -> list[str]:
        return [name for name, node in self.nodes.items() if node.running]

    def meshed(self) -> bool:
        """Whether every running agent is connected to every other."""
        running = self.running_names()
        return all(self.ask(name, "status")["members"]["alive"] >= len(running) for name in running)

    def where(self, asked: str, name: str) -> dict[str, Any] | None:
        """Ask the agent on node `asked` which nodes store an artifact. Return None if it does not know the name yet."""
        try:
            found: dict[str, Any] = self.ask(asked, "where", name=name)
        except CommandError:
            return None
        return found

    def last_lines(self, name: str, count: int = 5) -> str:
        lines = self.nodes[name].log.read_text(errors="replace").splitlines()
        return " | ".join(lines[-count:])


def pause_after_poll(began: float) -> None:
    """Sleep longer after a slow poll, so that polling does not take the cores from the agents."""
    seconds = PAUSE_FACTOR * (time.monotonic() - began)
    time.sleep(min(max(seconds, POLL_SECONDS), POLL_SECONDS_MAX))


def free_ports(count: int) -> list[int]:
    """Return ports that were free a moment ago. This process hands out each port once.

    They are below the ephemeral range, so no outgoing connection takes one before its agent listens.
    """
    found: list[int] = []
    while len(found) < count:
        port = next(_ports)
        with socket.socket() as sock, suppress(OSError):
            sock.bind(("127.0.0.1", port))
            found.append(port)
    return found


def _all_ports() -> Iterator[int]:
    """Cycle through `PORTS` from an offset that depends on the PID, so that concurrent processes do not collide."""
    at = os.getpid() * PORTS_APART
    while True:
        yield PORTS.start + at % len(PORTS)
        at += 1


_ports = _all_ports()
