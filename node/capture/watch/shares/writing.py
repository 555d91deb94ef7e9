"""Stores the files of one share as parts, and commits its index. It blocks, so it runs in a thread."""

import asyncio
import os
import tarfile
import time
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from blake3 import blake3

from node.base.files.paths import name_of, parent_of, with_all_parents, with_parents
from node.capture.watch.access import Access
from node.capture.watch.content import BLOCK_BYTES, blocks
from node.capture.watch.parts import MODE, Parts
from node.context.context import AgentContext
from node.saves.names import is_log_in_checkpoint
from node.saves.private_directory import volume_of_hook, volume_of_run
from node.saves.proofs import NAMES_A_RANK
from node.streams.writer import StreamError, ask_put, release, wal_space
from protocol.errors import Code, Reason, SporeError
from protocol.retention.space.headroom import needed_bytes
from protocol.shares.records import Job, Share
from protocol.steps import step_of
from protocol.streams.sharing import SMALL_BYTES, ShareWriter
from protocol.values import Record
from storage.archive.tree import TIME_NS_MAX, Tree
from storage.blobstore.ingest import Accepted
from storage.blobstore.outside import OutsideFile
from storage.blobstore.safe_paths import signature_of
from storage.blobstore.volume_links import WatchedVolume
from storage.errors import FileChangingError
from storage.portable.headers import Entry as Member
from storage.portable.tar_format import ENTRIES_MAX, problem_of
from storage.snapshots.entries import Entry, Extent, path_problem
from storage.snapshots.listing import Listing, joined
from storage.snapshots.stamps import stamp_of

UNPACKED_MAX = 256  # files that are parts of their own, so that equal ones are stored once; each is a row on every node
FIRST_HOST_SECONDS = 3.0  # how long a file that all hosts may have waits for the first host's record of it
POLL_SECONDS = 0.02


_open_uploads: dict[tuple[int, str, str, int], object] = {}  # the open uploads of this process


class UnsharableError(SporeError):
    code = Code.UNSUPPORTED_FILE


