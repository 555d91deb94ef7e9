"""Starts an agent in the background: for `--start`, and on laptops, which run no service."""

from __future__ import annotations

import os
import time
from pathlib import Path

from node.ipc.address import LAPTOP_MARK
from node.ipc.client import Client
from node.ipc.errors import AgentStartingError, NoAgentError

START_SECONDS = 60.0
PEERS_SECONDS = 5.0  # to wait for the first peer; without a network the command continues anyway
POLL_SECONDS = 0.1
LOG, PROCESS = "agent.log", "agent.pid"
ERROR_PREFIX = "spore agent: "  # prefix of the error line of an agent that fails to start


def is_laptop(directory: Path) -> bool:
    return os.path.exists(directory / LAPTOP_MARK) and directory.stat().st_uid == os.geteuid()


def agent_at(directory: Path) -> None:
    """Wait until the agent responds. On a node that joined with `--laptop`, start it if needed. Raises NoAgentError."""
    try:
        Client(directory).close()
    except NoAgentError as error:
        if not is_laptop(directory):
            raise
        _await(directory, None if isinstance(error, AgentStartingError) else _spawn(directory), PEERS_SECONDS)


def start(directory: Path, peers_seconds: float) -> int:
    """Start an agent, wait up to `peers_seconds` for it to reach a peer, and return its PID. Raises NoAgentError."""
    process = _spawn(directory)
    _await(directory, process, peers_seconds)
    return process


def started_here(directory: Path, process: int) -> bool:
    """Return whether `process` is an agent that this module started."""
    try:
        return (directory / PROCESS).read_bytes().strip() == b"%d" % process
    except OSError:
        return False


def _spawn(directory: Path) -> int:
    import subprocess

    from node.host.interpreter import python_running

    command = [*python_running("node.cli"), "agent", str(directory.absolute())]
    with open(os.open(directory / LOG, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)
    process.returncode = 0  # `_await` reaps it; `Popen` must neither do so nor warn that it still runs
    (directory / PROCESS).write_text(f"{process.pid}\n")
    return process.pid


def _await(directory: Path, process: int | None, peers_seconds: float) -> None:
    until = time.monotonic() + START_SECONDS
    while True:
        try:
            with Client(directory, START_SECONDS) as client:
                until = min(until, time.monotonic() + peers_seconds)
                if any(peer["state"] == "alive" for peer in client.ask("peers")) or time.monotonic() >= until:
                    return
        except (NoAgentError, TimeoutError):
            if time.monotonic() > until or (process and os.waitpid(process, os.WNOHANG)[0]):
                raise NoAgentError(_startup_error(directory)) from None
        time.sleep(POLL_SECONDS)


def _startup_error(directory: Path) -> str:
    log = directory / LOG
    last = log.read_text(errors="replace").strip().rpartition("\n")[2] if log.exists() else ""
    if last.startswith(ERROR_PREFIX):
        return f"the agent does not start: {last.removeprefix(ERROR_PREFIX)}; then run `spore agent {directory}`"
    return f"the agent does not start; {log} says why"
