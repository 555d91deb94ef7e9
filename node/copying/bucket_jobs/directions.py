"""The three kinds of transfer: directory to bucket, artifacts to bucket, and bucket to directory."""

import os
import re
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain, islice

from node.copying.bucket_jobs import upload_dir
from node.copying.bucket_jobs.download_dir import DownloadPath, DownloadState, problem_of
from node.copying.bucket_jobs.file_copy import Download, FileCopy, Upload
from node.copying.bucket_jobs.jobs import NODE_MARK, SHARED, TransferError, TransferJob
from node.copying.bucket_jobs.listing import Listing
from node.copying.bucket_jobs.partition import Entry
from node.copying.bucket_jobs.rpc_client import AgentRpc, ArtifactSource
from node.copying.mirror.endpoint.access import READ, WRITE, Access
from node.copying.mirror.endpoint.disk import sync_all
from node.copying.mirror.endpoint.drive_cache import flush_drive
from node.copying.mirror.endpoint.spellings import SAME_NAME
from node.objectstore.abandoned import abort_abandoned
from node.objectstore.backup_keys import version_in
from node.objectstore.bucket import Bucket
from node.objectstore.locations import NEWER, OWN_FOLDER
from node.objectstore.uploads import WHOLE_BYTES_MAX
from node.objectstore.values import BucketDeniedError, BucketError, Info
from protocol.errors import Code, code_of
from storage.portable.descriptors import open_descriptor

ASKED_MAX = 32  # up to this many files are checked one by one, because their prefix may list millions


class Direction(ABC):
    """A source and a destination. Raises TransferError and BucketError if nothing at all can be copied."""

    view = ""  # identifies the local data; nodes with the same value share the work
    may_replace = True
    staging = ""  # see `State.staging`
    assembles_beside = False  # another user would not find the parts in `staging`

    def __init__(self, order: TransferJob, bucket: Bucket) -> None:
        self.order, self.bucket = order, bucket
        self._match = re.compile(order.match).search
        self._has_large_file = False
        self._only = frozenset(order.only)
        self._only_below = tuple(name for name in order.only if name.endswith("/"))

    def entries(self) -> Iterator[Entry]:
        """Yield the selected source entries. An unreadable directory always matches, since it may contain anything."""
        for entry in self._all():
            named = not self._only or entry.name in self._only or entry.name.startswith(self._only_below)
            is_folder = entry.name.endswith("/") and entry.info is None
            named = named or (is_folder and any(name.startswith(entry.name) for name in self._only))
            if named and (is_folder or self._match(entry.name)):
                self._has_large_file |= entry.size > WHOLE_BYTES_MAX
                yield entry

    def paired(self) -> Iterator[Entry]:
        """Yield the selected source entries. An upload adds each entry's existing object from a bucket listing."""
        return self.entries()

    @abstractmethod
    def _all(self) -> Iterator[Entry]: ...

    @abstractmethod
    def open(self, entry: Entry) -> FileCopy | None:
        """Prepare to copy one file. Return None in a dry run if the destination's directory does not exist."""

    def settle(self) -> None:
        """End a pass. An upload of large files aborts the uploads that earlier transfers have abandoned."""
        if self._has_large_file and not self.order.dry:
            with suppress(BucketError):  # the files are stored
                abort_abandoned(self.bucket, self.bucket.location.folder)

    def close(self) -> None:  # noqa: B027 - only downloads have anything to do
        """Delete the directories that only the running transfer needed."""


class FromFolder(Direction):
    def __init__(self, order: TransferJob, bucket: Bucket, access: Access) -> None:
        super().__init__(order, bucket)
        self._access, self._path = access, access.resolve(order.path, READ)
        if not os.path.exists(self._path):
            raise TransferError(f"there is no {self._path}", Code.FILE_MISSING)
        self._single = not os.path.isdir(self._path)
        self.view = upload_dir.view_of(self._path)

    def _all(self) -> Iterator[Entry]:
        if not self._single:
            yield from upload_dir.walk(self._path, self._access)
        elif entry := upload_dir.entry_of(self._path, os.path.basename(self.order.path)):
            yield entry

    def paired(self) -> Iterator[Entry]:
        entries, folder = self.entries(), self.bucket.location.folder
        first = list(islice(entries, ASKED_MAX + 1))
        if len(first) <= ASKED_MAX:
            yield from first
            return
        listing = Listing(self.bucket.objects(folder))
        for entry in chain(first, entries):
            info, listed = listing.take(folder + entry.name)
            yield entry._replace(info=info, listed=listed)

    def open(self, entry: Entry) -> FileCopy:
        location = self.bucket.location
        exact = self._single and location.prefix != location.folder
        source = upload_dir.opened(self._path if self._single else f"{self._path}/{entry.name}", self._access)
        key = location.prefix if exact else location.key(entry.name)
        return Upload(self.bucket, key, source, entry, self.may_replace)


