"""Recognizes a finished shard of torch.distributed.checkpoint by the metadata beside it.

The library writes its metadata only after the shards are closed and synced (checkpoint/filesystem.py, write_data and
finish). That proof outranks the record of a kill, which may come just after the close.
"""

import re
from collections.abc import Callable

METADATA = ".metadata"
_SHARD = re.compile(r"(?P<folder>.*/)?(?P<rank>__\d+)_\d+\.distcp", re.DOTALL)


def is_shard(path: str) -> bool:
    return _SHARD.fullmatch(path) is not None


def is_finished_shard(path: str, mtime_ns_of: Callable[[str], int | None]) -> bool:
    """Whether a path is a shard that was written before its metadata. `mtime_ns_of` returns None for a missing file."""
    shard = _SHARD.fullmatch(path)
    if shard is None or (written_ns := mtime_ns_of(path)) is None:
        return False
    folder = shard["folder"] or ""
    for name in (METADATA, shard["rank"] + METADATA):  # ranks that save independently each have their own
        metadata_ns = mtime_ns_of(folder + name)
        if metadata_ns is not None and metadata_ns >= written_ns:
            return True
    return False
