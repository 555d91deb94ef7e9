"""Restores the newest version of each artifact in a backup bucket, unless it was deleted or the cluster has it.

The command reads the bucket itself, with the user's credentials.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.adopt.newer import interrupted_uploads
from node.commands.workflows.adopt.streams import adopt_streams, folders_in
from node.commands.workflows.adopt.submit import Attempt, Delivery, StreamedContent, UnreadableSourceError
from node.commands.workflows.progress import Position, ProgressLine
from node.external.backup.bucket_copy import BucketCopy
from node.external.backup.objects import version_in
from node.external.backup.streams.targets import BucketTarget
from node.external.objectstore.configured import location_of
from node.external.objectstore.opening import open_bucket
from node.external.objectstore.values import (
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    Info,
    RequestControl,
)
from node.reader.backups.layout import STREAMS
from protocol.errors import Code
from protocol.values import Record, State

THREADS = 16  # a listing has no metadata, so each object needs its own request
PAGE = 256  # objects per batch of metadata requests or small downloads
SMALL_BYTES = 256 << 10  # limits a batch of small objects to 64 MiB
TIMEOUT_SECONDS = 20.0  # object store timeout; short, because a user is waiting
LOGGED_SECONDS = 30.0  # between progress lines when stderr is not a terminal


def restore(delivery: Delivery, url: str, directory: Path) -> list[str]:
    """Import the bucket's missing artifacts. Return a message for each invalid object. Raises CommandError."""
    line = ProgressLine("adopt", logged_seconds=LOGGED_SECONDS)
    try:
        location, control = location_of(url, directory), RequestControl(patience_seconds=TIMEOUT_SECONDS)
    except ValueError as error:
        raise CommandError(str(error), EXIT_USAGE) from None
    try:
        with open_bucket(location, control) as bucket, ThreadPoolExecutor(THREADS) as threads:
            try:
                return _Restoration(BucketCopy(bucket), threads, line).run(delivery)
            finally:
                control.abort()
    except BucketError as error:
        raise CommandError(str(error), code=error.code) from None
    finally:
        line.clear()


class _Restoration:
    def __init__(self, copy: BucketCopy, threads: ThreadPoolExecutor, line: ProgressLine) -> None:
        self._copy, self._threads, self._line = copy, threads, line
        self._newest: dict[str, tuple[Record, Info]] = {}
        self._errors: list[str] = []
        self._foreign: list[str] = []  # keys in the current batch that other programs wrote

    def run(self, delivery: Delivery) -> list[str]:
        delivery.is_backup = True
        listed, count = self._copy.bucket.objects(self._copy.keys.prefix), 0
        prefix, streams = self._copy.keys.prefix, set[str]()
        while page := list(islice(listed, PAGE)):
            streams.update(folders_in(info.key.removeprefix(prefix) for info in page))
            page = [info for info in page if not info.key.startswith(prefix + STREAMS)]
            for record, info in filter(None, self._threads.map(self._described, page)):
                if record.name not in self._newest or self._newest[record.name][0].order < record.order:
                    self._newest[record.name] = record, replace(info, metadata={})
            count += len(page)
            delivery.foreign += len(self._foreign)
            self._foreign.clear()
            self._line.show(Position(count, unit="objects"))
        if not (self._newest or streams):
            where = self._copy.bucket.location
            message = f"there is no spore backup at {where}; `spore transfer` downloads other objects"
            raise CommandError(message, code=Code.NOT_FOUND)
        snapshots, errors = adopt_streams(delivery, BucketTarget(self._copy.bucket), streams, self.show)
        self._newest = {name: pair for name, pair in self._newest.items() if pair[0].hlc > snapshots.get(name, -1)}
        records = [record for _, (record, _) in sorted(self._newest.items()) if record.state is State.LIVE]
        delivery.gone += len(self._newest) - len(records)
        delivery.newer |= interrupted_uploads(self._copy.bucket, self._newest.values())
        for first in range(0, len(records), PAGE):
            missing = delivery.missing(records[first : first + PAGE])
            small = [record for record in missing if record.size <= SMALL_BYTES]
            read = dict(zip(small, self._threads.map(self._read, small), strict=True))
            delivery.deliver(Attempt(r, iter([read.get(r) or self._object(r)])) for r in missing)
            self.show()
        return self._errors + errors

    def show(self) -> None:
        self._line.show(Position(self._copy.bucket.control.received_bytes))

    def _described(self, listed: Info) -> tuple[Record, Info] | None:
        info = self._copy.bucket.stat(listed.key)
        if info is None:
            return None
        if version_in(info.metadata) is None:
            if not (self._copy.keys.is_ours(info.key) or info.key.endswith("/")):
                self._foreign.append(info.key)
            return None
        record = self._copy.record_of(info)
        if record is None or record.size != info.size:
            self._errors.append(f"{self._copy.bucket.named(info.key)} does not match its metadata")
            return None
        return record, info

    def _object(self, record: Record) -> StreamedContent:
        def stream(write: Callable[[memoryview], object]) -> None:
            def counted(piece: memoryview) -> None:
                write(piece)
                self.show()

            try:
                self._copy.bucket.read(self._newest[record.name][1], counted)
            except (BucketUnavailableError, BucketUnusableError):
                raise
            except BucketError as error:
                raise UnreadableSourceError(str(error)) from None

        return StreamedContent(stream)

    def _read(self, record: Record) -> bytes:
        """Download a small object, or return b"" so that the caller retries by streaming, which reports the error."""
        content = bytearray()
        with suppress(BucketError):
            self._copy.bucket.read(self._newest[record.name][1], content.extend)
            return bytes(content)
        return b""
