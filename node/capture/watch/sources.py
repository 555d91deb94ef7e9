"""Describes a directory of this machine whose stored copy a safety check must confirm."""

from collections.abc import Sequence
from typing import NamedTuple

from protocol.values import Record


class StoredDirectory(NamedTuple):
    """The check would not find these parts in this node's store, which may have no copy of the durable ones."""

    path: str  # "" for a share that was not read from a directory
    records: Sequence[Record]  # the parts, followed by the index
    watch: str = ""  # the name of the running watch that can take another snapshot
