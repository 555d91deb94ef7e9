"""Finds evidence in a bucket that a newer version existed than the bucket has."""

from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from node.objectstore.bucket import Bucket
from node.objectstore.values import BucketError, Info
from protocol.values import Record


def interrupted_uploads(bucket: Bucket, stored: Iterable[tuple[Record, Info]]) -> dict[str, str]:
    """Return a message for each name whose key has an unfinished upload that began after its object was written."""
    begun: dict[str, float] = {}
    with suppress(BucketError, ValueError):  # a warning is not worth a failed recovery
        for upload in bucket.unfinished(bucket.location.folder) or ():
            begun[upload.key] = datetime.fromisoformat(upload.begun).timestamp()
    text = "the upload of a newer version to {} did not finish"
    return {
        r.name: text.format(bucket.named(info.key)) for r, info in stored if begun.get(info.key, 0) >= info.modified > 0
    }
