"""Ranks the snapshots of a watched directory. The first one is the current one."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.shares.records import is_shared
from protocol.streams.summary import Summary, stream_of
from protocol.streams.view import StreamView
from protocol.values import Record


def snapshots_of(view: StreamView, name: str) -> list[Record]:
    return newest_first([index for index in view.snapshots(stream_of(name)) if not is_shared(index)])


def newest_first(snapshots: Sequence[Record]) -> list[Record]:
    """Order snapshots by generation, then time: a machine that returns after its run has moved on writes stale ones."""
    return sorted(snapshots, key=lambda index: (Summary.of(index).generation, index.order), reverse=True)
