"""Determines whether a newer version was written with knowledge of an older one, so that the older may be dropped.

A node name does not identify a writer. A replacement machine has the name but none of the files, and a machine that was
restored from an image lacks its latest ones. Either may write many versions before it learns of the old ones. Each
record therefore states what its writer knew:

- `LINEAGE` identifies a chain of versions. A version inherits it from its predecessor if this store had the
  predecessor's bytes, or if the writer compared its database with the predecessor. Otherwise a new chain begins.
- `UNSEEN`, for databases, lists the timestamp intervals between the newest version known after a restart and the first
  version written then. A version inside such an interval was unknown to the writer.

`conflicts` keeps a version that no newer one descends from. A record of an older release states nothing, and descends
from every older version of its writer.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from hashlib import sha256

from protocol.clock import SCANNED_MAX
from protocol.context import Context
from protocol.values import SNAPSHOT_MARK, Hlc, Record, State, StoreId, text_in

LINEAGE, UNSEEN = "lineage", "unseen"  # meta fields
NOTE = "rows"  # a database's meta field: a sample of its rows, "/", and the digests of the versions compared with it
KNOWN_HEX = 12  # characters of each digest in that field
LINEAGE_HEX = 10  # enough to tell apart the machines that have had one name
UNSEEN_MAX = 4  # intervals in one record: the writer may restart this often before it hears of the lost versions


def descends(newer: Record, version: Record) -> bool:
    """Whether the writer of `newer` knew `version` or a successor of it. Both must have the same writer name."""
    if text_in(newer.meta, LINEAGE) not in ("", text_in(version.meta, LINEAGE)):
        return False
    return not any(after < version.hlc < before for after, before in _unseen(newer))


def lineage_of(store: StoreId) -> str:
    """Return the lineage of the chains that begin on a store."""
    return sha256(store).hexdigest()[:LINEAGE_HEX]


def lineage_fields(record: Record) -> tuple[tuple[str, str | int], ...]:
    return tuple(item for item in record.meta if item[0] in (LINEAGE, UNSEEN))


def compared_with(record: Record) -> list[str]:
    """Return digest prefixes of the earlier snapshots that this database snapshot was compared with when taken."""
    return text_in(record.meta, NOTE).partition("/")[2].split(",")


def _unseen(record: Record) -> list[tuple[Hlc, Hlc]]:
    pairs = (interval.partition("-") for interval in text_in(record.meta, UNSEEN).split(",")[:UNSEEN_MAX])
    return [(int(after), int(before)) for after, _, before in pairs if after.isdecimal() and before.isdecimal()]


class Lineages:
    """Adds metadata to this node's new records that says which earlier versions the node knew of."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._own = lineage_of(ctx.store)
        self._first_hlc = 0  # of the first version written since the agent started

    def marked(self, record: Record, versions: Sequence[Record]) -> Record:
        """Return the record with metadata on which of the name's `versions` (newest first) its writer knew."""
        if record.hlc >= SCANNED_MAX:
            self._first_hlc = self._first_hlc or record.hlc
        before = next((version for version in versions if self._precedes(version, record)), None)
        fields = {LINEAGE: self._own if before is None else text_in(before.meta, LINEAGE)}
        if SNAPSHOT_MARK in record.meta:
            fields[UNSEEN] = ",".join(f"{after}-{until}" for after, until in self._intervals(record, before))
        others = (item for item in record.meta if item[0] not in (LINEAGE, UNSEEN))
        return replace(record, meta=tuple(sorted((*others, *(item for item in fields.items() if item[1])))))

    def _precedes(self, version: Record, record: Record) -> bool:
        """Whether the new record succeeds `version`: it has the same writer, and this machine knew that version."""
        ctx = self.ctx
        if version.state is not State.LIVE or ctx.writer(version.origin) != ctx.writer(ctx.node):
            return False
        lineage = text_in(version.meta, LINEAGE)
        compared = version.digest.hex()[:KNOWN_HEX] in compared_with(record)
        if lineage == self._own or self._is_recent(version) or compared:
            return True
        statements = ctx.catalog.statements(version.digest)
        if ctx.states(version.digest) or any(holding.store == ctx.store for holding in statements):
            return True
        # After a root was replaced, the manifest lists the files of the old one until the agent has checked them.
        was_in_former_store = any(holding.node == ctx.node for holding in statements)
        if ctx.places(version.digest) and not (was_in_former_store or ctx.has_new_store):
            return True
        return not lineage and (version.origin != ctx.node or not was_in_former_store)

    def _is_recent(self, version: Record) -> bool:
        """Whether this agent wrote the version since it started."""
        return version.origin == self.ctx.node and 0 < self._first_hlc <= version.hlc

    def _intervals(self, record: Record, before: Record | None) -> list[tuple[Hlc, Hlc]]:
        inherited = _unseen(before) if before else []
        if before is not None and self._is_recent(before):
            return inherited
        return [(before.hlc if before else 0, record.hlc), *inherited][:UNSEEN_MAX]
