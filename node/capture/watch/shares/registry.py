"""The shares of one agent: it remembers their directories, waits for their copies, and prunes their series."""

import asyncio
import json
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

from node.base.files.paths import parent_of
from node.base.host.atomic_files import replace_file
from node.capture.watch.pruner import blocked_message
from node.capture.watch.sources import StoredDirectory
from node.context.context import AgentContext
from node.streams.saves import make_space, prune_saves
from node.streams.writer import StreamError
from protocol.composites import is_index
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason
from protocol.links.tables import forget_oldest
from protocol.names import called
from protocol.shares.records import is_shared
from protocol.shares.saves import Save
from protocol.streams.save_order import run_of
from protocol.streams.summary import short_name
from protocol.values import Record

FILE_NAME = "shares.json"
DIRECTORIES_MAX = 10_000  # about 3 MB; a forgotten directory is reported as an incomplete checkpoint again
POLL_SECONDS_MIN = 0.05
POLL_SECONDS_MAX = 5.0
SPACE_SECONDS = 10.0  # between deletions for space: the holders free it, and the refused parts are offered again


@dataclass(frozen=True, slots=True)
class Shared:
    """A directory whose files are in a save. Without an `epoch`, it was restored from one, or that is retired."""

    name: str
    epoch: str = ""
    mark: int = 0  # of the files that were shared
    count: int = 0  # the save's id, if a watch counted it
    job: str = ""
    saved_ns: int = 0
    files: int = 0


class _SaveState(NamedTuple):
    is_announced: bool
    is_durable: bool  # it is whole, and all its shares have their copies


