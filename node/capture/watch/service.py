"""The watches of one agent: it starts and stops them, and tells the safety checks what their snapshots lack."""

import asyncio
import os
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.capture.watch import headroom, leftovers, successors
from node.capture.watch.naming import Naming, live_run_error
from node.capture.watch.registry import Registration, Registry
from node.capture.watch.shares.registry import Shares
from node.capture.watch.sources import StoredDirectory
from node.capture.watch.terms import AttemptTerms
from node.context.context import AgentContext
from node.ingest.root.unprotected import Category, Group
from node.streams.registry import Streams
from node.streams.writer import StreamError
from protocol.composites import Position, position_of
from protocol.errors import Code, Reason, code_of
from protocol.fleet import Routing
from protocol.names import check_path
from protocol.runs.local_files import Lineage
from protocol.shares.records import Job
from protocol.streams import order, pruning
from protocol.streams.summary import Summary, short_name, snapshot_id, stream_of
from protocol.values import Record
from storage.blobstore.mappings import CLOCK_REALTIME_COARSE
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.capture.watch.watch import Watch

WATCHES_MAX = 64  # each has an inotify instance, of which a user gets 128 by default
STOP_SECONDS = 5.0  # for a running update; it may hang on its mount
GROUPS_MAX = 1_000  # per watch; one is enough to make the node unsafe
# How `spore risk` shows a pending path. Any other code counts as "refused".
_CATEGORIES: dict[Code, Category] = {
    Code.FILE_IN_USE: "open",
    Code.CHECKPOINT_INCOMPLETE: "incomplete",
    **dict.fromkeys((Code.QUEUED, Code.IN_PROGRESS, Code.FILE_CHANGING, Code.CANCELLED), "waiting"),
    **dict.fromkeys((Code.PERMISSION_DENIED, Code.UNSUPPORTED_FILE, Code.STORE_UNAVAILABLE), "unreadable"),
}


