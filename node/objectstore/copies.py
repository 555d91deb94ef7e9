"""Server-side copies within one bucket."""

from __future__ import annotations

from node.objectstore.bucket import Bucket
from node.objectstore.uploads import VERSION
from node.objectstore.values import ANYTHING, Info, ObjectConflictError, ObjectMissingError, Replaces


def copy(bucket: Bucket, source: Info, key: str, replaces: Replaces = None) -> Info:
    """Copy an object of any size with its metadata to `key`, on the server.

    Raises ObjectConflictError if the source has changed, or if the object at `key` is neither the expected one
    (`replaces`) nor this copy. GCS and Azure enforce that atomically; for S3 it is checked just before the copy.
    """
    now = bucket.stat(source.key)
    if now is None or now.etag != source.etag:
        raise ObjectConflictError(f"{bucket.named(source.key)} was changed by another writer")
    there = bucket.stat(key)
    if there and _is_copy(there, now) and (VERSION in now.metadata or (now.md5 and now.md5 == there.md5)):
        return there
    if replaces != ANYTHING and (there and there.etag) != (replaces.etag if isinstance(replaces, Info) else None):
        raise ObjectConflictError(f"{bucket.named(key)} was changed by another writer")
    try:
        bucket.copy(now, key, replaces)
    except ObjectConflictError:
        there = bucket.stat(key)
        # otherwise the copy succeeded and its response was lost
        if there is None or not _is_copy(there, now) or VERSION not in now.metadata:
            raise
    except ObjectMissingError:
        raise ObjectConflictError(f"{bucket.named(source.key)} was deleted by another writer") from None
    if (there := bucket.stat(key)) is None or not _is_copy(there, now):
        raise ObjectConflictError(f"{bucket.named(key)} does not match the object that was just copied")
    return there


def _is_copy(there: Info, source: Info) -> bool:
    return (there.size, there.metadata) == (source.size, source.metadata)
