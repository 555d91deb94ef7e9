"""`start` and `stop`: run an agent without a service manager, for example from a notebook."""

from __future__ import annotations

import os
import signal
import socket
import struct
import sys
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from spore.connection import TICK_SECONDS, Connection, Deadline, Location, is_starting, node_folder, pause
from spore.errors import Interrupted, NoAgent, NotAllowed, Refused, SporeError, TimedOut

if TYPE_CHECKING:
    import subprocess

LOG_NAME, PROCESS_NAME = "agent.log", "agent.pid"  # the same names as `spore init --start` uses
LOG_TAIL_BYTES = 2_000  # enough to include the last line


@dataclass(frozen=True)
class Agent:
    """A running agent. Leaving a `with` block stops it, unless it was already running before `start` was called."""

    directory: Path
    started: bool

    def __enter__(self) -> Agent:
        return self

    def __exit__(self, *_: object) -> None:
        if self.started:
            stop(directory=self.directory)


def start(
    *,
    token: str | None = None,
    node: str | None = None,
    command: Location | Sequence[str] | None = None,
    timeout: float | None = 120.0,
    directory: Location | None = None,
) -> Agent:
    """Start the agent unless it is running, and return once it responds. It outlives this program.

    The agent logs to `agent.log`. A machine that is not a node yet joins with `token`, under the name `node`. `command`
    is the path of the `spore` executable, if that is neither beside this Python nor on PATH.
    """
    folder, limit, process = node_folder(directory).absolute(), Deadline(timeout), None
    while not _responds(folder):
        if process is None and not is_starting(folder):
            process = _launch(_command(command), folder, token, node)
        elif process is not None and process.returncode is not None and not (is_starting(folder) or _responds(folder)):
            raise SporeError(f"the agent failed to start: {_last_line(folder / LOG_NAME)}", code="startup_failed")
        if limit.has_passed:
            raise TimedOut(f"the agent at {folder} is still starting; `spore status` shows its progress")
        pause(TICK_SECONDS)
    return Agent(folder, process is not None and process.returncode is None)


def stop(*, timeout: float | None = 600.0, directory: Location | None = None) -> None:
    """Stop the agent, no matter who started it, and wait until it exits. Does nothing if no agent is running.

    The agent first uploads its under-replicated artifacts, for at most `flush_seconds`.
    """
    folder, limit = node_folder(directory), Deadline(timeout)
    try:
        with closing(Connection(folder)) as agent:
            credentials = agent.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    except NoAgent:
        if is_starting(folder):
            raise
        return
    process_id = struct.unpack("3i", credentials)[0]
    if process_id <= 0:
        raise NotAllowed(f"the agent at {folder} runs in another container; stop it there")
    try:
        with suppress(ProcessLookupError):
            os.kill(process_id, signal.SIGTERM)
    except PermissionError:
        raise NotAllowed(f"the agent at {folder} belongs to another user; try `sudo systemctl stop spore`") from None
    while _runs(process_id):
        if limit.has_passed:
            raise TimedOut(f"the agent at {folder} is still running its final flush; it will exit afterwards")
        pause(TICK_SECONDS)


def _responds(folder: Path) -> bool:
    try:
        with closing(Connection(folder)) as agent:
            agent.ask("limit")  # the cheapest request
    except (NoAgent, Interrupted):
        return False
    return True


def _runs(process_id: int) -> bool:
    """Return whether a process is alive. A zombie stays in /proc until its parent reaps it; see proc_pid_stat(5)."""
    try:
        return Path(f"/proc/{process_id}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z"
    except (FileNotFoundError, ProcessLookupError):
        return False


def _command(given: Location | Sequence[str] | None) -> list[str]:
    import shutil

    named = given or shutil.which("spore", path=os.path.dirname(sys.executable)) or "spore"
    words = [os.path.expanduser(named)] if isinstance(named, (str, os.PathLike)) else list(named)
    if shutil.which(words[0]) is None:
        raise Refused(
            f"the program `{words[0]}` is not found; install the agent in its own environment (Python 3.15 or "
            "later), and name its bin/spore with command="
        )
    return words


def _launch(command: list[str], folder: Path, token: str | None, node: str | None) -> subprocess.Popen[bytes]:
    import subprocess
    import threading

    # The agent has its own Python, and the user's packages could shadow the agent's.
    env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    if not os.path.exists(folder / "identity"):
        if not token:
            raise Refused(f"there is no node at {folder}; give token= (--guest on a rental), or run `spore init`")
        joining = [*command, "join", "-", str(folder), *(["--node", node] if node else [])]
        done = subprocess.run(joining, input=token, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            why = done.stderr.strip().removeprefix("spore: ")
            raise SporeError(f"this machine cannot join: {why}", code="startup_failed")
    with open(folder / LOG_NAME, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as log:
        # Use a new session, because interrupting a notebook cell signals its whole process group.
        running = [*command, "agent", str(folder)]
        process = subprocess.Popen(
            running, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env, start_new_session=True
        )
    (folder / PROCESS_NAME).write_text(f"{process.pid}\n")
    threading.Thread(target=process.wait, name="spore-agent", daemon=True).start()
    return process


def _last_line(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - LOG_TAIL_BYTES))
        return (
            file.read().decode(errors="replace").strip().rpartition("\n")[2].removeprefix("spore agent: ")
            or f"see {log}"
        )
