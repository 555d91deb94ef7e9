"""Finds the agent of a data directory, or starts it in the background."""

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
lazy import subprocess

lazy import psutil

from node.base.host.log_file import LOG
from node.base.ipc.address import LAPTOP_MARK, peer_credentials
from node.base.ipc.client import Client
from node.base.ipc.errors import AgentStartingError, CommandError, NoAgentError
from node.commands.workflows.errors import usage_errors
from protocol.errors import Code
from storage import presence
from storage.portable.file_locks import locked, take_lock
lazy from node.base.host.interpreter import python_running
lazy from node.commands.workflows import systemctl
lazy from node.commands.workflows.systemctl import ERROR_PREFIX

START_SECONDS = 900.0  # replaying a long WAL takes minutes; the systemd unit allows as long
ANSWER_SECONDS = 60.0  # an agent that listens and does not answer for this long is hung
PEERS_SECONDS = 5.0  # to wait for the first peer; without a network the command continues anyway
POLL_SECONDS = 0.05
PROCESS = "agent.pid"
SCRIPT_PROCESS = "spot.pid"  # written by deploy/spot/spore-spot.sh
ERROR_BYTES = 4096  # enough for the last line of the log
# The agent needs no token, and must not report to the service manager of the command that starts it.
NOT_INHERITED = ("SPORE_TOKEN", "NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


@dataclass(frozen=True, slots=True)
class RunningAgent:
    """An agent that answers on its socket."""

    process: int  # 0 if it runs in another PID namespace, such as a sidecar's
    started: bool  # whether this call started it
    child: bool  # whether it is a child of this process, and so neither found nor started by systemd


def ensure_agent(
    directory: Path, peers_seconds: float = 0.0, defaults: Mapping[str, str] | None = None
) -> RunningAgent:
    """Find the agent of a data directory or start it in the background, and wait until it answers.

    If a systemd unit is installed for the directory, systemd starts the agent. Otherwise the agent runs in a session of
    its own, with this process's environment on top of `defaults`; it logs to `agent.log` and outlives the caller.
    Concurrent callers start one agent. After a start, this waits up to `peers_seconds` for the first peer.

    Raises NoAgentError if the directory holds no node or the agent refuses to start, else CommandError.
    """
    with suppress(AgentStartingError):
        if (process := agent_process(directory)) is not None:
            return RunningAgent(process, started=False, child=False)
    if not presence.is_dir(directory / "identity"):
        raise NoAgentError(
            f"there is no node at {directory}; pass its data directory, or create one with `spore init` or `spore join`"
        )
    with usage_errors(writing=directory), locked(directory):  # or concurrent commands start two agents
        found = _start(directory, {**(defaults or {}), **os.environ})
    if found.started:
        _await_peer(directory, peers_seconds)
    return found


def agent_process(directory: Path) -> int | None:
    """Return the PID of the agent that answers, 0 if it is in another PID namespace, or None if no agent listens.

    Raises AgentStartingError, or CommandError if the agent is hung.
    """
    try:
        with Client(directory, ANSWER_SECONDS) as client:
            client.ask("limit")  # the cheapest request
            return process_of(client)
    except TimeoutError:
        message = f"the agent at {directory} does not answer; see `spore logs`, and run `spore restart --now`"
        raise CommandError(message, code=Code.AGENT_BUSY) from None
    except CommandError as error:
        if error.code in (Code.NO_AGENT, Code.AGENT_STOPPING):
            return None
        raise


def process_of(client: Client) -> int:
    """Return the PID of the agent, even if it is hung, or 0 if it is in another PID namespace (SO_PEERCRED)."""
    return peer_credentials(client.sock)[0]


def script_process(directory: Path) -> int:
    """Return the PID of the `spore-spot.sh` that supervises this directory's agent and restarts it, or 0."""
    with suppress(OSError, ValueError, psutil.Error):
        process = int((directory / SCRIPT_PROCESS).read_text())
        words = psutil.Process(process).cmdline()
        if any(word.endswith("spore-spot.sh") and then == "run" for word, then in pairwise(words)):
            return process
    return 0


def has_identity(directory: Path) -> bool:
    """Whether a data directory holds a node. A failed join leaves a key there, but no certificate."""
    return os.path.exists(directory / "identity/node.pem")


def is_locked(directory: Path) -> bool:
    """Return whether a process holds the agent's lock. An agent holds it until it has exited. Raises OSError."""
    lock = take_lock(directory / "lock")
    if lock is not None:
        lock.close()
    return lock is None


def is_laptop(directory: Path) -> bool:
    return os.path.exists(directory / LAPTOP_MARK) and directory.stat().st_uid == os.geteuid()


def agent_at(directory: Path) -> None:
    """Check that the agent listens. On a node that joined with `--laptop`, start it if needed. Raises NoAgentError."""
    if is_laptop(directory):
        ensure_agent(directory, PEERS_SECONDS)
    else:
        Client(directory).close()


def started_here(directory: Path, process: int) -> bool:
    """Return whether `process` is an agent that this module started, or the child of that agent's supervisor."""
    try:
        parent = psutil.Process(process).ppid()
        recorded = int((directory / PROCESS).read_text())
    except OSError, ValueError, psutil.Error:
        return False
    return recorded == process or (recorded == parent and recorded != 1)


def _start(directory: Path, environment: Mapping[str, str]) -> RunningAgent:
    """Start the agent as soon as no other one is starting or exiting, and wait until it answers."""
    unit, started, child = systemctl.installed_unit(directory), False, 0
    until = time.monotonic() + START_SECONDS
    while time.monotonic() < until:
        with suppress(AgentStartingError):
            if (process := agent_process(directory)) is not None:
                return RunningAgent(child or process, started, bool(child))
            if child and _has_exited(child):
                raise NoAgentError(_startup_error(directory))
            if unit and started and not systemctl.main_process(unit):
                raise NoAgentError(f"the agent exited after it had started; see `{systemctl.journal(unit)}`")
            if unit and not started:
                systemctl.control(unit, "start")
                started = True
            elif not (started or script_process(directory) or is_locked(directory)):
                started, child = True, _spawn(directory, environment)
        time.sleep(POLL_SECONDS)
    raise AgentStartingError(f"the agent at {directory} is still starting; `spore status` shows its progress")


def _spawn(directory: Path, environment: Mapping[str, str]) -> int:
    path = directory / LOG
    command = [*python_running("node.cli"), "agent", str(directory.absolute())]
    environment = {name: value for name, value in environment.items() if name not in NOT_INHERITED}
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), "wb") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, start_new_session=True
        )
    process.returncode = 0  # `_has_exited` reaps it; `Popen` must neither do so nor warn that it still runs
    (directory / PROCESS).write_text(f"{process.pid}\n")
    return process.pid


def _has_exited(child: int) -> bool:
    try:
        return bool(os.waitpid(child, os.WNOHANG)[0])
    except ChildProcessError:  # the caller reaps all children, as PID 1 does
        return True


def _await_peer(directory: Path, seconds: float) -> None:
    until = time.monotonic() + seconds
    with suppress(TimeoutError), Client(directory, ANSWER_SECONDS) as client:
        while time.monotonic() < until and not any(peer["state"] == "alive" for peer in client.ask("peers")):
            time.sleep(POLL_SECONDS)


def last_log_line(directory: Path) -> str:
    with (directory / LOG).open("rb") as log:
        log.seek(max(0, log.seek(0, os.SEEK_END) - ERROR_BYTES))
        return log.read().decode(errors="replace").strip().rpartition("\n")[2]


def _startup_error(directory: Path) -> str:
    last = last_log_line(directory)
    if last.startswith(ERROR_PREFIX):
        return f"the agent does not start: {last.removeprefix(ERROR_PREFIX)}; then run `spore start`"
    return f"the agent does not start; {directory / LOG} says why"
