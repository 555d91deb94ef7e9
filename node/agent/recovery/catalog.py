"""Writes the root's catalog, so that the root can be read without the manifest. `node.reader.catalog` has the format.

Each commit is appended to this node's journal. After a start or a write error, and when most lines are outdated, the
keeper copies the manifest's rows into a new journal. A failing root delays no commit for long, and fails none.
"""

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, count

from node.agent.enrollment.membership import Membership
from node.agent.recovery.leftovers import DEPARTURES, append_note, remove_note
from node.base.files.budget import Budget
from node.context.context import DISK_ERRORS, AgentContext
from node.reader import catalog
from protocol.composites import RETIRED
from protocol.holds import HELD
from protocol.names import INDEX_KIND, OWN_FOLDER, PART_KIND, is_held
from protocol.streams.lease_record import LEASES
from protocol.streams.trash import DELETED
from protocol.values import NO_DIGEST, Batch, Digest, Rows, State
from storage.blobstore.safe_paths import ensure_folder, remove_if_there
from storage.errors import StoreError
from storage.files import FileLayer, open_and_close, opened
from storage.manifest.file import CATALOG
from storage.manifest.manifest import START

# A journal has all of these records. It has another record only if the root stores its content, or it is a tombstone.
STREAM_RECORDS = (f"{INDEX_KIND}/", f"{PART_KIND}/", f"{RETIRED}/", f"{HELD}/", f"{DELETED}/", LEASES)
PAGE_ROWS = 200  # encoded at once on the event loop: a few milliseconds
APPEND_SECONDS_MAX = 0.25  # that a commit waits for its lines
ANNOUNCE_SECONDS_MAX = 0.25  # that a commit waits for the sync of its removals, before it notes them elsewhere
NOTE_SECONDS_MAX = 2.0  # that it then waits for that note
SYNC_SECONDS = 1.0  # between syncs; the manifest has the same rows on disk meanwhile
GROWTH_BYTES_MIN = 1 << 20  # a journal is rewritten once it has doubled, and has grown by this much
LINES_PER_FILE_MAX = 3  # a stored file needs two lines, so up to this many, a rewrite would save little
FREE_LINES = 20_000  # the rewrite after a start is throttled beyond these; the earlier journal remains meanwhile
LINES_PER_SECOND = 100  # for the further lines of that rewrite
WAITING_LINES_MAX = 50_000  # while the root hangs; beyond that, a rewrite replaces them


def _placed_by(batches: Sequence[Batch]) -> set[Digest]:
    return {place.digest for batch in batches for place in batch.places} - {NO_DIGEST}


