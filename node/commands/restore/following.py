"""`spore restore --follow`: restores each matching name again whenever its current snapshot changes.

A name that is deleted or expires is no longer listed, so its copy stays as it is.
"""

import math
import os
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.restore.workflow import Restored, Row
from node.saves.provenance import Provenance
from protocol.errors import Code, SporeError
from storage.snapshots.entries import path_problem

POLL_SECONDS = 1.0
POLL_SECONDS_MAX = 4.0  # a log's copy and TensorBoard's reload take up to five seconds each
POLL_FACTOR = 50  # up to that limit, listing many runs takes 2% of the time
RETRY_SECONDS_MAX = 30.0
QUIET_TRIES = 3  # a new snapshot is often listed before its parts have arrived


def is_glob(name: str) -> bool:
    return not {*"*?["}.isdisjoint(name)


@dataclass(slots=True)
class _Copy:
    """The progress of one name."""

    version: object = None  # the snapshot and the multi-host saves at the last try
    retry_at: float = math.inf
    tries: int = 0  # of that version
    reported: object = None


@dataclass(slots=True)
class Follower:
    """Keeps `top` equal to one name, or its subdirectories equal to the names that match a glob."""

    directory: Path
    pattern: str
    top: Path
    restore: Callable[[str, Path], Restored]
    report: Callable[[Restored, Path], None]
    say: Callable[[str], None]
    warn: Callable[[str], None]
    _copies: dict[str, _Copy] = field(default_factory=lambda: defaultdict(_Copy))

    def run(self, refresh: Callable[[], None]) -> None:
        """Poll until interrupted, and call `refresh` before each poll. Raises CommandError for wrong usage."""
        while True:
            pause = POLL_SECONDS
            try:
                refresh()
                pause = self.poll()
            except _RefusedError:
                raise
            except SporeError as error:
                self.say(f"{error}; --follow keeps trying")
            time.sleep(pause)

    def poll(self) -> float:
        """Update the copies that are behind, and return the pause before the next call. Raises CommandError."""
        began = time.monotonic()
        versions = {}
        with Client(self.directory) as client:
            rows = client.ask("watches")
            for row in rows:
                # As in a shell, `*` matches no leading dot. Another node chooses the name, which may be `.git`.
                name = row["name"]
                dots_agree = (name[:1] == ".") == (self.pattern[:1] == ".")
                if row["snapshot"] and dots_agree and fnmatchcase(name, self.pattern) and not path_problem(name):
                    saves = client.ask("saves", name=f"watch/{name}/")
                    usable = [(save["digest"], save["available"], save["abandoned"]) for save in saves]
                    versions[name] = (row["snapshot"], usable)
        now = time.monotonic()
        if not (versions or self._copies):
            self.say(f"there is no snapshot of {self.pattern} yet; waiting for one")
        for name, version in versions.items():
            copy = self._copies[name]
            if version != copy.version:
                copy.version = version
                copy.tries = 0
                copy.retry_at = now
            if now >= copy.retry_at:
                self._update(name, copy, rows)
        return min(POLL_SECONDS_MAX, max(POLL_SECONDS, POLL_FACTOR * (now - began)))

    def _update(self, name: str, copy: _Copy, watches: list[Row]) -> None:
        """Restore one name. A failure is retried ever less often, and does not stop the other names."""
        # No copy is inside another, whose restore would set it aside.
        target = self.top / name.replace("/", "@") if is_glob(self.pattern) else self.top
        copy.tries += 1
        copy.retry_at = time.monotonic() + min(RETRY_SECONDS_MAX, copy.tries - 1)
        try:
            self._require_unused(name, target, watches)
            restored = self.restore(name, target)
            state = (restored.snapshot, restored.checkpoint)
            if state != copy.reported or restored.set_aside:
                copy.reported = state
                self.report(restored, target)
            if restored.missing:  # another try cannot return the paths that the writer could not read
                restored.require_whole(self.warn)
        except CommandError as error:
            if error.exit_code == EXIT_USAGE and target == self.top:
                raise _RefusedError(error.message, EXIT_USAGE, code=error.code) from error
            if copy.tries > QUIET_TRIES:
                self.warn(f"{target} is not up to date: {error}")
            return
        if not restored.fell_back:
            copy.retry_at = math.inf

    def _require_unused(self, name: str, target: Path, watches: list[Row]) -> None:
        """Raise CommandError if a restore would undo a program's writes, or would change its own source."""
        root = target.resolve()
        last_run = Provenance.read(root, self.directory)
        is_used = last_run is not None and not last_run.is_released and os.path.exists(root)
        for row in watches:
            if row["watched"]:
                is_used |= Path(row["path"]).is_relative_to(root)
                is_used |= row["name"] == name and root.is_relative_to(row["path"])
        if is_used:
            message = f"{target} is watched or is the directory of a run; follow {name} into another directory"
            raise CommandError(message, EXIT_USAGE, code=Code.CONFLICT)


class _RefusedError(CommandError):
    """The only destination cannot be used, so waiting is pointless."""
