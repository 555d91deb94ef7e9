"""Measures a backup target for the budget of its retired snapshots, and for `spore du`."""

import shutil
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.backup.streams.targets import BucketTarget, Target
from node.objectstore.bucket import Bucket, Part
from node.objectstore.directory import Directory
from node.objectstore.values import Noncurrent, ObjectMissingError
from protocol.retention.collector.buckets import BackupSpace
from protocol.values import size_of_all
from storage.blobstore.held_space import UNKNOWN_USAGE
from storage.blobstore.quotas import hides_free_space


def space_of(target: Target, reserves: Counter[int], is_full: bool) -> BackupSpace:
    """`reserves` has the room that trainers need on each device. Blocks, and raises OSError."""
    if not isinstance(target, BucketTarget):
        return BackupSpace(UNKNOWN_USAGE.available_bytes, may_hide_quota=True)
    if not isinstance(target.bucket, Directory):
        return BackupSpace()
    path = Path(target.bucket.location.bucket)
    device = path.stat().st_dev
    usage = shutil.disk_usage(path)
    free_bytes = usage.free if usage.total else UNKNOWN_USAGE.available_bytes
    return BackupSpace(free_bytes - reserves[device], hides_free_space(path, device), is_full)


def hidden_bytes(bucket: Bucket, prefixes: Iterable[str]) -> int:
    """Return what a bucket bills below prefixes, but does not list: old versions, and the parts of unfinished uploads.

    Blocks, and raises BucketDeniedError if the keys may not list those.
    """
    billed: list[Noncurrent | Part] = []
    for prefix in prefixes:
        billed += bucket.noncurrent(prefix)
        for upload in bucket.unfinished(prefix) or ():
            with suppress(ObjectMissingError):  # it has just ended
                billed += bucket.parts(upload.key, upload.upload).values()
    return size_of_all(billed)
