"""Resumable uploads of any size. Parts that an earlier attempt or another node uploaded are not sent again.

There is no local state: the store lists its parts. A size allows only a few part boundaries, and all nodes know them.
The limits are S3's (https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html); GCS and Azure allow as much.
If a store rejects the number of parts, the object is cut into 1,000 larger ones.
"""

import hashlib
import json
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from node.objectstore.bucket import COMMON_PARTS_MAX, LABEL_BYTES, Bucket, Interrupted, Part, Plan, TooManyPartsError
from node.objectstore.session import Body
from node.objectstore.values import (
    BucketDeniedError,
    BucketError,
    BucketUnavailableError,
    Info,
    ObjectConflictError,
    ObjectMissingError,
    Replaces,
    RequestAbortedError,
    Source,
    UploadDiscardedError,
)
from protocol.links.concurrency import REQUESTS_MIN

VERSION = "sporeversion"  # a metadata key that identifies the state of the source
PART_BYTES = 8 << 20  # a crash loses one part per running request; the AWS CLI uses the same size
WIDE_PART_BYTES = 64 << 20  # each part is a billed request
WIDE_PART_SECONDS_MAX = 10.0  # a third of the shortest preemption notice
WHOLE_BYTES_MAX = 2 * PART_BYTES  # smaller objects use one request, because a multipart upload costs four more
PARTS_MAX = 9_990  # of 10,000; the last part numbers may hold a label
OBJECT_BYTES_MAX = 5 << 40


