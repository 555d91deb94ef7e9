"""Keeps a directory and a bucket alike in both directions, in place of the FUSE mount of a SkyPilot task.

A file that a job wrote is uploaded once it is closed. An object is downloaded if its file is missing or unmodified.
If both have changed, the later version gets the name, and `.spore/versions/` keeps the other.

No object is deleted, and the user is warned about that. A scan cannot distinguish a rotation from a cleared disk, and
a job deletes its old checkpoint before the new one has reached the bucket.

A backup's `folder` cannot serve as a mount: it stores a checkpoint directory as a tar, and would replicate and upload
again whatever was downloaded into it.
"""

import os
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import groupby
from typing import Protocol

from node.base.render.text import in_bytes
from node.copying.bucket_jobs.directions import ToFolder
from node.copying.bucket_jobs.download_dir import problem_of, stamp_ns
from node.copying.bucket_jobs.jobs import State, TransferError, TransferJob
from node.copying.bucket_jobs.local import run
from node.copying.bucket_jobs.markers import without_markers
from node.copying.bucket_jobs.partition import Entry
from node.copying.bucket_jobs.unfinished_files import UnfinishedFiles, unfinished_elsewhere
from node.copying.bucket_jobs.upload_dir import FileSource
from node.copying.mirror.endpoint.access import Access, has_reserved_name, is_within
from node.copying.mirror.endpoint.channel import Head, reason
from node.copying.mirror.endpoint.folder import ABSENT, ancestors, open_folder
from node.copying.mirror.endpoint.mount_point import MountedFile
from node.copying.mirror.endpoint.sender import CHANGED, NEW, Outcome
from node.copying.mirror.endpoint.source_file import BEING_WRITTEN, BUSY, SourceFile
from node.objectstore.bucket import Bucket
from node.objectstore.comparison import is_same
from node.objectstore.copies import preserve
from node.objectstore.locations import OWN_FOLDER
from node.objectstore.uploads import WHOLE_BYTES_MAX, upload
from node.objectstore.values import (
    ANYTHING,
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    Info,
    InMemory,
    Source,
)
from protocol.names import short_hash
from storage.portable.batching import batches

SCAN_SECONDS, SCAN_SHARE = 2.0, 20  # between scans: at least this long, and this multiple of a scan's CPU time
BATCH_BYTES_MAX = 1 << 30  # bounds the temporary files of a mount over SSH
BATCH_FILES_MAX = 2_000  # bounds the work that is repeated after an interruption
THREADS = 8
REPLACED = "another writer has replaced its object; `spore mirror --task` downloads that version"
A_LINK = "it is a symlink, which a bucket cannot store"
WAITING = "it waits for an earlier file in or below its directory, whose upload failed"
NOT_DELETED = (
    "deleted files stay in the bucket, so rotated checkpoints return on the next machine and can fill its disk; "
    "delete their objects too, or use `spore run`, which follows a rotation"
)

Files = Mapping[str, MountedFile]


class MountDirectory(Protocol):
    """A `MountPoint` on this machine or behind SSH. The copying methods add their failures to `left`."""

    def scan(self, everything: bool) -> Head: ...

    def record(self, files: Files, downloaded: bool) -> Head: ...

    def upload(self, bucket: Bucket, files: Files, left: dict[str, str]) -> Files: ...

    def download(self, bucket: Bucket, objects: Mapping[str, Info], left: dict[str, str]) -> None: ...


