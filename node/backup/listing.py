"""Confirms many earlier uploads with one request per page of a bucket's listing."""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from itertools import islice
from os.path import commonpath, dirname, join

from node.backup.bucket_copy import BucketCopy, etag_of
from protocol.values import Record, State

LISTED_PER_VERSION_MAX = 20  # among more objects of others, parallel requests for single versions are faster


def unlisted(
    copy: BucketCopy, path_of: Callable[[Record], str | None], etags: Mapping[Record, str], until: float
) -> list[Record]:
    """List each kind's keys, and return the versions not seen with their ETags. Blocks; raises BucketError."""
    groups: dict[tuple[str, State], list[tuple[str, Record]]] = defaultdict(list)
    lacking = []
    for record in etags:
        if path := path_of(record):
            newest = copy.keys.newest(path, record)
            key = newest if record.state is State.LIVE else copy.keys.removed(newest, record)
            groups[record.kind, record.state].append((key, record))
        else:
            lacking.append(record)
    for group in groups.values():
        prefix = join(commonpath([dirname(key) for key, _ in group]), "")
        awaited = {(key, record.size, etags[record]) for key, record in group}
        for info in islice(copy.bucket.objects(prefix), LISTED_PER_VERSION_MAX * len(group)):
            if not info.archived:
                awaited.discard((info.key, info.size, etag_of(info)))
            if not awaited or time.monotonic() > until:
                break
        lacking += [record for key, record in group if (key, record.size, etags[record]) in awaited]
    return lacking