def part_bytes(size: int, parts_max: int = PARTS_MAX) -> int:
    """Return the part size in whole MiB. By default it is at most 525 MiB, of the permitted 5 GiB."""
    return max(PART_BYTES, -(-size // (parts_max << 20)) << 20)


def ranges(size: int, parts_max: int = PARTS_MAX, part_bytes_min: int = 0) -> list[tuple[int, int]]:
    """Return the offset and size of each part. A small object has one."""
    if size <= WHOLE_BYTES_MAX:
        return [(0, size)]
    step = max(part_bytes_min, part_bytes(size, parts_max))
    return [(first, min(step, size - first)) for first in range(0, size, step)]


def upload(
    bucket: Bucket,
    key: str,
    source: Source,
    version: str,
    replaces: Replaces = None,
    metadata: Mapping[str, str] | None = None,
    may_widen: bool = False,
    is_named_by_content: bool = False,
) -> Info:
    """Upload an object, and return when it is complete and the store has verified every byte.

    `version` must change whenever the content does, because existing parts of the same version are reused. Raises
    ObjectConflictError if the object at `key` is neither the expected one (`replaces`) nor this version. With
    `may_widen`, it uses wide parts if each running request gets one, and the link is fast enough.

    With `is_named_by_content`, every upload to `key` has this content and metadata. It is then found without a label,
    so its last part need not wait for the others.
    """
    if source.size <= WHOLE_BYTES_MAX or not bucket.HAS_MULTIPART:
        put = partial(bucket.put, key, Body(source, 0, source.size), replaces, {**(metadata or {}), VERSION: version})
        return bucket.control.pool.uploads.call(put, source.size)
    parted = MultipartUpload(bucket, key, source, version, metadata, is_named_by_content)
    if (there := parted.finished()) is not None:
        return there
    if may_widen:
        parted.allow_wide_parts()
    try:
        return _in_parts(parted, replaces)
    except UploadDiscardedError:
        return _in_parts(parted, replaces)
    finally:
        parted.leave()


def _in_parts(parted: MultipartUpload, replaces: Replaces) -> Info:
    try:
        if not parted.find():
            parted.begin()
        parted.send_missing()
    except ObjectMissingError:
        if (there := parted.finished()) is None:
            raise
        return there
    return parted.complete(replaces)


class MultipartUpload:
    """A multipart upload that nodes can share: one begins it, all send parts, and one completes it."""

    def __init__(
        self,
        bucket: Bucket,
        key: str,
        source: Source,
        version: str,
        metadata: Mapping[str, str] | None = None,
        is_named_by_content: bool = False,
    ) -> None:
        if source.size > OBJECT_BYTES_MAX:
            raise BucketError(f"{bucket.named(key)} would exceed the object size limit of 5 TiB")
        self._bucket, self._key, self._source = bucket, key, source
        self._lane = bucket.control.pool.uploads
        self._metadata = {**(metadata or {}), VERSION: version}
        self._is_named_by_content = is_named_by_content
        self._plans = [self._plan_of(ranges(source.size))]
        if len(self.ranges) > COMMON_PARTS_MAX:
            self._plans.append(self._plan_of(ranges(source.size, COMMON_PARTS_MAX)))
        self._id = ""
        self._parts: dict[int, Part] = {}

    def _plan_of(self, parts: list[tuple[int, int]]) -> Plan:
        what = json.dumps([self._source.size, parts[0], self._metadata], sort_keys=True)
        return Plan(
            hashlib.sha256(what.encode()).digest()[:LABEL_BYTES], parts, self._source, self._is_named_by_content
        )

    def allow_wide_parts(self) -> None:
        """Continue an upload with wide parts if there is one. A new upload has them only on a fast link."""
        lane, size = self._lane, self._source.size
        if size < REQUESTS_MIN * WIDE_PART_BYTES:
            return
        is_fast = lane.bytes_per_second / lane.limit * WIDE_PART_SECONDS_MAX >= WIDE_PART_BYTES
        fills_lane = size >= lane.limit * WIDE_PART_BYTES
        wide = self._plan_of(ranges(size, part_bytes_min=WIDE_PART_BYTES))
        self._plans.insert(0 if is_fast and fills_lane else 1, wide)

    @property
    def ranges(self) -> Sequence[tuple[int, int]]:
        """The offset and size of each part. `find` and `begin` may change them."""
        return self._plans[0].ranges

    def find(self) -> bool:
        """Look for an existing upload and load its parts. Return whether there is one."""
        self._id, self._parts = "", {}
        if found := self._bucket.find_upload(self._key, self._plans):
            self._id, self._plans = found[0], [found[1]]
            self._bucket.interrupted.pop(self._id, None)
            self.refresh_parts()
        return bool(self._id)

    def leave(self) -> None:
        """Stop sending. The bucket remembers an upload that was not completed, so that an agent can abort it later."""
        if self._id:
            self._bucket.interrupted[self._id] = Interrupted(self._key, self._metadata[VERSION], time.monotonic())

    def begin(self) -> None:
        try:
            self._id, self._parts = self._bucket.begin_upload(self._key, self._plans[0], self._metadata), {}
        except TooManyPartsError:
            if len(self._plans) == 1:
                raise
            del self._plans[0]
            self.begin()

    def refresh_parts(self) -> None:
        """Refresh the list of uploaded parts. Raises ObjectMissingError if the upload has ended."""
        self._parts.update(self._bucket.parts(self._key, self._id))

    def missing_parts(self) -> list[int]:
        """Return the numbers of the missing parts, counted from 1, except the last part, which `complete` sends."""
        return [number for number in range(1, len(self.ranges)) if not self._has(number)]

    def final_bytes(self) -> int:
        """Return the number of bytes that `complete` will send."""
        return 0 if self._has(len(self.ranges)) else self.ranges[-1][1]

    def _has(self, number: int) -> bool:
        part = self._parts.get(number)
        return part is not None and part.size == self.ranges[number - 1][1]

    def send(self, number: int) -> None:
        body = Body(self._source, *self.ranges[number - 1])
        self._parts[number] = self._bucket.put_part(self._key, self._id, number, body)

    def send_missing(self) -> None:
        """Send the missing parts, except a last one that would replace a label which is still needed."""
        numbers = self.missing_parts()
        if self._is_named_by_content and self.final_bytes():
            numbers.append(len(self.ranges))
        self._lane.run(self.send, numbers)

    def complete(self, replaces: Replaces) -> Info:
        """Send the last part and complete the upload. No other part may be missing. Raises UploadDiscardedError."""
        assert not self.missing_parts()
        etag = ""
        try:
            if self.final_bytes():
                self._lane.call(partial(self.send, len(self.ranges)), self.final_bytes())
            parts = [self._parts[number] for number in range(1, len(self.ranges) + 1)]
            self._source.check()
            self._bucket.require(self._key, replaces)  # GCS lacks the condition here, and other stores ignore it
            etag = self._bucket.complete(self._key, self._id, parts, replaces, self._metadata)
            self._id = ""
        except RequestAbortedError, BucketUnavailableError:
            raise
        except BucketError:
            if self.finished() is None:  # otherwise another node completed it, or the response was lost
                raise
        with suppress(BucketError):
            self._bucket.drop_uploads(self._key)
        return self._verified(etag)

    def _verified(self, etag: str) -> Info:
        """Return the completed object. On a store that keeps no metadata, the ETag of the completion identifies it."""
        try:
            there = self._bucket.stat(self._key)
        except BucketDeniedError:  # write-only credentials must rely on the store's confirmation
            return Info(self._key, self._source.size, "", metadata=self._metadata)
        if there and self._is_ours(there):
            return there
        if there and not there.metadata and (there.size, there.etag) == (self._source.size, etag):
            return there
        # Either another version replaced it at once, or the resumed upload had equal content and other metadata.
        is_other_version = there and there.metadata.get(VERSION) and there.metadata != self._metadata
        kind = ObjectConflictError if is_other_version else BucketError
        raise kind(f"{self._bucket.named(self._key)} does not match the data that was just uploaded")

    def finished(self) -> Info | None:
        """Return the object if it already exists with this upload's size and metadata, else None."""
        there = self._bucket.stat_unless_denied(self._key)
        return there if there is not None and self._is_ours(there) else None

    def _is_ours(self, there: Info) -> bool:
        return there.size == self._source.size and self._metadata.items() <= there.metadata.items()