class MountPass:
    """Compares a directory with its bucket once, and collects the results in `outcome`. Raises TRANSFER_ERRORS."""

    def __init__(self, directory: MountDirectory, bucket: Bucket, everything: bool) -> None:
        self._directory = directory
        self._bucket = bucket
        self._scan = directory.scan(everything)
        self._files = {name: MountedFile(*fields) for name, fields in self._scan["files"].items()}
        self._was_used = any(file.etag for file in self._files.values())
        self._warnings = dict.fromkeys(self._scan["links"], A_LINK)
        self.has_deleted: bool = self._scan["has_deleted"]  # some file is gone, and its object may remain
        self.outcome = Outcome({}, {}, self._scan["left"])

    def result(self) -> Head:
        general = {".": NOT_DELETED} if self.has_deleted else {}
        return {"outcome": self.outcome, "warnings": general | self._warnings, "count": self._scan["count"]}

    def push(self, unfinished: UnfinishedFiles) -> None:
        pending = {name: file.etag for name, file in self._files.items() if file.written}
        unfinished.store(self._bucket, self._scan["writer"], pending)
        left = self.outcome.left
        touched = {name: file for name, file in self._files.items() if file.touched}
        self._upload({name: file for name, file in touched.items() if name not in left})
        self._upload_as_scanned({name: file for name, file in touched.items() if self._files[name].touched})
        pending = {name: etag for name, etag in pending.items() if self._files[name].touched}
        unfinished.store(self._bucket, self._scan["writer"], pending)

    def confirm(self) -> None:
        """After `push`, check that the bucket has each file now, and upload those that it has lost."""
        expected = {name: file for name, file in self._files.items() if file.etag and not file.touched}
        for name, info in objects_in(self._bucket):
            file = expected.pop(name, None)
            if file and file.etag != info.etag:
                self.outcome.left[name] = REPLACED
        self._upload(expected)

    def pull(self, but: Sequence[str]) -> dict[str, str]:
        """After `push`, download the new objects, and return the failures.

        A file that a job has deleted returns only to an emptied directory.
        """
        left: dict[str, str] = {}
        deleted = self._scan["deleted"] if self._was_used else {}
        objects = {}
        etags = {}
        needed_bytes = 0
        for name, info in objects_in(self._bucket):
            etags[name] = info.etag
            file = self._files.get(name)
            known = file.etag if file else deleted.get(name)
            if known == info.etag or (file and file.touched) or any(is_within(name, path) for path in but):
                continue
            if problem := problem_of(name):
                left[name] = problem
                continue
            objects[name] = info
            needed_bytes += info.size - (file.size if file else 0)
            if needed_bytes > self._scan["room"]:
                return {"": too_large(self._bucket, self._scan["room"])}
        self.has_deleted = not etags.keys().isdisjoint(deleted)
        self._warnings = unfinished_elsewhere(self._bucket, self._scan["writer"], etags) | self._warnings
        wanted = {name: MountedFile(info.size, stamp_ns(info), etag=info.etag) for name, info in objects.items()}
        for batch in _batches(wanted):
            for name in self._directory.record(batch, True)["names"]:  # from an interrupted pass, or from a mirror
                del batch[name]
            self._directory.download(self._bucket, {name: objects[name] for name in batch}, left)
            for name in self._directory.record(batch, True)["names"]:
                self._scan["count"] += name not in self._files
                self.outcome.changes[name] = CHANGED if name in self._files else NEW, batch[name].size
        return left

    def _upload(self, files: Files) -> None:
        left: dict[str, str] = {}
        for batch in _batches(files):
            stored = self._directory.upload(self._bucket, batch, left)
            self._directory.record(stored, False)
            for name, file in stored.items():
                self._files[name] = file._replace(touched=False)
                if file.etag != batch[name].etag:
                    self.outcome.changes[name] = CHANGED if batch[name].etag else NEW, file.size
        self.outcome.left.update(left)

    def _upload_as_scanned(self, unstored: Files) -> None:
        """Upload the scanned content of the markers that have changed since. They stay in `left` as being written.

        That content can name only earlier files, so it is valid unless one of those has failed or vanished.
        """
        left = self.outcome.left
        lacking = [name for name in unstored if left.get(name) not in (BEING_WRITTEN, BUSY)]
        for name, content in self._scan["markers"].items():
            if name not in unstored or left.get(name) != BEING_WRITTEN:
                continue
            file = unstored[name]
            earlier = (other for other in lacking if _rank(unstored[other]) <= _rank(file))
            if any(os.path.dirname(name) in ("", *ancestors(other)) for other in earlier):
                continue
            try:
                etag = _store(self._bucket, name, InMemory(bytes.fromhex(content)), secrets.token_hex(16), file)
            except BucketUnavailableError, BucketUnusableError:
                raise
            except (BucketError, TransferError) as error:
                left[name] = reason(error)
                lacking.append(name)
            else:
                self._files[name] = file._replace(etag=etag)
                self._directory.record({name: self._files[name]}, False)


def too_large(bucket: Bucket, room_bytes: int) -> str:
    return (
        f"{bucket.location} is not downloaded, because it needs more than the {in_bytes(room_bytes)} that the disk "
        "has room for; free space, delete old objects, or name a subdirectory of the bucket as the `source`"
    )


def _rank(file: MountedFile) -> tuple[int, int]:
    """Return a file's position among the uploads. A marker often has the same time as its data, and is smaller."""
    return file.closed_ns, -file.size if file.closed_ns else 0


