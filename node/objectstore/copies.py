"""Copies objects within one bucket."""

from node.objectstore.bucket import Bucket
from node.objectstore.uploads import VERSION, WHOLE_BYTES_MAX
from node.objectstore.values import (
    BucketError,
    BucketUnavailableError,
    BucketUnusableError,
    Info,
    ObjectConflictError,
    ObjectMissingError,
    Replaces,
    RequestAbortedError,
)


def copy(bucket: Bucket, source: Info, key: str, replaces: Replaces = None) -> Info:
    """Copy an object of any size with its metadata to `key`, on the server.

    Raises ObjectConflictError if the source has changed, or if the object at `key` is neither the expected one
    (`replaces`) nor this copy. GCS and Azure enforce that atomically; for S3 it is checked just before the copy.
    """
    now = bucket.current(source)
    there = bucket.stat(key)
    if there and _is_copy(there, now) and (VERSION in now.metadata or (now.md5 and now.md5 == there.md5)):
        return there
    bucket.check_condition(key, there, replaces)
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


def preserve(bucket: Bucket, source: Info, key: str) -> bool:
    """Make sure that `key` has a copy of an object. Return False if the store can neither copy it nor send it.

    `source` is from `stat`, and `key` is only ever used for this content. Raises ObjectConflictError if the source has
    changed, and the errors that a retry may cure.
    """
    kept = bucket.stat(key)
    if kept is not None and kept.size == source.size:  # an interrupted copy may have left an empty object
        return True
    for method in (copy, _through_memory):
        try:
            method(bucket, source, key, kept)
            return True
        except BucketError as error:
            if is_passing(error):
                raise
        bucket.current(source)
        if (kept := bucket.stat(key)) is not None and _is_copy(kept, source):  # by another node
            return True
    return False


def is_passing(error: BucketError) -> bool:
    """Whether a copy failed for a reason other than the copy itself. Some stores answer 500 to every copy."""
    general = isinstance(error, BucketUnavailableError | BucketUnusableError | RequestAbortedError)
    return general and error.store_code != "InternalError"


def _through_memory(bucket: Bucket, source: Info, key: str, replaces: Replaces) -> None:
    """Download and upload a small object. For a large one, that would cost too much egress."""
    if source.size > WHOLE_BYTES_MAX:
        raise BucketError(f"{bucket.named(source.key)} is too large to copy through this node")
    content = bytearray()
    bucket.read(source, content.extend)
    metadata = {name: text for name, text in source.metadata.items() if name.isalnum() and name[0].isalpha()}
    bucket.put(key, bytes(content), replaces, metadata)


def _is_copy(there: Info, source: Info) -> bool:
    return (there.size, there.metadata) == (source.size, source.metadata)
