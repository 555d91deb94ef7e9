"""`start` and `stop`: an agent for those who have a notebook and no service manager."""

from __future__ import annotations

import os
import signal
import socket
import struct
import sys
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from spore.connection import TICK_SECONDS, Connection, Limit, Location, is_starting, node_folder, pause
from spore.errors import Interrupted, NoAgent, NotAllowed, Refused, SporeError, TimedOut

if TYPE_CHECKING:
    import subprocess

LOG_NAME, PROCESS_NAME = "agent.log", "agent.pid"  # as `spore init --start` has them
LOG_TAIL_BYTES = 2_000  # its last line is among them


@dataclass(frozen=True)
class Agent:
    """One that runs. The end of a `with` block stops it, if it was `started` by this call."""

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
    """Start the agent unless it runs, and return once it answers. It outlives this program, and logs to `agent.log`.

    A machine that is no node yet joins with `token`, as `node`. `command` is the agent's `spore`, where that is neither
    beside this Python nor on the path.
    """
    folder, limit, process = node_folder(directory).absolute(), Limit(timeout), None
    while not _answers(folder):
        if process is None and not is_starting(folder):
            process = _launch(_command(command), folder, token, node)
        elif process is not None and process.returncode is not None and not (is_starting(folder) or _answers(folder)):
            raise SporeError(f"the agent does not start: {_last_line(folder / LOG_NAME)}", code="startup_failed")
        if time.monotonic() > limit.until:
            raise TimedOut(f"the agent at {folder} is still starting; `spore status` shows its progress")
        pause(TICK_SECONDS)
    return Agent(folder, process is not None and process.returncode is None)


def stop(*, timeout: float | None = 600.0, directory: Location | None = None) -> None:
    """End the agent, whoever started it, and return once it is gone. It pushes what is at risk first, for as long as
    `flush_seconds` allows. Where none runs, nothing happens."""
    folder, limit = node_folder(directory), Limit(timeout)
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
        raise NotAllowed(f"the agent at {folder} is another user's; try `sudo systemctl stop spore`") from None
    while _runs(process_id):
        if time.monotonic() > limit.until:
            raise TimedOut(f"the agent at {folder} is still pushing what is at risk; it ends by itself")
        pause(TICK_SECONDS)


def _answers(folder: Path) -> bool:
    try:
        with closing(Connection(folder)) as agent:
            agent.ask("limit")  # a question that costs nothing
    except (NoAgent, Interrupted):
        return False
    return True


def _runs(process_id: int) -> bool:
    """One that has ended stays listed until its parent asks for it; see proc_pid_stat(5)."""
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
            f"the program `{words[0]}` is not found; install the agent in an environment of its own (Python 3.11 or "
            "later), and name its bin/spore with command="
        )
    return words


def _launch(command: list[str], folder: Path, token: str | None, node: str | None) -> subprocess.Popen[bytes]:
    import subprocess
    import threading

    # The agent has a Python of its own, and packages whose names a project may have, too.
    env = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONHOME")}
    if not os.path.exists(folder / "identity"):
        if not token:
            raise Refused(f"no node lives at {folder}; give token= from `spore token`, or begin a fleet: `spore init`")
        joining = [*command, "join", "-", str(folder), *(["--node", node] if node else [])]
        done = subprocess.run(joining, input=token, env=env, capture_output=True, text=True, check=False)
        if done.returncode:
            why = done.stderr.strip().removeprefix("spore: ")
            raise SporeError(f"this machine cannot join: {why}", code="startup_failed")
    with open(folder / LOG_NAME, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as log:
        # A session of its own: to interrupt a notebook's cell signals its whole group.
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
