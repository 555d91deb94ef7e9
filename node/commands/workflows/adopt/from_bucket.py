"""Restores each machine's last version of the artifacts in a bucket, unless it was deleted or the cluster has it.

The command reads the bucket itself, with the user's credentials.
"""

from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import batched, chain, zip_longest
from pathlib import Path

from node.backup.bucket_copy import BucketCopy
from node.backup.streams.targets import BucketTarget
from node.base.ipc.errors import CommandError
from node.commands.workflows.adopt.newer import interrupted_uploads
from node.commands.workflows.adopt.streams import adopt_streams, downloaded, folders_in
from node.commands.workflows.adopt.submit import Attempt, Delivery, StreamedContent
from node.commands.workflows.errors import command_errors, usage_errors
from node.commands.workflows.progress import Position, ProgressLine
from node.objectstore.backup_keys import version_in
from node.objectstore.configured import location_of
from node.objectstore.opening import open_bucket
from node.objectstore.values import BucketError, Info, RequestControl
from node.reader.backups.layout import STREAMS
from protocol.errors import Code
from protocol.retention.stranded import replaces
from protocol.values import Record, State

THREADS = 16  # a listing has no metadata, so each object needs its own request
PAGE = 256  # objects per batch of metadata requests or small downloads
SMALL_BYTES = 256 << 10  # limits a batch of small objects to 64 MiB
TIMEOUT_SECONDS = 20.0  # object store timeout; short, because a user is waiting
LOGGED_SECONDS = 30.0  # between progress lines when stderr is not a terminal


def restore(delivery: Delivery, url: str, directory: Path) -> list[str]:
    """Import the bucket's missing artifacts. Return a message for each invalid object. Raises CommandError."""
    line = ProgressLine("adopt", logged_seconds=LOGGED_SECONDS)
    with usage_errors(ValueError):
        location = location_of(url, directory)
    control = RequestControl(patience_seconds=TIMEOUT_SECONDS)
    with (
        command_errors(BucketError),
        line,
        open_bucket(location, control) as bucket,
        ThreadPoolExecutor(THREADS) as threads,
    ):
        try:
            return _Restoration(BucketCopy(bucket), threads, line).run(delivery)
        finally:
            control.abort()


class _Restoration:
    def __init__(self, copy: BucketCopy, threads: ThreadPoolExecutor, line: ProgressLine) -> None:
        self._copy, self._threads, self._line = copy, threads, line
        self._versions: dict[str, dict[Record, Info]] = {}  # by name, those that no other version replaces
        self._tombstones: dict[str, list[Record]] = {}
        self._errors: list[str] = []
        self._foreign: list[str] = []  # keys in the current batch that other programs wrote

    def run(self, delivery: Delivery) -> list[str]:
        delivery.is_backup = True
        prefix = self._copy.keys.prefix
        listed = self._copy.bucket.objects(prefix)
        streams = set[str]()
        count = 0
        for page in batched(listed, PAGE, strict=False):
            streams.update(folders_in(info.key.removeprefix(prefix) for info in page))
            files = [info for info in page if not info.key.startswith(prefix + STREAMS)]
            for record, info in filter(None, self._threads.map(self._described, files)):
                self._note(record, info)
            count += len(files)
            delivery.foreign += len(self._foreign)
            self._foreign.clear()
            self._line.show(Position(count, unit="objects"))
        if not (self._versions or self._tombstones or streams):
            where = self._copy.bucket.location
            message = f"there is no spore backup at {where}; `spore transfer` downloads other objects"
            raise CommandError(message, code=Code.NOT_FOUND)
        snapshots, errors = adopt_streams(delivery, BucketTarget(self._copy.bucket), streams, self.show)
        wanted = {versions[0].name: versions for versions in self._wanted(snapshots) if versions}
        delivery.gone += len(self._tombstones.keys() - wanted.keys() - snapshots.keys())
        newest = ((versions[0], self._info(versions[0])) for versions in wanted.values())
        delivery.newer |= interrupted_uploads(self._copy.bucket, newest)
        for records in zip_longest(*wanted.values()):  # the agent judges a version after it has the newer ones
            self._submit(delivery, list(filter(None, records)))
        return self._errors + errors

    def _note(self, record: Record, info: Info) -> None:
        if record.state is not State.LIVE:
            self._tombstones.setdefault(record.name, []).append(record)
            return
        known = self._versions.get(record.name, {})
        if record in known and known[record].archived:  # it was uploaded again under another key
            known[record] = replace(info, metadata={})
        elif record not in known and not any(replaces(other, record) for other in known):
            kept = {other: known[other] for other in known if not replaces(record, other)}
            self._versions[record.name] = kept | {record: replace(info, metadata={})}

    def _wanted(self, snapshots: Mapping[str, list[Record]]) -> Iterator[list[Record]]:
        """Yield the versions to restore of each name, newest first. A conflict copy stands for its original."""
        copies: dict[str, list[Record]] = {}
        for record in chain(*self._versions.values(), *self._tombstones.values()):
            if record.conflict_of or (record.state is State.DELETED and "~" in record.name):
                copies.setdefault(record.name.partition("~")[0], []).append(record)
        for name, versions in sorted(self._versions.items()):
            others = [*self._tombstones.get(name, ()), *snapshots.get(name, ())]
            newest = max(record.order for record in (*versions, *others))
            own_copies = [copy for copy in copies.get(name.partition("~")[0], ()) if copy.name.startswith(f"{name}~")]
            wanted = []
            for version in sorted(versions, key=lambda record: record.order, reverse=True):
                related = others if version.order == newest else others + own_copies
                if not any(replaces(other, version) for other in related):
                    wanted.append(version)
            yield wanted

    def _info(self, record: Record) -> Info:
        return self._versions[record.name][record]

    def _submit(self, delivery: Delivery, records: list[Record]) -> None:
        for page in batched(records, PAGE, strict=False):
            missing = delivery.missing(page)
            small = [record for record in missing if record.size <= SMALL_BYTES]
            read = dict(zip(small, self._threads.map(self._read, small), strict=True))
            delivery.deliver(Attempt(r, iter([read.get(r) or self._object(r)])) for r in missing)
            self.show()

    def show(self) -> None:
        self._line.show(Position(self._copy.bucket.control.received_bytes))

    def _described(self, listed: Info) -> tuple[Record, Info] | None:
        info = self._copy.bucket.stat(listed.key)
        if info is None:
            return None
        if version_in(info) is None:
            if not (self._copy.keys.is_ours(info.key) or info.key.endswith("/")):
                self._foreign.append(info.key)
            return None
        record = self._copy.record_of(info)
        if record is None or record.size != info.size:
            self._errors.append(f"{self._copy.bucket.named(info.key)} does not match its metadata")
            return None
        return record, info

    def _object(self, record: Record) -> StreamedContent:
        return downloaded(partial(self._copy.bucket.read, self._info(record)), self.show)

    def _read(self, record: Record) -> bytes:
        """Download a small object, or return b"" so that the caller retries by streaming, which reports the error."""
        content = bytearray()
        with suppress(BucketError):
            self._copy.bucket.read(self._info(record), content.extend)
            return bytes(content)
        return b""