class Shares:
    """Tracks the directories and saves to which this node has added a share. Methods run on the event loop."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.directories: dict[str, Shared] = {}  # by real path, oldest first
        self._newest: dict[str, Shared] = {}  # this node's last share in each series, which is a directory of names
        self.alerts: dict[str, str] = {}  # by run, while its newest save is refused for lack of space
        self._saving = asyncio.Lock()

    async def start(self) -> None:
        """Load the directories that were shared before the agent restarted."""
        self.directories = await self._context.in_thread(_load, self._context.directory / FILE_NAME)
        for path, shared in self.directories.items():
            self._note(path, shared)

    async def add(self, path: str, shared: Shared, is_first_host: bool = False) -> None:
        """Note a share that was just committed, follow its save, and persist its directory.

        `path` is "" if the agent did not read the share from a directory. A share without an epoch was restored or is
        retired, so it has no copies to wait for.
        """
        self._note(path, shared)
        if shared.epoch:
            self._context.spawn(self._follow(shared, is_first_host))
        if path:
            self.directories.pop(path, None)  # so that it becomes the newest
            self.directories[path] = shared
            await self._save_directories()

    async def _save_directories(self) -> None:
        """Persist the directories, and forget those that no longer exist, unless they were shared again meanwhile.

        Without this file, a restarted agent would report each share's directory as an incomplete checkpoint.
        """
        async with self._saving:
            before = dict(self.directories)
            dropped = await asyncio.to_thread(_save, self._context.directory / FILE_NAME, before)
            for path in dropped:
                if self.directories.get(path) is before[path]:
                    del self.directories[path]
                    self._context.ingestor.folders.shared.pop(path, None)

    def _note(self, path: str, shared: Shared) -> None:
        """Remember a share as the last of its series, and tell the ingestor that its directory is protected.

        Safety checks wait for the last share of each series. The ingestor would otherwise take one host's files for an
        incomplete checkpoint.
        """
        if shared.epoch:
            series = parent_of(shared.name)
            self._newest.pop(series, None)
            self._newest[series] = shared
            forget_oldest(self._newest, DIRECTORIES_MAX)
        if path:
            self._context.ingestor.folders.shared[path] = shared.mark

    async def _follow(self, shared: Shared, is_first_host: bool) -> None:
        """Poll a save until it is durable or this node has shared a newer one, and make space for it if necessary.

        The first host also prunes the series whenever the save has advanced, because older saves are kept until then.
        """
        core = self._context.core
        series = parent_of(shared.name)
        run = short_name(run_of(shared.name))
        began = time.monotonic()
        make_space_at = began + 1.0
        has_alerted = False
        last_state = None
        while self._is_last_in_series(shared) and (save := core.streams.save(shared.name, shared.epoch)):
            state = _SaveState(save.is_announced, is_durable=save.is_whole and core.streams.has_copies(save.records))
            with suppress(StreamError):  # the disk takes no writes; the next save prunes again
                if is_first_host and state != last_state:
                    await prune_saves(self._context, series)
                if time.monotonic() >= make_space_at and self._is_sending(save):
                    make_space_at = time.monotonic() + SPACE_SECONDS
                    is_blocked = await make_space(self._context, series)
                    if is_blocked and not has_alerted:
                        has_alerted = True
                        self.alerts[run] = blocked_message(run)
                        self._context.report(Report("error", "save_refused", self.alerts[run]))
            if state.is_durable:
                self.alerts.pop(run, None)
                return
            last_state = state
            await asyncio.sleep(pause_after(began))

    def _is_sending(self, save: Save) -> bool:
        """Whether this node still has to replicate a part of a save."""
        backlog = self._context.core.backlog
        return any(record.key in backlog.open for record in save.known.values())

    def _is_last_in_series(self, shared: Shared) -> bool:
        """Whether this node's last share of a series is of the same save. Two hosts of a job may use one agent."""
        last = self._newest.get(parent_of(shared.name))
        return last is not None and (last.name, last.epoch) == (shared.name, shared.epoch)

    # --- safety ---

    def newest(self, prefix: str = "") -> list[Save]:
        """Return the save of this node's last share in each series whose names begin with a prefix.

        These are the saves whose copies a safety check, or the end of a run, must confirm.
        """
        view = self._context.core.streams
        saves = []
        for shared in self._newest.values():
            if shared.name.startswith(prefix) and (save := view.save(shared.name, shared.epoch)):
                saves.append(save)
        return saves

    def stored(self, saves: Iterable[Save]) -> list[StoredDirectory]:
        """Return this node's shares of some saves, with the directories that they were read from."""
        paths = {(shared.name, shared.epoch): path for path, shared in self.directories.items()}
        stored = []
        for save in saves:
            own = [record for record in save.records if record.origin == self._context.node]
            own.sort(key=lambda record: is_index(record.name))
            stored.append(StoredDirectory(paths.get(save.key, ""), own))
        return stored

    def behind(self, prefix: str = "", own: bool = False) -> dict[str, Reason]:
        """Return, by name, why the last saves still lack copies that are worth waiting for.

        Those are the copies that another live host can make of a whole save, and with `own` also this node's.
        """
        reasons = self._own_lacking(prefix) if own else {}
        for save in self.newest(prefix):
            if save.is_whole and (node := self._other_host_sending(save)):
                reasons.setdefault(save.name, Reason(Code.IN_PROGRESS, f"the share of {node} has too few copies"))
        return reasons

    def _own_lacking(self, prefix: str) -> dict[str, Reason]:
        """Return why this node's own shares lack copies, for each save whose name begins with a prefix.

        A request for a job's snapshot waits for these, because a share is in no snapshot of the watch.
        """
        backlog = self._context.core.backlog
        reasons: dict[str, Reason] = {}
        for pending in backlog.own_open():
            record = pending.record
            if not is_shared(record):
                continue
            name = called(record.name)
            if name.startswith(prefix) and name not in reasons and not self._has_copies(record):
                reasons[name] = backlog.why(pending, backlog.pool_of(record))
        return reasons

    def _other_host_sending(self, save: Save) -> str:
        """Return another live node whose share of a save lacks copies, or "". A dead node cannot make any."""
        members = self._context.core.members
        for record in save.records:
            if record.origin != self._context.node and members.is_alive(record.origin) and not self._has_copies(record):
                return record.origin
        return ""

    def _has_copies(self, record: Record) -> bool:
        return self._context.core.streams.has_copies([record])

    async def wait(self, until: float, prefix: str = "", own: bool = False) -> dict[str, Reason]:
        """Wait until the last saves have their copies, or until loop time `until`. Return why some still lack them.

        A job's save can be restored only with the shares of all its hosts, so this node's own copies are not enough.
        """
        began = time.monotonic()
        while True:
            reasons = self.behind(prefix, own)
            seconds_left = until - self._context.loop.time()
            if not reasons or seconds_left <= 0:
                return reasons
            await asyncio.sleep(min(seconds_left, pause_after(began), 0.5))


def incompleteness(save: Save) -> Reason:
    """Return what a save lacks to be whole, such as a host's share, or NO_REASON."""
    return Reason(Code.CHECKPOINT_INCOMPLETE, f"is incomplete: {save.lacks}") if save.lacks else NO_REASON


def pause_after(began: float) -> float:
    """Return how long to sleep in a poll that began at this monotonic time.

    The pause grows with the wait, because each poll reads all records of a save.
    """
    return min(POLL_SECONDS_MAX, max(POLL_SECONDS_MIN, (time.monotonic() - began) / 16))


def _load(file: Path) -> dict[str, Shared]:
    """Read the directories. Without the file, they are only reported as incomplete checkpoints again."""
    with suppress(OSError, ValueError, TypeError, AttributeError):
        return {path: Shared(**facts) for path, facts in json.loads(file.read_bytes()).items()}
    return {}


def _save(file: Path, directories: dict[str, Shared]) -> list[str]:
    """Write the newest directories that still exist, and return the others. A failed write is ignored, see `_load`."""
    newest = list(directories.items())[-DIRECTORIES_MAX:]
    kept = {path: asdict(shared) for path, shared in newest if os.path.lexists(path)}
    with suppress(OSError):
        replace_file(file, json.dumps(kept).encode())
    return [path for path in directories if path not in kept]