class ShareUpload:
    """Writes one share. `listing` is that of the share which this one replaces. Raises SporeError and OSError."""

    def __init__(
        self, context: AgentContext, name: str, job: Job, save: str, listing: Listing | None, cause: str
    ) -> None:
        self._context = context
        self._began = time.monotonic()
        self.writer = on_loop(context, lambda: ShareWriter(context.core.streams, name, job, save, cause))
        self.listing = listing or Listing()
        self._parts = Parts(context.blobstore, self.listing, self._add, job.hosts)
        self._current_file = ""  # the path that is being stored, or "" for the last pack and the listing
        self._adding: list[Future[None]] = []

    @staticmethod
    @contextmanager
    def opened(
        context: AgentContext, name: str, job: Job, save: str, listing: Listing | None = None, cause: str = ""
    ) -> Iterator[ShareUpload]:
        """Yield an upload. No other may begin until its records are committed, or both would use the same numbers."""
        key = (id(context), name, job.epoch(save), job.host)
        token = object()
        if _open_uploads.setdefault(key, token) is not token:
            raise StreamError(Reason(Code.CONFLICT, f"this host's share of {name} is being stored already"))
        try:
            upload = ShareUpload(context, name, job, save, listing, cause)
            try:
                yield upload
            finally:
                upload._parts.drop_pack()
                wait(upload._adding)  # even a failed upload may still be recording parts
        finally:
            del _open_uploads[key]

    def add_directory(self, access: Access, folder: str, tree: Tree, stop: Callable[[], bool] = bool) -> None:
        """Store the entries of `tree`, which lists a directory below the opened root. Unchanged files are not read.

        The largest files are never packed, so that a file which several hosts have is stored once.
        """
        members = tree.listing.entries
        self._remove_all_but(members)
        self.listing.index.mode = tree.listing.mode
        largest_first = sorted(members, key=lambda member: -member.size)
        unpacked = {member.path for member in largest_first[:UNPACKED_MAX]}
        top = Path(access.root)
        routing = self._context.fleet.routing_for(self._context.node)
        keep_free_bytes = needed_bytes(tree.size_bytes) + routing.own_min_free_bytes
        if folder:
            volume = volume_of_run(top, keep_free_bytes)
        else:  # `.spore-held` must not be in the checkpoint
            volume = volume_of_hook(top.parent, self._context.directory, keep_free_bytes)
        for member, mtime_ns in zip(members, tree.mtimes_ns, strict=True):
            if stop():
                raise FileChangingError("the watch has ended")
            if member.type != "file":
                self._list_member(member, mtime_ns)
                continue
            path = tree.file_path(top / folder, member.path)
            with _folder_of(access, path) as folder_fd, access.file(folder_fd, str(path)) as (fd, _):
                self._add_file(fd, path, member, member.path not in unpacked, volume)
        self._context.ingestor.sources.sync(top, [joined(folder, member.path) for member in members])

    def _remove_all_but(self, members: Iterable[Member]) -> None:
        """Remove the entries of the replaced share that are neither one of these members nor a directory above one.

        The listing is reused when a share grows, and must not keep files that are no longer in it.
        """
        wanted = with_all_parents(member.path for member in members)
        unwanted = [entry.path for entry in self.listing.below() if entry.path not in wanted]
        for path in unwanted:
            self.listing.remove(path)

    def _add_file(self, fd: int, path: Path, member: Member, may_pack: bool, volume: WatchedVolume) -> None:
        """Store and list an open file, unless it is listed with this size and mtime. Small files and logs are copied.

        Raises FileChangingError if a file other than a log changed during the read.
        """
        status = os.fstat(fd)
        size = status.st_size
        old = self.listing.get(member.path)
        if old is not None and (old.size, old.mtime_ns) == (size, status.st_mtime_ns):
            return
        self._current_file = member.path  # `_add` decides by this name whether other hosts may have the same file
        is_log = is_log_in_checkpoint(member.path)
        is_packed = may_pack and size <= self._parts.packed_bytes_max
        is_linkable = abs(status.st_mtime_ns) <= TIME_NS_MAX  # the manifest records the exact mtime of a link
        if size <= SMALL_BYTES or is_packed or is_log or not is_linkable:
            text, extents = self._store(member._replace(size=size), blocks(fd, 0, size), may_pack)
        else:
            # A hard link does not protect a file from a trainer that saves into the same directory again.
            routing = self._context.fleet.routing_for(self._context.node)
            is_directory_reused = step_of(name_of(self.writer.name)) is None
            may_hide_quota = self._context.file_layer.may_hide_quota(path, status.st_dev)
            is_crowded = may_hide_quota and status.st_dev == self._context.store.device
            copy_max_bytes = size if is_directory_reused else routing.copy_max_bytes * (not is_crowded)
            number, text = self._parts.file(OutsideFile(fd, path, signature_of(status), copy_max_bytes, volume))
            extents = ((number, 0, size),)
        after = os.fstat(fd)
        if (after.st_size, after.st_mtime_ns) != (size, status.st_mtime_ns) and not is_log:
            raise FileChangingError(f"{member.path} changed while it was read")
        self._list_member(member, status.st_mtime_ns, text, extents, stamp_of(after))

    def add_archive(self, stream: IO[bytes]) -> None:
        """Store the members of a tar archive. The first UNPACKED_MAX are never packed, as later sizes are unknown."""
        try:
            with tarfile.open(fileobj=stream, mode="r|", bufsize=BLOCK_BYTES) as archive:
                headers = (header for header in archive if header.name != ".")
                for count, header in enumerate(headers):
                    member = _member_of(header, count)
                    mtime_ns = time.time_ns()
                    content = archive.extractfile(header) if header.isfile() else None
                    if content is None:
                        self._list_member(member, mtime_ns)
                        continue
                    self._current_file = member.path
                    pieces = iter(partial(content.read, BLOCK_BYTES), b"")
                    text, extents = self._store(member, pieces, may_pack=count >= UNPACKED_MAX)
                    self._list_member(member, mtime_ns, text, extents)
        except tarfile.TarError as error:
            raise UnsharableError(f"the share is not a complete tar archive ({error})") from error

    def _store(self, member: Member, pieces: Iterator[bytes], may_pack: bool) -> tuple[str, tuple[Extent, ...]]:
        """Copy a file's content into the open pack or into a part of its own. Return its hash and its extents.

        Each part costs a record on every node, so packs keep a save of many small files cheap.
        """
        hasher = blake3()
        extents: tuple[Extent, ...] = ()
        if member.size:
            extents = (self._parts.copy(member.path, member.mode, member.size, pieces, hasher, may_pack),)
        if self._parts.is_full:
            self._parts.flush()
        return hasher.hexdigest(), extents

    def _list_member(
        self, member: Member, mtime_ns: int, text: str = "", extents: tuple[Extent, ...] = (), stamp: int = 0
    ) -> None:
        """List a member, with any missing parent directories. Raises UnsharableError if it could not be restored.

        The share is refused now, while its files still exist, instead of failing in a later restore.
        """
        if problem := path_problem(member.path) or problem_of(member):
            raise UnsharableError(f"{member.path[:80]!r} {problem}; remove it from the checkpoint")
        for above in with_parents(member.path)[:-1]:
            if above not in self.listing.folders:
                self.listing.put(Entry(above, 0, "d", 0o755, mtime_ns))
        if member.type == "file":
            self.listing.put(Entry(member.path, stamp, "f", member.mode, mtime_ns, text, extents))
        else:
            self.listing.put(Entry(member.path, 0, "l" if member.target else "d", member.mode, mtime_ns, member.target))

    def commit(self, share: Share) -> Record:
        """Store the last pack and the listing, commit the share locally once its parts are, and return its index.

        The index comes last, so that a share which is recorded never refers to a part that is not.
        """
        self._current_file = ""  # the remaining parts are this host's own, so they do not wait for the first host
        self._parts.flush()
        index = self.listing.seal(self._parts.page)
        self._parts.confirm()  # waits until all parts are recorded
        index.mtime_ns = time.time_ns()  # the first host's index identifies the save, so no two may be equal
        content = self._context.blobstore.accept_bytes(index.encode(), MODE)
        share = replace(share, files=self.listing.files, size=self.listing.size)
        return self._submit(self._commit(content, share)).result()

    # --- on the event loop ---

    def _submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Start a coroutine on the event loop, from the upload's thread."""
        return asyncio.run_coroutine_threadsafe(work, self._context.loop)

    def _add(self, content: Accepted, _disposable: bool) -> Future[None]:
        """Start to record a part. A file without a rank in its name may be on all hosts, so it waits for the first one.

        The wait grows with the upload's duration, because the hosts of a large save are further apart.
        """
        may_be_on_all_hosts = bool(self._current_file) and not NAMES_A_RANK.search(name_of(self._current_file))
        wait_until = 0.0
        if may_be_on_all_hosts:
            now = time.monotonic()
            wait_until = now + FIRST_HOST_SECONDS + (now - self._began) / 4
        adding = self._submit(self._add_part(content, wait_until))
        self._adding.append(adding)
        return adding

    async def _add_part(self, content: Accepted, until: float) -> None:
        """Record a part, unless the save already has its content. The first host may record it until the time `until`.

        Waiting for that avoids sending the same file from every host.
        """
        writer = self.writer
        began = time.monotonic()
        try:
            while time.monotonic() < until and writer.awaits_first_host(content.digest, content.size):  # noqa: ASYNC110
                await asyncio.sleep(max(POLL_SECONDS, (time.monotonic() - began) / 8))
            await wal_space(self._context)  # a full WAL delays the record instead of failing it
            if not writer.has(content.digest):
                await ask_put(self._context, writer.add(content.digest, content.blake3, content.size, content.source))
        finally:
            release(self._context, content)  # unpins the spooled content, and deletes it if no record needs it

    async def _commit(self, content: Accepted, share: Share) -> Record:
        """Record the share's index, which names the parts that it needs, and return that record.

        Other nodes read from that list whether they have the whole share. A full WAL delays the record instead of
        failing it. The index's spooled content is pinned until the record is accepted or refused; `release` unpins it,
        and deletes it if no record needs it.
        """
        needs = [part.digest for part in self.listing.index.parts.values()]
        try:
            await wal_space(self._context)
            step_ms = self._context.clock.step_ns() // 1_000_000
            event = self.writer.index(
                content.digest, content.blake3, content.size, content.source, needs, share, step_ms
            )
            return await ask_put(self._context, event)
        finally:
            release(self._context, content)