class FromArtifacts(Direction):
    view = f"{SHARED} artifacts"

    def __init__(self, order: TransferJob, bucket: Bucket, rpc: AgentRpc) -> None:
        super().__init__(order, bucket)
        self._rpc = rpc

    def _all(self) -> Iterator[Entry]:
        from protocol.fleet import WATCH_KIND
        from protocol.names import is_composite, kind_in

        found, archives = False, set[str]()
        for name, size, digest, record, holders in self._rpc.artifacts(self.order.source):
            found = True
            problem = f"a file and a directory both map to {name}; the second is skipped" * (name in archives)
            if is_composite(record) and kind_in(record) == WATCH_KIND:
                problem = (
                    f"{name} is stored in parts; `spore get` it and transfer the result, or back it up to a bucket"
                )
            archives.update([name] * name.endswith(".tar"))
            yield Entry(name, size, problem=problem, digest=digest, record=record, holders=tuple(holders))
        if not found:
            raise TransferError(f"no artifact matches {self.order.source}; `spore ls` lists them", Code.NOT_FOUND)

    def open(self, entry: Entry) -> FileCopy:
        source = ArtifactSource(self._rpc.directory, entry.record, entry.digest, entry.size)
        return Upload(self.bucket, self.bucket.location.key(entry.name), source, entry, may_replace=True)


class ToFolder(Direction):
    def __init__(self, order: TransferJob, bucket: Bucket, access: Access) -> None:
        super().__init__(order, bucket)
        self._access, self._root = access, access.resolve(order.path, WRITE)
        self._single, self._name = self._one_object(), ""
        if self._single is not None:
            self._name = self._single.key.rpartition("/")[2]
            if not (order.path.endswith("/") or os.path.isdir(self._root)):
                self._root, self._name = os.path.split(self._root)
        self._state: DownloadState | None = None
        try:
            if not order.dry:
                os.makedirs(self._root, exist_ok=True)
                destination = self._root if problem_of(self._name) else os.path.join(self._root, self._name)
                self._state = DownloadState(destination, self._root, access)
                self.staging = os.path.relpath(self._state.staging, self._root)
        except OSError as error:
            raise TransferError(f"{self._root} cannot be created: {error.strerror}", code_of(error)) from None
        self.view = upload_dir.view_of(self._root)

    def entries(self) -> Iterator[Entry]:
        for entry in super().entries():
            if self._state and self._state.spellings.collides(entry.name):
                yield entry._replace(problem=f"{entry.name} is not downloaded: {SAME_NAME}")
            else:
                yield entry

    def _one_object(self) -> Info | None:
        """Return the object that the URL names, or None for a prefix. An empty object may be a directory marker."""
        location, denied = self.bucket.location, None
        try:
            one = self.bucket.stat(location.prefix) if location.prefix != location.folder else None
        except BucketDeniedError as error:  # the credentials may cover only the keys under the prefix
            one, denied = None, error
        if one is not None and one.size:
            return one
        if next(self.bucket.objects(location.folder), None) is not None:
            return None
        if one is None:
            hint = "; buckets have no wildcards: name the prefix, and filter with --match" * ("*" in location.prefix)
            raise denied or TransferError(f"there is nothing at {location}{hint}", Code.NOT_FOUND)
        return one

    def _all(self) -> Iterator[Entry]:
        from node.copying.bucket_jobs.markers import without_markers
        from node.copying.bucket_jobs.omissions import omissions

        if self._single is not None:
            yield Entry(self._name, self._single.size, self._single, problem=self._problem(self._single, self._name))
            if version_in(self._single):  # a backup wrote it
                found = omissions(self.bucket, self._single.key)
                yield from (Entry(self._name, 0, each.evidence, problem=each.why) for each in found)
            return
        folder = self.bucket.location.folder
        nested = []
        for info in without_markers(self.bucket.objects(folder)):
            name = info.key.removeprefix(folder) or "/"
            if f"/{OWN_FOLDER}/" not in f"/{name}":
                yield Entry(name, info.size, info, problem=self._problem(info, name))
            elif f"/{OWN_FOLDER}/{NEWER}/" in name:
                nested.append(info)
        for each in omissions(self.bucket, folder, nested):
            yield Entry(each.key.removeprefix(folder), 0, each.evidence, problem=each.why)

    def _problem(self, info: Info, name: str) -> str:
        problem = problem_of(name)
        return problem and f"{self.bucket.named(info.key)} is not downloaded: {problem}"

    def open(self, entry: Entry) -> FileCopy | None:
        assert entry.info is not None
        try:
            target = DownloadPath(self._root, entry.name, self._access, self._state)
        except FileNotFoundError:
            if self.order.dry:
                return None
            raise
        return Download(self.bucket, entry.info, target, self.order.overwrite, self.assembles_beside)

    def settle(self) -> None:
        """Make the copied files durable."""
        if not self.order.dry:
            with open_descriptor(self._root, os.O_RDONLY) as descriptor:
                sync_all(descriptor)  # syncs the names; each file's content was synced before it was linked
                flush_drive(descriptor)

    def close(self) -> None:
        if self._state:
            self._state.close()


def direction_of(order: TransferJob, node: str, bucket: Bucket, access: Access, rpc: AgentRpc | None) -> Direction:
    own = order.of_node(node)
    if order.artifacts:
        assert rpc is not None
        direction: Direction = FromArtifacts(own, bucket, rpc)
    else:
        direction = (ToFolder if order.down else FromFolder)(own, bucket, access)
    if NODE_MARK in order.source + order.destination:
        direction.view = f"of {node}"
    elif order.shared:
        direction.view = SHARED
    return direction
