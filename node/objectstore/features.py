"""Tests which optional features an object store has. It writes two small objects, and may run on many nodes at once."""

import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from node.objectstore.bucket import Bucket
from node.objectstore.copies import is_passing
from node.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    Info,
    ObjectConflictError,
    Replaces,
)

MARK = "probe"  # a metadata key. Its random value keeps `put` from taking a rejected write for a repeated one.


@dataclass(frozen=True, slots=True)
class Features:
    conditions: bool  # it rejects a write if another writer was first
    metadata: bool
    copies: bool
    upload_listing: bool


def probe(bucket: Bucket, key: str, content: bytes) -> Features:
    """Test a store with the object `key`, which always has this content. Raises BucketError if it cannot be written.

    If the store does not enforce conditions, `bucket` checks them itself from now on.
    """
    is_written = partial(_is_written, bucket, key, content)
    there = bucket.stat(key)
    if there is None or MARK not in there.metadata:
        is_written(there and ANYTHING)
        there = bucket.stat(key)
    if there is None:
        raise BucketError(f"{bucket.named(key)} is missing although the store has accepted it")
    other = replace(there, etag="0" * 32, generation="1")
    if is_written(None):
        bucket.enforces_conditions = False
    elif bucket.location.scheme == "s3":
        with suppress(BucketDeniedError):  # the policy of an append-only bucket allows only `If-None-Match`
            if is_written(other):
                bucket.enforces_conditions = False
    if not bucket.enforces_conditions:
        check_access(bucket, key, content)
    copies = _copies(bucket, bucket.stat(key) or there, f"{key}.copy")
    return Features(bucket.enforces_conditions, MARK in there.metadata, copies, bucket.unfinished(key) is not None)


def check_access(bucket: Bucket, key: str, content: bytes) -> None:
    """Raise BucketError unless `key` may be written. A store checks the permission before the condition."""
    _is_written(bucket, key, content, None if bucket.enforces_conditions else ANYTHING)


def _is_written(bucket: Bucket, key: str, content: bytes, replaces: Replaces) -> bool:
    with suppress(ObjectConflictError):
        bucket.put(key, content, replaces, {MARK: secrets.token_hex(4)})
        return True
    return False


def _copies(bucket: Bucket, source: Info, key: str) -> bool:
    try:
        bucket.copy(source, key, ANYTHING)
    except ObjectConflictError:  # another node has just rewritten the source, so the store did check it
        return True
    except BucketError as error:
        if is_passing(error):
            raise
        return False
    copied = bucket.stat(key)
    return copied is not None and copied.size == source.size
