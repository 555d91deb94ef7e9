"""A source of any size into one object. What an earlier attempt or another node has uploaded is not sent again.

Nothing is kept on this side: the store is asked which parts it has. How a source is cut follows from its size alone, so
that all nodes cut alike. Limits: https://docs.aws.amazon.com/AmazonS3/latest/userguide/qfacts.html, which GCS shares
and Azure exceeds.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from node.objectstore.bucket import LABEL_BYTES, Bucket, Part
from node.objectstore.session import Body
from node.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    Conflict,
    Info,
    Missing,
    Replaces,
    Source,
    Stopped,
    Unavailable,
)

VERSION = "sporeversion"  # in metadata: which state of its source an object has
PART_BYTES = 8 << 20  # times the streams: what is sent again after a death. The AWS CLI cuts alike
WHOLE_BYTES_MAX = 2 * PART_BYTES  # up to here one request does: parts cost four more
PARTS_MAX = 9_990  # of 10,000: the last numbers carry the label
OBJECT_BYTES_MAX = 5 << 40
STREAMS = 8


def part_bytes(size: int) -> int:
    """Whole MiB; at most 525 of them, where 5 GiB would be allowed."""
    return max(PART_BYTES, -(-size // (PARTS_MAX << 20)) << 20)


def ranges(size: int) -> list[tuple[int, int]]:
    """First byte and size of each part; one, where there are no parts."""
    if size <= WHOLE_BYTES_MAX:
        return [(0, size)]
    step = part_bytes(size)
    return [(first, min(step, size - first)) for first in range(0, size, step)]


def upload(
    bucket: Bucket,
    key: str,
    source: Source,
    version: str,
    replaces: Replaces = None,
    metadata: Mapping[str, str] | None = None,
    streams: int = STREAMS,
) -> Info:
    """Returns when the object is there, whole, every byte verified by the store.

    `version` must differ whenever the bytes do, as a digest does: parts of the same version are taken as they are.
    Raises Conflict when something else than `replaces` lies there, unless it is this very version.
    """
    if source.size <= WHOLE_BYTES_MAX:
        return bucket.put(key, Body(source, 0, source.size), replaces, {**(metadata or {}), VERSION: version})
    parted = PartedUpload(bucket, key, source, version, metadata)
    if (there := parted.finished()) is not None:
        return there
    try:
        if not parted.find():
            parted.begin()
        with ThreadPoolExecutor(streams, "bucket") as threads:
            for _ in threads.map(parted.send, parted.lacking()):  # after an error the rest is cancelled
                pass
    except Missing:
        if (there := parted.finished()) is None:
            raise
        return there
    return parted.complete(replaces)


class PartedUpload:
    """One object that is built of parts, by any number of nodes. One begins, all send, any completes."""

    def __init__(
        self, bucket: Bucket, key: str, source: Source, version: str, metadata: Mapping[str, str] | None = None
    ) -> None:
        if source.size > OBJECT_BYTES_MAX:
            raise BucketError(f"{bucket.named(key)} would have more than 5 TiB, which no object may")
        self._bucket, self._key, self._source = bucket, key, source
        self._metadata = {**(metadata or {}), VERSION: version}
        self._ranges = ranges(source.size)
        what = json.dumps([source.size, self._ranges[0], self._metadata], sort_keys=True)
        self._label = hashlib.sha256(what.encode()).digest()[:LABEL_BYTES]
        self._id = ""
        self._parts: dict[int, Part] = {}

    def find(self) -> bool:
        """Whether it has been begun; learns which parts are there."""
        self._id, self._parts = self._bucket.find_upload(self._key, self._label) or "", {}
        if self._id:
            self.look()
        return bool(self._id)

    def begin(self) -> None:
        self._id, self._parts = self._bucket.begin_upload(self._key, self._label, self._metadata), {}

    def look(self) -> None:
        """Ask the store what others have sent. Raises Missing when the upload has ended."""
        self._parts.update(self._bucket.parts(self._key, self._id))

    def lacking(self) -> list[int]:
        """Numbers of parts, from 1."""
        sizes = {number: part.size for number, part in list(self._parts.items())}
        return [number for number, (_, size) in enumerate(self._ranges, 1) if sizes.get(number) != size]

    def send(self, number: int) -> None:
        body = Body(self._source, *self._ranges[number - 1])
        self._parts[number] = self._bucket.put_part(self._key, self._id, number, body)

    def complete(self, replaces: Replaces) -> Info:
        """When nothing is lacking."""
        parts = [self._parts[number] for number in range(1, len(self._ranges) + 1)]
        self._source.check()
        try:
            self._require(replaces)
            self._bucket.complete(self._key, self._id, parts, replaces, self._metadata)
        except (Stopped, Unavailable):
            raise
        except BucketError:
            if self.finished() is None:  # else another node was quicker, or the answer to our own request was lost
                raise
        with suppress(BucketError):
            self._bucket.drop_uploads(self._key)
        try:
            there = self._bucket.stat(self._key)
        except BucketDeniedError:  # who may only write has the store's word
            return Info(self._key, self._source.size, "", metadata=self._metadata)
        if there is None or not self._is_ours(there):
            raise BucketError(f"{self._bucket.named(self._key)} is not what was uploaded just now")
        return there

    def _require(self, replaces: Replaces) -> None:
        """GCS takes no condition for this, and some stores that speak like S3 ignore it."""
        if replaces != ANYTHING:
            there = self._there()
            if (there and there.etag) != (replaces.etag if isinstance(replaces, Info) else None):
                raise Conflict(f"{self._bucket.named(self._key)} was written by somebody else meanwhile")

    def finished(self) -> Info | None:
        """The object, if it is there in this version."""
        there = self._there()
        return there if there is not None and self._is_ours(there) else None

    def _is_ours(self, there: Info) -> bool:
        return there.size == self._source.size and self._metadata.items() <= there.metadata.items()

    def _there(self) -> Info | None:
        """To who may not list, S3 says 403 of an object that is not there (HeadObject in its API reference)."""
        with suppress(BucketDeniedError):
            return self._bucket.stat(self._key)
        return None
