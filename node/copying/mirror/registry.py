"""Tracks each running mirror of a user in four files: configuration, process lock, status and pause flag.

The files are in the data directory if the user owns it, so that the agent can restart the mirrors after a reboot. The
process polls them twice a second. No signals are used, so control also works from another host with the same home.
"""

import json
import os
import re
import subprocess
import time
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import IO, Any

from node.base.host.accounts import xdg_folder
from node.base.host.atomic_files import replace_file
from node.base.host.interpreter import python_running
from node.copying.mirror.endpoint.channel import EndpointError
from node.copying.mirror.errors import MirrorError
from node.copying.mirror.plans import Plan
from protocol import shell
from protocol.errors import Code, with_codes
from storage.portable.file_locks import take_lock

FOLDER = "mirrors"
LOCK_TRIES, LOCK_SECONDS = 4, 0.05  # `is_running` in another process holds the lock briefly


def folders_of(directory: Path) -> list[Path]:
    """Return the directories that register this user's mirrors. New mirrors are registered in the first."""
    state = xdg_folder("XDG_STATE_HOME", "~/.local/state") / "spore" / FOLDER
    own = os.path.isdir(directory) and directory.stat().st_uid == os.geteuid()
    return [directory.absolute() / FOLDER, state] if own else [state]


class Registered:
    """The control files of one mirror, located by the path of its JSON configuration."""

    def __init__(self, file: Path) -> None:
        self.file, self.name = file, file.stem
        self.log, self.paused = file.with_suffix(".log"), file.with_suffix(".paused")
        self._status = file.with_suffix(".status")
        self.stop_command = shell.command("spore", "mirrors", "stop", self.name)

    def plan(self) -> Plan:
        try:
            stored = json.loads(self.file.read_bytes())
            return Plan(**{key: value for key, value in stored.items() if key in Plan._fields})
        except OSError, ValueError, TypeError, AttributeError:
            raise MirrorError(f"{self.file} cannot be read; run `{self.stop_command}`") from None

    def lock(self, tries: int = LOCK_TRIES) -> IO[bytes] | None:
        """Take the lock, or return None if it is held. It stays held while any process has the file open."""
        for tried in range(tries):
            time.sleep(LOCK_SECONDS * tried)
            if lock := take_lock(self.file.with_suffix(".lock")):
                return lock
        return None

    def is_running(self) -> bool:
        lock = self.lock(tries=1)
        if lock:
            lock.close()
        return lock is None

    def status(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            return dict(json.loads(self._status.read_bytes()))
        return {}

    def write_status(self, status: dict[str, Any]) -> None:
        with suppress(OSError):  # a full local disk must not stop the mirror
            content = json.dumps(with_codes(status)).encode()
            replace_file(self._status, content, synced=False)  # it is rewritten twice a second

    def start(self, lock: IO[bytes], take_over: bool = False) -> None:
        """Start the mirror as a detached background process, which inherits the lock."""
        self.write_status({})
        with lock, self.log.open("ab") as log:
            program = python_running("node.commands.workflows.live_mirror")
            command = [*program, str(self.file), *["take-over"] * take_over]
            subprocess.run(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=[lock.fileno()], check=False
            )

    def remove(self) -> None:
        for suffix in (".json", ".status", ".paused", ".log"):
            self.file.with_suffix(suffix).unlink(missing_ok=True)


def registered(*folders: Path) -> list[Registered]:
    return [Registered(file) for folder in folders for file in sorted(folder.glob("*.json"))]


def register(plan: Plan) -> tuple[Registered, IO[bytes]]:
    """Register and lock a mirror, named after its first source. Raises MirrorError if it already runs."""
    folders = folders_of(Path(plan.directory))
    folders[0].mkdir(mode=0o700, parents=True, exist_ok=True)
    for other in registered(*folders):
        if other.plan().pairs == plan.pairs:
            if other.is_running():
                raise MirrorError(f"this mirror runs already; see `{other.stop_command}`", Code.CONFLICT)
            other.remove()
    word = re.sub(r"[^\w-]+", "-", Path(next(iter(plan.pairs))).name)[:40].strip("-") or "mirror"
    taken, numbers = {other.name for other in registered(*folders)}, count(2)
    made = Registered(folders[0] / f"{word}.json")
    while made.name in taken or (lock := made.lock()) is None:
        made = Registered(folders[0] / f"{word}-{next(numbers)}.json")
    made.remove()
    replace_file(made.file, json.dumps(plan._asdict()).encode())
    return made, lock


def resume_all(directory: Path) -> None:
    """Restart the background mirrors of a data directory that are not running."""
    for mirror in registered(directory.absolute() / FOLDER):
        with suppress(EndpointError, OSError):  # `spore mirrors` shows it as not running
            if mirror.file.stat().st_uid == os.geteuid() and mirror.plan().background and (lock := mirror.lock()):
                mirror.start(lock)
