"""Commits the snapshots of directory artifacts, keeps other writers' versions, and prunes. Runs on the event loop."""

import asyncio
import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakValueDictionary

from node.capture.directories import protected_copies
from node.capture.directories.choice import Request, why_archive
from node.capture.directories.conflicts import ConflictCopies
from node.capture.watch.threads import in_thread
from node.context.context import AgentContext
from node.replicas.directories import marks
from node.replicas.directories.replicas import DirectoryReplicas
from node.streams import history
from node.streams.registry import Streams
from node.streams.writer import StreamWriter, ask_all
from protocol.composites import Meta
from protocol.errors import SporeError
from protocol.names import folder_name
from protocol.retention.directory_retention import BEYOND_VERSIONS, REPLACED_BY_ARCHIVES, DirectoryPolicy
from protocol.retention.versions.lineage import LINEAGE, lineage_of
from protocol.retention.versions.removals import standing
from protocol.scope import is_guest
from protocol.streams.directory_conflicts import are_of_one_writer, is_foreign, was_copy_deleted
from protocol.streams.marks import BYTES, DIRECTORY_MARK, FILES
from protocol.streams.pruning import delete_stream
from protocol.streams.writer import MODE
from protocol.values import MODIFIED, Record
from storage.blobstore.access import private_meta, umask_meta_above
from storage.blobstore.ingest import Accepted

if TYPE_CHECKING:
    from node.capture.directories.source import Scan
    from node.capture.watch.access import Access
    from storage.snapshots.listing import Listing

CACHED_FILES_MAX = 100_000  # in the listings that are kept between puts: about 30 MB
IDLE_SECONDS = 6 * 3600.0  # then the next put loads its listing again
POLICY = DirectoryPolicy()


@dataclass(slots=True)
class _Session:
    """The writer of one name, and the listing of its last snapshot."""

    writer: StreamWriter
    listing: Listing | None = None
    used_at: float = 0.0


class _NewIndex(NamedTuple):
    """The stored index of a snapshot that is not committed yet."""

    content: Accepted
    meta: Meta  # describes the directory


