"""Runs the uploads of one stream's parts that are objects of their own. An upload may run beside the passes."""

import asyncio
from collections.abc import Awaitable, Callable, Container
from dataclasses import dataclass, field

from node.backup.streams.targets import BucketTarget, Target
from node.objectstore.values import BucketError, Source
from protocol.links.concurrency import REQUESTS_MIN
from protocol.replication.save_parts import is_save_part
from protocol.values import Digest, Record
from storage.errors import StoreError

SSH_UPLOADS_AT_ONCE = 4  # each is a process
FILES_AT_ONCE_MAX = 100  # each has a thread and a descriptor; it exceeds the pool's largest limit


class UploadAbandonedError(Exception):
    """Another save needs the link, or the part was retired. A later upload resumes what the bucket has."""


@dataclass(slots=True, eq=False)
class Upload:
    record: Record
    is_awaited: bool  # a pass waits for it; otherwise it is early
    task: asyncio.Task[None] = field(init=False)
    error: Exception | None = None
    is_abandoned: bool = False
    sent_bytes: float = 0.0  # an estimate

    @property
    def is_stored(self) -> bool:
        return self.task.done() and not self.task.cancelled() and not (self.task.exception() or self.error)


@dataclass(frozen=True, slots=True)
class AbandonableSource:
    """A source whose reads fail once its upload is abandoned."""

    source: Source
    upload: Upload

    @property
    def size(self) -> int:
        return self.source.size

    def read_into(self, view: memoryview, offset: int) -> int:
        if self.upload.is_abandoned:
            raise UploadAbandonedError
        return self.source.read_into(view, offset)

    def check(self) -> None:
        self.source.check()


class PartUploads:
    """Has at most one upload for each digest. `send` performs one. Methods run on the event loop."""

    def __init__(self, target: Target, send: Callable[[Upload], Awaitable[None]]) -> None:
        self._control = target.bucket.control if isinstance(target, BucketTarget) else None
        self._send = send
        self._uploads: dict[Digest, Upload] = {}  # the running ones, and those that have ended since the last listing
        self._counted_bytes = 0
        self._allowed: Container[Digest] | None = None  # the only parts of saves that may be sent; None means all
        self.changed = asyncio.Event()  # set when an upload ends

    @property
    def limit(self) -> int:
        """The number of files sent at once. The pool grows only while requests wait, and a file may be just one."""
        if self._control is None:
            return SSH_UPLOADS_AT_ONCE
        return min(FILES_AT_ONCE_MAX, 2 * max(REQUESTS_MIN, self._control.pool.uploads.limit))

    @property
    def bytes_per_second(self) -> float:
        return self._control.pool.uploads.bytes_per_second if self._control else 0.0

    def __contains__(self, record: Record) -> bool:
        return record.digest in self._uploads

    def running(self) -> list[Upload]:
        return [upload for upload in self._uploads.values() if not upload.task.done()]

    def ended(self) -> list[Upload]:
        return [upload for upload in self._uploads.values() if upload.task.done()]

    def forget(self, ended: list[Upload]) -> None:
        """Forget the uploads that had ended before a listing, which now says whether their objects exist."""
        for upload in ended:
            if self._uploads.get(upload.record.digest) is upload:
                del self._uploads[upload.record.digest]

    def left_bytes(self, record: Record) -> int:
        """Estimate how much of a part is unsent, as of the last `note_progress`."""
        upload = self._uploads.get(record.digest)
        if upload is None:
            return record.size
        return 0 if upload.is_stored else max(1, record.size - int(upload.sent_bytes))

    def note_progress(self) -> None:
        """Divide the bytes that were sent since the last call among the running uploads, which take turns."""
        total_bytes = self._control.sent_bytes if self._control else 0
        running = self.running()
        for upload in running:
            upload.sent_bytes += (total_bytes - self._counted_bytes) / len(running)
        self._counted_bytes = total_bytes

    def start(self, record: Record, is_awaited: bool = False) -> Upload:
        self.note_progress()
        upload = Upload(record, is_awaited)
        earlier = self._uploads.get(record.digest)
        if earlier is not None and earlier.is_abandoned:
            upload.sent_bytes = earlier.sent_bytes
        upload.task = asyncio.create_task(self._run(upload))
        self._uploads[record.digest] = upload
        return upload

    async def _run(self, upload: Upload) -> None:
        try:
            await self._send(upload)
        except (BucketError, StoreError, OSError, UploadAbandonedError) as error:
            upload.error = error
        finally:
            self.note_progress()
            self.changed.set()

    async def store(self, record: Record) -> None:
        """Upload a part, or wait for its running upload. Raises the errors of `send`, and UploadAbandonedError."""
        upload = self._uploads.get(record.digest)
        if upload is not None:
            upload.is_awaited = True
            await upload.task
            if upload.is_stored:
                return
        if not self._is_allowed(record):
            raise UploadAbandonedError
        upload = self.start(record, is_awaited=True)
        await upload.task
        if upload.error is not None:
            raise upload.error

    def allow_only(self, digests: Container[Digest] | None, spares_early: bool = False) -> None:
        """Abandon and refuse the other parts of saves, until a call with None."""
        self._allowed = digests
        for upload in self.running():
            if not self._is_allowed(upload.record) and (upload.is_awaited or not spares_early):
                upload.is_abandoned = True

    def _is_allowed(self, record: Record) -> bool:
        return self._allowed is None or record.digest in self._allowed or not is_save_part(record)