def on_loop[T](context: AgentContext, function: Callable[[], T]) -> T:
    """Call a function on the event loop from a thread, and return its result."""

    async def call() -> T:
        return function()

    return asyncio.run_coroutine_threadsafe(call(), context.loop).result()


def _folder_of(access: Access, path: Path) -> AbstractContextManager[int | None]:
    """Open a file's directory with the user's rights. The descriptor is None for a file outside the root.

    Only root and the agent's user may have a link followed there: it could reveal a file that only the agent may read.
    """
    if path.is_relative_to(access.root):
        return access.folder(parent_of(str(path.relative_to(access.root))))
    if access.user:
        raise UnsharableError(f"a symlink leads to {path}, which is outside the directory; copy the file instead")
    return nullcontext()


def _member_of(info: tarfile.TarInfo, count: int) -> Member:
    """Convert the tar header that follows `count` others. Raises UnsharableError for too many, or a special file."""
    if count >= ENTRIES_MAX or not (info.isfile() or info.isdir() or info.issym()):
        raise UnsharableError(f"a share has at most {ENTRIES_MAX} files, directories and symlinks, and nothing else")
    if info.isfile():
        return Member(info.name, info.mode & 0o777, info.size)
    return Member(info.name, info.mode & 0o777, 0, "link" if info.issym() else "folder", info.linkname)