class CatalogKeeper:
    """Call `open` before the first commit, `write_catalog` as a task, and `close` at the end."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._files = FileLayer()
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="catalog")  # an append does not wait for a sync
        self._note_thread = ThreadPoolExecutor(1, thread_name_prefix="departures")  # the others may hang on the root
        self._covered: set[str] = set()
        self._uncovered: list[str] = []
        self._prefix = ""  # of the journals that this node has written since it last joined
        self._name = ""  # of the journal that receives appends
        self._is_whole = False  # it has received all of the manifest's rows
        self._is_stale = True  # it has missed a change
        self._size_bytes = self._size_bytes_max = 0
        self._line_count = 0
        self._serials = count(1)  # the rows of a rewrite have 0, so every later change outranks them
        self._waiting: list[bytes] = []
        self._appending = asyncio.Lock()
        self._append_task: asyncio.Task[None] | None = None
        self._hung_task: asyncio.Task[None] | None = None  # no further commit waits for this append
        self._announced = 0  # counts the announcements of removals
        self._synced = 0  # the last one that the journal has on disk
        self._has_departures = False  # the data directory has a note of removals
        self._changed = asyncio.Event()

    async def open(self, membership: Membership) -> None:
        """Find the journals that this manifest has written, and is not behind. Only those may be deleted."""
        context = self._context
        self._prefix = f"{context.node}+{membership.id}"
        written = (context.manifest.fact(CATALOG) or "").split()
        for name in await context.in_thread(catalog.journal_names, context.store.root):
            journal, _ = await context.in_thread(catalog.read_journal, context.store.root, name, True)
            if name in written and journal.last_hlc <= context.manifest.last_hlc():
                self._covered.add(name)
            else:
                self._uncovered.append(name)

    def covered(self) -> list[str]:
        """Return the journals whose rows the manifest has, or has had. Another root than before has none."""
        return sorted(self._covered)

    def uncovered(self) -> list[str]:
        """Return the journals that may describe content which the manifest lacks, including those of root peers."""
        return self._uncovered

    def is_own(self, name: str) -> bool:
        return name.startswith(self._prefix)

    def cover(self, names: Sequence[str]) -> None:
        """Let the next rewrite delete these journals, because the manifest now has their rows."""
        self._covered.update(names)
        self._uncovered = [name for name in self._uncovered if name not in names]

    def invalidate(self) -> None:
        """Have the journal rewritten, because the manifest has changed without `describe`."""
        self._is_stale = True
        self._waiting.clear()
        self._changed.set()

    async def announce(self, batches: Sequence[Batch]) -> None:
        """Durably name the private files that a commit will drop. A crash would otherwise look like a rollback.

        The note in the data directory is only a fallback, because it would outlast a real rollback of the root.
        """
        forgotten = (path for batch in batches for path in batch.forget_places)
        paths = [path for path in forgotten if path.startswith(f"{OWN_FOLDER}/") and not is_held(path)]
        if not (paths and self._name):
            return
        self._waiting += [catalog.encode_line(next(self._serials), catalog.leaving_entry(path)) for path in paths]
        self._announced += 1
        if self._append_task is None or self._append_task.done():
            self._append_task = asyncio.create_task(self._append_waiting())
        if self._append_task is not self._hung_task:
            _, pending = await asyncio.wait([self._append_task], timeout=ANNOUNCE_SECONDS_MAX)
            self._hung_task = next(iter(pending), None)
        departures = self._context.directory / DEPARTURES
        if self._synced < self._announced:
            self._has_departures = True
            await self._change_note(append_note, departures, paths, True)
        elif self._has_departures and self._is_whole and not self._is_stale:
            self._has_departures = False
            await self._change_note(remove_note, departures)

    async def _change_note(self, change: Callable[..., None], *arguments: object) -> None:
        changing = self._context.loop.run_in_executor(self._note_thread, change, *arguments)
        await asyncio.wait([changing], timeout=NOTE_SECONDS_MAX)

    async def describe(self, batches: Sequence[Batch]) -> None:
        """Append committed batches before the core acknowledges them."""
        try:
            entries = chain(self._entries_of(batches), self._versions_at(batches))
            self._waiting += [catalog.encode_line(next(self._serials), entry) for entry in entries]
        except Exception:  # the commit has succeeded, even if the manifest is now unreadable or has quarantined a row
            self.invalidate()
        if not (self._waiting and self._name):
            return
        if len(self._waiting) > WAITING_LINES_MAX:
            self.invalidate()
        if self._append_task is None or self._append_task.done():
            self._append_task = asyncio.create_task(self._append_waiting())
            await asyncio.wait([self._append_task], timeout=APPEND_SECONDS_MAX)

    def _entries_of(self, batches: Sequence[Batch]) -> Iterator[str]:
        placed = _placed_by(batches)
        recorded = {record.digest for batch in batches for record in batch.rows.records}
        stored = placed | self._context.manifest.stored_among(recorded - placed - {NO_DIGEST})
        for batch in batches:
            yield from map(catalog.dropped_entry, batch.forget_records)
            yield from map(catalog.file_entry, batch.forget_places)
            for record in batch.rows.records:
                if record.digest in stored or record.name.startswith(STREAM_RECORDS) or record.state is not State.LIVE:
                    yield catalog.record_entry(record)
            for place in batch.places:
                yield catalog.file_entry(place.path, place.digest)

    def _versions_at(self, batches: Sequence[Batch]) -> Iterator[str]:
        """Describe the plain versions that were recorded before these batches, which have brought their content."""
        manifest = self._context.manifest
        placed = _placed_by(batches)
        described = {record for batch in batches for record in batch.rows.records}
        sharers = manifest.sharers_among(placed) or {digest: manifest.sharers(digest) for digest in placed}
        for record in chain.from_iterable(sharers.values()):
            if record not in described and not record.name.startswith(STREAM_RECORDS):
                yield catalog.record_entry(record)

    async def _append_waiting(self) -> None:
        try:
            while self._waiting:
                lines = self._waiting
                self._waiting = []
                announced = self._announced
                await self._append(lines)
                if self._synced < announced:
                    await self._in_thread(self._sync, 1)
                    self._synced = announced
        except DISK_ERRORS:  # the rewrite reports the error if it lasts
            self.invalidate()
        self._changed.set()

    async def _append(self, lines: Iterable[bytes]) -> None:
        writer = catalog.writer_entry(self._context.fleet.cluster, self._context.manifest.last_hlc())
        content = b"".join([*lines, catalog.encode_line(0, writer)])
        async with self._appending:
            await self._in_thread(self._write, content)
        self._size_bytes += len(content)
        self._line_count += content.count(b"\n")

    async def write_catalog(self) -> None:
        """Rewrite and sync the journal as needed, until cancelled. Raises disk errors, and may be called again."""
        self._is_stale = True
        while True:
            self._changed.clear()
            if self._is_stale or await self._is_outdated():
                await self._rewrite()
            else:
                await self._in_thread(self._sync, 1)
            await asyncio.sleep(SYNC_SECONDS)
            await self._changed.wait()

    async def _is_outdated(self) -> bool:
        """Whether the journal has doubled, and not merely because the root has more files."""
        if self._size_bytes <= self._size_bytes_max:
            return False
        self._size_bytes_max = 2 * self._size_bytes
        file_count, _ = await self._context.manifest.queries.count_places()
        return self._line_count > LINES_PER_FILE_MAX * file_count

    async def _rewrite(self) -> None:
        """Write a new journal, and then delete the covered ones. An attempt after a failure reuses its files."""
        manifest = self._context.manifest
        is_retry = self._name and not self._is_whole
        name = self._name if is_retry else self._prefix + secrets.token_hex(4)
        can_wait = not self._name and len(self._covered) == 1  # with more, the last rewrite has failed or was cut off
        budget = Budget(LINES_PER_SECOND, FREE_LINES)
        self._covered.add(name)
        await manifest.set_fact(CATALOG, " ".join(sorted(self._covered)))
        async with self._appending:
            self._name = name
            self._is_whole = self._is_stale = False
            self._size_bytes = self._line_count = 0
            await self._in_thread(self._create)
        async for entries in self._pages():
            await self._append(catalog.encode_line(0, entry) for entry in entries)
            if can_wait and not self._is_stale:
                await budget.spend(len(entries))
                if self._changed.is_set() and not (budget.free_rows or self._is_stale):
                    self._changed.clear()
                    await self._in_thread(self._sync, 1)
        await self._in_thread(self._sync, len(catalog.COPIES))
        self._is_whole = True
        self._size_bytes_max = 2 * self._size_bytes + GROWTH_BYTES_MIN
        replaced = self._covered - {name}
        await self._in_thread(self._delete, replaced)
        self._covered -= replaced
        await manifest.set_fact(CATALOG, name)  # a copy of a replaced journal is imported if it returns

    async def _pages(self) -> AsyncIterator[list[str]]:
        manifest = self._context.manifest
        after = START
        while records := await manifest.described_records(after, PAGE_ROWS):
            yield list(self._entries_of([Batch(Rows(records))]))
            after = records[-1].key
        path = ""
        while places := await manifest.queries.places(path, PAGE_ROWS):
            yield list(self._entries_of([Batch(places=places)]))
            path = places[-1].path

    def close(self) -> None:
        if self._append_task is not None:
            self._append_task.cancel()
        self._threads.shutdown(wait=False)
        self._note_thread.shutdown(wait=False)

    async def _in_thread(self, work: Callable[..., None], *arguments: object) -> None:
        await self._context.loop.run_in_executor(self._threads, work, *arguments)

    # --- in a thread ---

    def _create(self) -> None:
        store = self._context.store
        if trouble := store.trouble(self._files):
            raise StoreError(trouble)
        ensure_folder(self._files, store.root / catalog.CATALOG)
        for path in catalog.copies_of(store.root, self._name):
            open_and_close(self._files, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW)
        self._files.fsync_dir(store.root / catalog.CATALOG)

    def _write(self, content: bytes) -> None:
        """Append to both copies. They are opened each time, which notices a deletion, and lets the disk unmount."""
        for path in catalog.copies_of(self._context.store.root, self._name):
            with opened(self._files, path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW) as fd:
                self._files.writev(fd, [content])

    def _sync(self, copies: int) -> None:
        for path in catalog.copies_of(self._context.store.root, self._name)[:copies]:
            with opened(self._files, path, os.O_WRONLY | os.O_NOFOLLOW) as fd:
                self._files.fdatasync(fd)

    def _delete(self, names: Iterable[str]) -> None:
        for name in names:
            for path in catalog.copies_of(self._context.store.root, name):
                remove_if_there(self._files, path)
