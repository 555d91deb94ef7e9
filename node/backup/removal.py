"""Deletes stored content from a bucket or an SSH host. No other module does. Everything here blocks."""

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from node.backup.streams.targets import BucketTarget, Target, for_each
from node.objectstore.backup_keys import LISTING_SUFFIX, VERSIONS
from node.objectstore.locations import NEWER
from node.objectstore.values import BucketDeniedError
from protocol.names import folder_name
from protocol.values import NO_DIGEST, Hlc, Record

if TYPE_CHECKING:
    from node.backup.bucket_copy import BucketCopy
    from node.objectstore.bucket import Bucket

ANY_KEY = ".*"


def delete_objects(target: Target, keys: Sequence[str]) -> None:
    if keys:
        target.delete(keys)


def erase_versions(copy: BucketCopy, name: str, path: str, until: Hlc) -> dict[str, str]:
    """Delete a file's or a directory's plain versions up to a timestamp. Objects of other programs stay.

    Returns the name's keys for `erase_noncurrent`.
    """
    erased: dict[str, str] = {}
    for record_name, suffix in ((name, ""), (folder_name(name), f"({LISTING_SUFFIX})?")):
        newest = copy.keys.newest(path, Record(record_name, 0, "", NO_DIGEST, NO_DIGEST, 0))
        kept = copy.keys.folder(VERSIONS, newest)
        newer = copy.keys.folder(NEWER, newest)
        others = [info.key for info in (*copy.bucket.objects(kept), *copy.bucket.objects(newer))]
        for key in (newest, *others):
            record = copy.record_at(key)
            if record is not None and record.name == record_name and record.hlc <= until:
                keys = [key] if record_name == name else [copy.keys.listing(newest, record), key]
                delete_objects(BucketTarget(copy.bucket), [each.removeprefix(copy.keys.prefix) for each in keys])
        erased |= {newest: suffix, kept: "[^/]+", newer: "[^/]+"}
    return erased


def erase_noncurrent(bucket: Bucket, keys: Mapping[str, str]) -> None:
    """Delete the old versions that a versioned bucket keeps. `keys` has prefixes, and patterns for the rest."""
    try:
        listed = []
        for prefix, rest in keys.items():
            listed += [old for old in bucket.noncurrent(prefix) if re.fullmatch(rest, old.key[len(prefix) :])]
        for markers in (False, True):  # the removal of a delete marker would revive the version below it
            for_each(bucket.delete_noncurrent, [old for old in listed if old.is_marker == markers])
    except BucketDeniedError as error:
        rule = "add a lifecycle rule that expires noncurrent versions (NoncurrentVersionExpiration on S3)"
        remedy = f"allow these keys to list and delete versions, or {rule}"
        raise BucketDeniedError(f"the bucket keeps and bills the deleted versions: {error}; {remedy}") from error


def erase_hidden(bucket: Bucket, prefixes: Sequence[str], keys: Sequence[str] = ()) -> None:
    """Free what `space.hidden_bytes` measures, and the old versions of `keys`. No node may be uploading there."""
    for prefix in prefixes:
        for upload in bucket.unfinished(prefix) or ():
            bucket.drop_uploads(upload.key)
    erase_noncurrent(bucket, dict.fromkeys(prefixes, ANY_KEY) | dict.fromkeys(keys, ""))