class Watches:
    """Owns the registry and the running watches. `user` is a socket user's id, or 0 for root and the agent's user."""

    def __init__(self, context: AgentContext, streams: Streams, live_node: Callable[[str], str]) -> None:
        """`live_node` returns the node on which a run is live, or ""."""
        self._context = context
        self._streams = streams
        self._live_node = live_node
        self.registry = Registry(context)
        self._changing = asyncio.Lock()  # held while a request starts or stops a watch
        self._announced: dict[str, AttemptTerms] = {}  # by the path that each attempt is about to watch
        self.active: dict[str, Watch] = {}  # by short name
        self.shares = Shares(context)
        self.hashed: defaultdict[str, dict[str, tuple[int, str]]] = defaultdict(dict)  # by place; see `Comparison`

    # --- starting and stopping ---

    async def start(self) -> None:
        """Resume the registered watches. Their first scans run in the background.

        This also starts the tasks that keep disk space free for the trainers' next saves.
        """
        for work in (headroom.keep_headroom, headroom.tidy_volumes):
            self._context.spawn(self._context.persist(work, self._context, self.active), work.__name__)
        await self.shares.start()  # loads the directories that are in multi-host saves
        await self.registry.load()
        for registration in self.registry.registrations:
            if registration.active:
                await self._resume(registration)

    async def _resume(self, registration: Registration) -> None:
        """Restart a watch after the agent's start. That of a dead attempt runs only to store the attempt's last saves.

        It does not run at all if another program has written checkpoints since, as those would become the run's newest.
        """
        if not leftovers.is_left_over(self._context, registration):
            self._start(registration)
        elif await leftovers.was_overwritten(self._context, registration):
            registration.active = False
        else:
            watch = self._start(registration)
            self._context.spawn(self._finish_dead_attempt(watch))

    async def _finish_dead_attempt(self, watch: Watch) -> None:
        """End the watch of a dead attempt once it has that attempt's last saves. If it lacks some, it keeps running."""
        is_stored = await leftovers.store_last_saves(self._context, watch)
        if is_stored and self._is_running(watch):
            with suppress(ApiError, StoreError):
                await self.unwatch(watch.registration.name, 0)

    async def _finish_when_superseded(self, watch: Watch) -> None:
        """End the watch of a dead attempt once its run has continued elsewhere.

        Other nodes prune an attempt's snapshots only after its watch has ended.
        """
        while self._is_running(watch):
            if leftovers.is_superseded(self._context, watch.registration):
                await self._finish_dead_attempt(watch)
            await asyncio.sleep(leftovers.SUPERSEDED_SECONDS)

    def _is_running(self, watch: Watch) -> bool:
        """Whether a watch was neither stopped nor replaced by another one with its name."""
        return self.active.get(watch.registration.name) is watch

    def _start(self, registration: Registration) -> Watch:
        """Start the loop of a watch, and the tasks that end it when its history is deleted or its run is superseded.

        Without those tasks, a directory with a deleted history would stay unprotected, and a dead attempt's snapshots
        would never be pruned.
        """
        from node.capture.watch.watch import Watch

        watch = Watch(self._context, self._streams, self.shares, registration, self.registry.save)
        self.active[registration.name] = watch
        self._context.spawn(watch.run())
        self._context.spawn(successors.replace_when_deleted(self._context, watch, self.active, self._replace))
        if registration.is_attempt:
            self._context.spawn(self._finish_when_superseded(watch))
        return watch

    async def _stop(self, watch: Watch) -> None:
        """Stop a running watch. The caller updates its registration."""
        with suppress(StreamError):  # only the last pruning failed
            await asyncio.shield(watch.stop(STOP_SECONDS))
        del self.active[watch.registration.name]

    async def _deactivate(self, watch: Watch) -> None:
        """Persist that a watch has ended, and then stop it. If the registry cannot be saved, the watch goes on.

        In the other order, a restart of the agent could resume a watch that had already stopped.
        """
        watch.registration.active = False
        watch.registration.expectation = {}  # it may be large
        try:
            await self.registry.save()
        except Exception:
            watch.registration.active = True
            raise
        await self._stop(watch)

    async def _replace(self, watch: Watch, new: Registration | None) -> None:
        """Stop a watch for good, and start another one of its directory, if given. Raises ApiError and StoreError.

        `successors` calls this after `spore rm` has deleted the watch's history, to which no snapshot can be added.
        """
        async with self._changing:
            if not self._is_running(watch):
                return
            await self._stop(watch)
            self.registry.remove(watch.registration)
            if new is not None:
                self.registry.add(new)
                self._start(new)
            await self.registry.save()

    # --- requests ---

    def find(self, name_or_path: str, user: int) -> Watch:
        """Return a running watch that the user may control. Raises ApiError.

        Requests name their watch through this, so that an ordinary user cannot stop or change another's watch.
        """
        watch = self._watch_at(name_or_path) or self.active.get(short_name(name_or_path))
        if watch is None:
            raise ApiError(f"{name_or_path} is not watched here; `spore watch` lists the watches", code=Code.NOT_FOUND)
        if user not in (0, watch.registration.user):
            message = f"another user watches {name_or_path}; that user or root may change it"
            raise ApiError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED)
        return watch

    def _watch_at(self, path: str) -> Watch | None:
        """Return the running watch of exactly this directory, or None."""
        for watch in self.active.values():
            if watch.registration.path == path:
                return watch
        return None

    def streams_at(self, path: str) -> list[str]:
        """Return the streams that a directory has had on this node."""
        return [stream_of(each.name) for each in self.registry.registrations if each.path == path]

    def announce(self, path: str, terms: AttemptTerms) -> None:
        """Note that an attempt of `spore run` is about to watch a directory. It replaces the run's earlier attempts."""
        others = [(other_path, other) for other_path, other in self._announced.items() if other.name != terms.name]
        self._announced = dict(others[-WATCHES_MAX:])
        self._announced[path] = terms

    async def watch(
        self,
        path: str,
        name: str,
        keep_last: int,
        user: int,
        force: bool = False,
        job: dict[str, Any] | None = None,
        series: str = "",
    ) -> Watch:
        """Start watching a directory, or change `keep_last` of its watch. Raises ApiError and StoreError.

        With `force`, a directory that does not continue the name's snapshots adds its own beside them. With a `job`,
        the checkpoints that all its hosts write become shares below the name `series`.
        """
        if job is not None:
            Job.parse(job)
            check_path(series or name)
        path = await asyncio.to_thread(self._checked_directory, path, user)
        async with self._changing:
            if self._watch_at(path) is not None:
                watch = self.find(path, user)
                await self._watch_again(watch, name, keep_last, job)
                return watch
            if len(self.active) >= WATCHES_MAX:
                message = f"this node has {WATCHES_MAX} watches already; watch a common parent directory instead"
                raise ApiError(message, code=Code.LIMIT_EXCEEDED)
            registration = self._register(path, short_name(name), user, force)
            registration.keep_last = keep_last or registration.keep_last
            registration.job = job
            registration.series = series or registration.name
            # Files that changed before this time are not the job's.
            registration.job_ns = time.clock_gettime_ns(CLOCK_REALTIME_COARSE) if job else 0
            return await self._activate(registration)

    async def _watch_again(self, watch: Watch, name: str, keep_last: int, job: dict[str, Any] | None) -> None:
        """Handle a request for a directory that is already watched. Only `keep_last` may change. Raises ApiError.

        Another name or job is refused, because the running watch keeps writing under its own.
        """
        registration = watch.registration
        watch.verification = None  # another command is about to start
        if short_name(name) not in ("", registration.name):
            message = f"{registration.path} is already watched as {registration.name}; `spore unwatch` it first"
            raise ApiError(message, code=Code.CONFLICT)
        if job not in (None, registration.job):
            message = f"{registration.path} is watched for another job; `spore unwatch` it first"
            raise ApiError(message, code=Code.CONFLICT)
        if keep_last not in (0, registration.keep_last):
            registration.keep_last = keep_last
            await self.registry.save()

    def _register(self, path: str, name: str, user: int, force: bool) -> Registration:
        """Return the registration for a new watch, with the terms of the attempt that announced it, if any.

        An attempt gets a new generation, and so does a directory that is behind the stream's highest one. The watch's
        snapshots then count as newer than all existing ones.
        """
        context = self._context
        view = context.core.streams
        terms = self._announced.pop(path, None)
        if terms is not None and terms.name != name:
            terms = None
        announced_names = {each.name for each in self._announced.values()}
        naming = Naming(view, context.node, self.registry.registrations, self.active, announced_names, self._live_node)
        registration = naming.registration_for(path, name, user, force, is_run=terms is not None)
        registration.active = True
        registration.user = user
        registration.is_attempt = leftovers.has_attempt(context, registration)
        registration.command = terms.command if terms else ""
        registration.checkpoint_globs = list(terms.checkpoint_globs) if terms else []
        registration.attempt_ms = context.now_ms() if terms else 0
        registration.descent = {}
        registration.start = ""
        registration.expectation = {}
        if terms is not None or registration.generation < order.highest_generation(view, registration.name):
            registration.generation = order.next_generation(view, registration.name, terms.term if terms else 0)
        return registration

    async def _activate(self, registration: Registration) -> Watch:
        """Start a watch and persist it. If that fails the watch stops again, because a restart would forget it."""
        self.registry.add(registration)
        watch = self._start(registration)
        try:
            await self.registry.save()
        except Exception:
            registration.active = False
            await self._stop(watch)
            raise
        return watch

    def _checked_directory(self, path: str, user: int) -> str:
        """Return the real path of a directory that the user may watch. Raises ApiError. Runs in a thread.

        It must be readable by the agent, belong to the user, and be outside the directories in which spore writes.
        """
        if not path.startswith("/") or "\0" in path:
            raise ApiError("watch: 'path' must be absolute", EXIT_USAGE)
        try:
            real = Path(os.path.realpath(path))
            owner = real.stat().st_uid
            os.scandir(real).close()
        except OSError as error:
            message = f"the agent cannot read {path} ({error.strerror}); it must be a directory that its user can read"
            raise ApiError(message, EXIT_USAGE, code=code_of(error)) from error
        if user not in (0, owner):
            message = f"{path} belongs to another user; its owner or root may watch it"
            raise ApiError(message, EXIT_USAGE, code=Code.PERMISSION_DENIED)
        root, data = self._context.store.root, self._context.directory
        is_in_workspace = real.is_relative_to(os.path.realpath(data / Routing().workspace))
        for own in (root,) if is_in_workspace else (root, data):
            if real.is_relative_to(os.path.realpath(own)):
                raise ApiError(f"{path} is inside {own}, where spore writes; watch a directory outside it", EXIT_USAGE)
        return str(real)

    async def unwatch(self, name_or_path: str, user: int) -> Watch:
        """Stop a watch and keep its snapshots. Raises ApiError and StoreError."""
        async with self._changing:
            watch = self.find(name_or_path, user)
            await self._deactivate(watch)
            return watch

    # --- restores ---

    async def restored(self, name: str, path: str, index: Record, user: int) -> None:
        """Note that a snapshot was restored into a directory, so that a watch of it continues that snapshot.

        The directory gets a new generation, so its snapshots count as the newest even if an old one was restored.
        """
        path = await asyncio.to_thread(self._checked_directory, path, user)
        name = short_name(name)
        async with self._changing:
            summary = Summary.of(index)
            new = Registration(
                name,
                path,
                user,
                keep_last=summary.keep_last,
                parent=snapshot_id(index),
                line=summary.line,
                generation=order.next_generation(self._context.core.streams, name, 0),
                restored_ns=time.time_ns(),
            )
            if name in self.active and self.active[name].registration.path == path:
                await self._restart_after_restore(self.find(name, user), new)
            self.registry.supersede(new)
            await self.registry.save()

    async def _restart_after_restore(self, watch: Watch, new: Registration) -> None:
        """Continue the watch of a directory that was restored under the registration `new`, with the same options.

        If a run with that name is live and the watch is not its attempt, the watch ends instead, and ApiError is
        raised. Its new generation would otherwise displace the run's snapshots.
        """
        old = watch.registration
        if not old.is_attempt and (node := self._live_node(old.name)):
            await self._deactivate(watch)
            raise live_run_error(old.name, node)
        new.continue_watch(old)
        new.job_ns = time.clock_gettime_ns(CLOCK_REALTIME_COARSE) if old.job else 0  # it did not write restored files
        await self._stop(watch)
        self._start(new)

    def superseded(self, name: str, index: Record) -> list[str]:
        """Return the directories here that had a stream before another continued it, or before a rollback.

        Their generation is below that of the snapshot `index`, or below the one that the run's result has set. A
        restore into such a directory treats its old files as abandoned by the run, so that they do not prevail over the
        snapshot (`local_files.is_abandoned`).
        """
        generation = order.required_generation(self._context.core.streams, name, index)
        registrations = self.registry.latest_by_path(short_name(name))
        return [path for path, registration in registrations.items() if registration.generation < generation]

    def continuing(self, name: str, index: Record) -> dict[str, int]:
        """Return the directories here that wrote a snapshot or continue it, each with its last known inode or 0.

        A directory continues the snapshot that was restored into it, and all ancestors of that snapshot. A restore into
        such a directory keeps the files that its last attempt wrote, because those are newer work of the same run
        (`local_files.is_own`). The inode shows whether the path still has the same directory.
        """
        position = position_of(index.name)
        inodes = {}
        for path, registration in self.registry.latest_by_path(short_name(name)).items():
            if self.lineage_of(registration).continues(position, Summary.of(index).watch):
                inodes[path] = registration.identity[1] if registration.identity else 0
        return inodes

    def lineage_of(self, registration: Registration) -> Lineage:
        epochs = self._context.core.streams.epochs(stream_of(registration.name))
        ancestors = pruning.ancestors(epochs, Position.parse(registration.parent))
        return Lineage(registration.id, registration.generation, ancestors)

    # --- safety ---

    def directories(self) -> list[str]:
        """Return the absolute paths of the watched directories."""
        return [watch.registration.path for watch in self.active.values()]

    def written_at(self) -> float:
        """Return the Unix time at which a write to a watched directory was last seen."""
        return max((watch.written_at for watch in self.active.values()), default=0.0)

    async def set_place(self, path: str, user: int, forget: bool, name: str, snapshot: str) -> None:
        """Add a directory to those that `spore safe` walks, or forget it. Raises ApiError and StoreError."""
        is_valid = path.startswith("/") and "\0" not in path
        if user or name or not is_valid:  # the agent's user may also name a directory that is missing or hangs
            path = await asyncio.to_thread(self._checked_directory, path, user)
        if forget:
            self.registry.places[path] = None
        else:
            self.registry.add_place(path, short_name(name), snapshot, time.time_ns())
        await self.registry.save()

    def stored(self) -> list[StoredDirectory]:
        """Return the newest shares, and the newest snapshots of the running watches."""
        view = self._context.core.streams
        stored = self.shares.stored(self.shares.newest())
        for name, watch in self.active.items():
            if watch.writer.head is not None:
                stored.append(StoredDirectory(watch.registration.path, view.whole(watch.writer.head) or (), name))
        return stored

    async def snapshot_all(self, until: float, unfinished: bool) -> list[Group]:
        """Commit what was written so far, by loop time `until`, and return what is in no snapshot.

        With `unfinished`, also wait for files that are open for writing, and for the other hosts of a checkpoint.
        """
        patience = {Code.QUEUED: until, Code.FILE_CHANGING: until}
        if unfinished:
            patience[Code.FILE_IN_USE] = until
        watches = list(self.active.values())
        pending = await asyncio.gather(*(watch.snapshot_now(until, patience) for watch in watches))
        for at, watch in enumerate(watches):
            if leftovers.is_left_over(self._context, watch.registration):
                pending[at] = leftovers.without_incomplete(pending[at])
        lacking_saves = await self.shares.wait(until) if unfinished else {}
        groups = self.groups(list(zip(watches, pending, strict=True)))
        for name, why in lacking_saves.items():
            groups.append(Group("", "waiting", why, name, 1, since=time.time()))
        return groups

    def unprotected(self) -> list[Group]:
        """Return what was in no snapshot at the last scan."""
        return self.groups([(watch, watch.pending) for watch in self.active.values()])

    def groups(self, pending_by_watch: list[tuple[Watch, dict[str, Reason]]]) -> list[Group]:
        """Describe the pending paths for a safety check, one group each. Any such group makes the node unsafe.

        A damaged registry counts too, because directories may then be unwatched. The paths beyond GROUPS_MAX become
        one group for the whole directory, so that an `--ignore` pattern for the named paths does not waive them.
        """
        groups = []
        if self.registry.damage:
            groups.append(_group_of(str(self.registry.file), self.registry.damage))
        for watch, pending in pending_by_watch:
            top = watch.registration.path
            for path, why in islice(pending.items(), GROUPS_MAX):
                groups.append(_group_of(str(Path(top, path)), why))
            if len(pending) > GROUPS_MAX:
                why = Reason(Code.LIMIT_EXCEEDED, f"has {len(pending) - GROUPS_MAX:,} more such files")
                groups.append(_group_of(top, why))
        return groups


def _group_of(path: str, why: Reason) -> Group:
    """Return the group for one unprotected path, in the category that follows from the reason's code."""
    category = _CATEGORIES.get(why.code, "refused")
    return Group(os.path.dirname(path), category, why, path, 1, since=time.time())