def _batches(files: Files) -> Iterator[dict[str, MountedFile]]:
    """Split the files into batches, oldest first. A small file counts as so large that `BATCH_FILES_MAX` fill one."""
    names = sorted(files, key=lambda name: (_rank(files[name]), files[name].mtime_ns))
    size_min = BATCH_BYTES_MAX // BATCH_FILES_MAX
    for batch in batches(names, lambda name: max(files[name].size, size_min), BATCH_BYTES_MAX):
        yield {name: files[name] for name in batch}


def objects_in(bucket: Bucket) -> Iterator[tuple[str, Info]]:
    """Yield the user's objects with their relative names."""
    folder = bucket.location.folder
    for info in without_markers(bucket.objects(folder)):
        name = info.key.removeprefix(folder)
        if not has_reserved_name(name):
            yield name, info


def upload_files(bucket: Bucket, path_of: Callable[[str], str], files: Files, left: dict[str, str]) -> Files:
    """Upload closed files, and return them with their new ETags. No symlink in a path is followed.

    Only files of equal rank are uploaded together, so that a marker does not overtake its data. `left` has the failures
    of the earlier batches.
    """
    stored = {}
    incomplete: set[str] = set()  # directories that lack a closed file

    def skip(name: str, why: str) -> None:
        left[name] = why
        if why not in (BEING_WRITTEN, BUSY):
            incomplete.update(("", *ancestors(name)))

    def attempt(name: str) -> None:
        file = files[name]
        above, base = os.path.split(path_of(name))
        try:
            with open_folder(None, above) as folder, SourceFile(folder, base, growing=False) as opened:
                if file.may_be_marker and opened.entry.mtime_ns > file.mtime_ns:
                    left[name] = BEING_WRITTEN  # it may now name a save that the scan did not see
                elif file.may_be_marker and os.path.dirname(name) in incomplete:
                    left[name] = WAITING
                else:
                    source = FileSource(opened.descriptor, name)
                    # Without a mark, its stat proves nothing.
                    version = source.version if opened.entry.mark else secrets.token_hex(16)
                    stored[name] = file._replace(etag=_store(bucket, name, source, version, file))
        except BucketUnavailableError, BucketUnusableError:
            raise
        except (BucketError, TransferError, OSError) as error:
            if getattr(error, "errno", None) not in ABSENT:
                skip(name, reason(error))

    for name, why in left.items():
        skip(name, why)
    with ThreadPoolExecutor(THREADS, "mount") as threads:
        for (_, is_large), names in groupby(files, lambda n: (_rank(files[n]), files[n].size > WHOLE_BYTES_MAX)):
            apply = map if is_large else threads.map
            list(apply(attempt, names))
    return stored


def _store(bucket: Bucket, name: str, source: Source, version: str, file: MountedFile) -> str:
    """Upload a file unless the bucket has it. Return the ETag of the object that the file is equal to."""
    key = bucket.location.key(name)
    there = bucket.stat(key)
    if there and is_same(bucket, there, source, version):
        return there.etag
    if there and there.etag != file.etag:
        if not file.written:  # a `chown` must not bring back an old version
            return file.etag
        if there.modified * 10**9 > file.mtime_ns:  # nor must a machine that returns after the job has moved on
            return upload(bucket, _version_key(bucket, name, version), source, version, ANYTHING).etag
        if not preserve(bucket, there, _version_key(bucket, name, there.etag)):
            raise TransferError(f"another writer's {bucket.named(key)} cannot be kept; rename the file")
    return upload(bucket, key, source, version, there).etag


def _version_key(bucket: Bucket, name: str, version: str) -> str:
    mark = short_hash(version)
    return bucket.location.key(f"{OWN_FOLDER}/versions/{name}/found-{mark}")


def download_objects(bucket: Bucket, root: str, objects: Mapping[str, Info], access: Access) -> dict[str, str]:
    """Download objects as `spore transfer` does, without listing them again. Return the failures."""

    class Listed(ToFolder):
        def _one_object(self) -> None:
            return None

        def _all(self) -> Iterator[Entry]:
            return (Entry(name, info.size, info) for name, info in objects.items())

    state = State()
    if error := run(Listed(TransferJob(str(bucket.location), root), bucket, access), "", state):
        raise error
    return {failure.name: failure.error for failure in state.failures}
