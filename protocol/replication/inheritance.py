"""Finds the inherited parts whose replication a restart has interrupted.

An inherited part has no WAL entry, so a restart forgets which holders have acknowledged its record. A holder that has
the content but not this record would delete the content with the last record that it knows.
"""

from __future__ import annotations

from protocol.composites import INHERITED_MARK, Position, is_index, needs_of, part_name, position_of
from protocol.context import Context
from protocol.names import called, is_composite
from protocol.values import Record


def inherited_with(ctx: Context, logged: Record) -> list[Record]:
    """Return this node's inherited parts that have the content of a record in the WAL, or that this record needs."""
    if not is_composite(logged.name):
        return []
    related = [*ctx.catalog.sharers(logged.digest), *_parts_of(ctx, logged)]
    return [part for part in related if part.origin == ctx.node and INHERITED_MARK in part.meta]


def _parts_of(ctx: Context, index: Record) -> list[Record]:
    if not is_index(index.name):
        return []
    stream = called(index.name)
    epoch = position_of(index.name).epoch
    found = [ctx.current(part_name(stream, Position(epoch, number))) for number in needs_of(index) or ()]
    return [part for part in found if part is not None]