class Directories:
    """The directory artifacts that one agent stores as snapshots."""

    def __init__(self, context: AgentContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self._sessions: dict[str, _Session] = {}  # the least recently used first
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._conflicts = ConflictCopies(context)
        self.replicas = DirectoryReplicas(context, self._tidy, self._sessions)

    async def start(self) -> None:
        """Call this before the ingestor starts, whose first scan must recognize the assembled replicas."""
        await self._context.in_thread(self.replicas.trees.load)
        self.replicas.start("directories")
        deleting = partial(protected_copies.delete_periodically, self._context)
        self._context.spawn(self._context.persist(deleting), permanent="periodic: protected_copies")

    def _lock(self, name: str) -> asyncio.Lock:
        """Return the lock that serializes the puts and the pruning of one name."""
        return self._locks.setdefault(name, asyncio.Lock())

    def snapshots(self, name: str) -> list[Record]:
        return marks.snapshots_of(self._context.core.streams, name)

    def is_free(self, name: str) -> bool:
        """Whether a put may add a snapshot to a name, because it has nothing but snapshots of a directory.

        The name of a live file, an ordinary file, an archive or a conflict copy is not free.
        """
        core = self._context.core
        snapshots = core.streams.snapshots(name)
        is_live_file = name in self._streams.writers and name not in self._sessions
        is_conflict_copy = any(map(marks.original_of, snapshots))
        if is_live_file or marks.has_versions(core.ctx, name) or is_conflict_copy:
            return False
        return all(map(marks.is_directory, snapshots))

    # --- putting ---

    async def put(self, request: Request) -> Record:
        """Commit a snapshot locally, and then prune the name. Raises NeedsArchive, SporeError and OSError.

        The work has its own task, so that a cancelled request keeps the name's lock until its thread has stopped.
        """
        done: asyncio.Future[Record] = self._context.loop.create_future()

        async def run() -> None:
            try:
                async with self._lock(request.name):
                    index = await self._put(request, done.cancelled)
                self._limit_listings()
            except Exception as error:
                if not done.done():
                    done.set_exception(error)
            else:
                if not done.done():
                    done.set_result(index)
                with suppress(SporeError):  # frequent puts that lack their copies would postpone the periodic pruning
                    await self._tidy(request.name)

        self._context.spawn(run())
        return await done

    async def _put(self, request: Request, is_cancelled: Callable[[], bool]) -> Record:
        """Scan a directory, and commit it unless it needs an archive. The caller holds the name's lock.

        After a failure the listing may be half updated, so it is dropped, and the parts stored so far are pruned.
        """
        from node.capture.directories.source import NeedsArchive, scan
        from node.capture.watch.access import Access

        def scanned() -> tuple[Access, Scan]:
            access = Access(os.path.realpath(request.path), request.user)
            with access.opened():
                return access, scan(access)

        try:
            access, found = await in_thread(scanned)
        except OSError as error:
            raise NeedsArchive(f"the agent cannot read it ({error.strerror})") from error
        if why := await why_archive(self._context, request, self.is_free(request.name), found):
            raise NeedsArchive(why)
        session = await self._session(request.name)
        try:
            return await self._commit(session, request, access, found, is_cancelled)
        except BaseException as error:
            session.listing = None
            session.writer.state.abandon()
            with suppress(SporeError):
                await self._prune(session.writer)
            if isinstance(error, PermissionError):
                raise NeedsArchive(f"the agent cannot read it ({error.strerror})") from error
            raise

    async def _session(self, name: str) -> _Session:
        """Return the session that continues a name's newest complete snapshot, and mark it as the last one used.

        An existing session is replaced if another writer has added a snapshot since.
        """
        view = self._context.core.streams
        head = next(filter(view.whole, self.snapshots(name)), None)
        session = self._sessions.get(name)
        if session is None or session.writer.head != head:
            await self._close(name)
            session = _Session(self._streams.open(name, head))
        self._sessions.pop(name, None)
        self._sessions[name] = session
        session.used_at = self._context.loop.time()
        return session

    async def _commit(
        self, session: _Session, request: Request, access: Access, found: Scan, is_cancelled: Callable[[], bool]
    ) -> Record:
        """Store what has changed and commit a snapshot. Return its index, or the last one if nothing has changed.

        If the last snapshot is another writer's, it is kept as a conflict copy before this one replaces it.
        """
        from storage.snapshots.listing import Listing

        context = self._context
        writer = session.writer
        head = writer.head
        listing = await self._reusable_listing(session)
        if listing is None:
            listing = Listing()
            listing.rewrite()
        await in_thread(self._store_changes, writer, listing, access, found, is_cancelled)
        if not listing.changed:
            assert head is not None, "a new listing has changed"
            session.listing = listing
            return head
        new_index = await in_thread(self._store_index, listing, request, found)
        if head is not None and is_foreign(context.core.ctx, head):
            await self._conflicts.create(head)
        lineage = (LINEAGE, lineage_of(context.core.ctx.store))
        meta: Meta = (DIRECTORY_MARK, ("private_to", ""), lineage, *new_index.meta, *request.meta)
        meta += context.clock.snapshot_time_meta(found.mtime_ns, context.core.ctx.clock)
        needs = [part.digest for part in listing.index.parts.values()]
        index = await writer.commit(new_index.content, needs, meta)
        listing.changed = False
        session.listing = listing
        return index

    def _store_changes(
        self, writer: StreamWriter, listing: Listing, access: Access, found: Scan, is_cancelled: Callable[[], bool]
    ) -> None:
        """Bring a listing up to a scan, and store its new parts and pages. Runs in a thread.

        Raises FileChangingError if the directory has changed since the scan, as the snapshot could mix two states.
        """
        from node.capture.directories.source import Update, require_unchanged
        from node.capture.watch.parts import Parts

        context = self._context

        def add(content: Accepted, _disposable: bool) -> Future[None]:  # the origin keeps its copy of a put
            return asyncio.run_coroutine_threadsafe(writer.add(content), context.loop)

        parts = Parts(context.blobstore, listing, add)
        update = Update(access, listing, parts, stop=lambda: is_cancelled() or context.ingestor.stopping)
        try:
            with access.opened():
                update.apply(found)
                if listing.changed:
                    listing.seal(parts.page)
                require_unchanged(access, found)
            context.ingestor.sources.sync(access.root, listing.touched)
            listing.touched.clear()
        finally:
            parts.drop_pack()
            parts.confirm()

    def _store_index(self, listing: Listing, request: Request, found: Scan) -> _NewIndex:
        """Store the index of a sealed listing, and describe the directory for its record. Runs in a thread."""
        context = self._context
        totals = ((BYTES, found.archive_size()), (FILES, found.count), (MODIFIED, found.mtime_ns))
        umask = umask_meta_above(context.store.root, request.path, found.occupied())
        modes = (file.mode for files in found.files.values() for file in files.values())
        content = context.blobstore.accept_bytes(listing.index.encode(), MODE)
        return _NewIndex(content, (*totals, *umask, *private_meta(modes)))

    async def _reusable_listing(self, session: _Session) -> Listing | None:
        """Return the listing of the writer's last snapshot, so that unchanged files need not be read or stored again.

        Return None if a new snapshot must not build on it: its writer is not trusted, or a part is lost, or a part is
        neither here nor has enough copies elsewhere.
        """
        from node.replicas.directories.archive import SnapshotParts

        view = self._context.core.streams
        head = session.writer.head
        records = view.whole(head) if head else None
        if head is None or records is None or not self._is_trusted(head.origin):
            return None
        if not all(view.backlog.has_bytes(each.digest) or view.has_copies([each]) for each in records):
            return None
        if session.writer.lost():
            return None
        if session.listing is not None:
            return session.listing
        with closing(SnapshotParts(self._context, head)) as parts, suppress(SporeError):
            return await asyncio.to_thread(parts.listing)
        return None  # every file is read again

    def _is_trusted(self, node: str) -> bool:
        """Whether a node is known not to be a guest, whose listing could pair a file's stat with other content."""
        row = self._context.core.members.row(node)
        return node == self._context.node or (row is not None and not is_guest(row))

    # --- retention ---

    async def _prune(self, writer: StreamWriter, is_last: bool = False) -> None:
        """Protect the snapshot before a loss, and retire those that no rule keeps. `is_last` also ends the epoch."""
        context = self._context
        name = writer.stream
        protected = await history.protect(context, name)

        def policy(snapshots: Sequence[Record]) -> list[Record]:
            return [*POLICY.kept(context.core.streams, snapshots), *protected]

        earlier = context.core.streams.snapshots(name)
        if is_last:
            await self._streams.close(writer, policy)
        else:
            await writer.prune(policy)
        for index in history.retired_among(context, name, earlier):
            history.log_retired(context, name, BEYOND_VERSIONS, index)

    async def _close(self, name: str) -> None:
        """End a name's session, if it has one: prune for the last time, and end its writer's epoch."""
        if (session := self._sessions.pop(name, None)) is not None:
            await self._prune(session.writer, is_last=True)

    def _limit_listings(self) -> None:
        """Drop the listings that were used longest ago, until the others fit the limit. One that is in use stays."""
        files = 0
        for name, session in reversed(list(self._sessions.items())):
            files += session.listing.files if session.listing else 0
            if files > CACHED_FILES_MAX and not self._lock(name).locked():
                session.listing = None

    async def _tidy(self, name: str) -> None:
        """Apply the retention rules to a name, unless a put or another pruning of it is running."""
        lock = self._lock(name)
        if lock.locked():
            return
        async with lock:
            snapshots = self.snapshots(name)
            are_conflict_copies = bool(snapshots) and all(map(marks.original_of, snapshots))
            if are_conflict_copies:
                await self._conflicts.prune(snapshots)
            else:
                await self._apply_retention(name, snapshots)

    async def _apply_retention(self, name: str, snapshots: list[Record]) -> None:
        """Prune this node's snapshots of a name. Its session ends once it is idle or a later version exists.

        This node's last snapshot is kept if another writer has replaced it. All snapshots are deleted once archives
        have made them outdated.
        """
        context = self._context
        view = context.core.streams
        session = self._sessions.get(name)
        last_own = next((index for index in snapshots if index.origin == context.node and view.whole(index)), None)
        archives = standing(context.core.ctx.versions(folder_name(name)))
        later = []
        if last_own is not None:
            later = [version for version in (*snapshots, *archives) if version.order > last_own.order]
        is_newest_writer = last_own is not None and not later
        if session is not None and is_newest_writer and context.loop.time() < session.used_at + IDLE_SECONDS:
            await self._prune(session.writer)
            return
        await self._close(name)
        if last_own is not None and later:
            was_converted = any(marks.CONVERTED_MARK in version.meta for version in later)
            if not was_converted:
                await self._keep_as_conflict_copy(last_own, later)
                await StreamWriter(context, name, None).end_epochs()
            await history.protect(context, name)  # a directory that has lost most of its files becomes an archive
        if POLICY.are_outdated(view, snapshots, archives):
            await ask_all(context, delete_stream(view, name))
            for index in snapshots:
                history.log_retired(context, name, REPLACED_BY_ARCHIVES, index)

    async def _keep_as_conflict_copy(self, last_own: Record, later: list[Record]) -> None:
        """Keep this node's last snapshot under its conflict name, because later versions have replaced it.

        There is no conflict if one of those is by the same writer, and a copy that a user has deleted stays deleted.
        """
        view = self._context.core.streams
        is_own_successor = any(are_of_one_writer(view.ctx, last_own, version) for version in later)
        if not is_own_successor and not was_copy_deleted(view, last_own):
            await self._conflicts.create(last_own)
