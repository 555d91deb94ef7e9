"""Tracks a transaction's changes: row fingerprints, totals per artifact kind, and this node's highest timestamp.

Temporary triggers on the writing connection log each changed row in a temporary table. Only rows that pass the
replacement rules are logged, and a rollback, also to a savepoint, undoes the log. It is read as one value before the
commit. New records and holdings, of which a new node receives a million, are counted directly by the writer.

Two alternatives were rejected. Reading the old rows before each batch would duplicate the replacement rules, including
the effects of earlier rows in the batch. Calling Python from triggers would wait for the GIL several times per row.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field

from protocol.messages import TableRows
from protocol.names import is_composite, kind_in
from protocol.sketch.fingerprints import (
    cluster_key,
    fingerprint_of_holding,
    fingerprint_of_member,
    fingerprint_of_record,
)
from protocol.values import Batch, Digest, NodeId, State
from storage.manifest.rows import Row

# what: 1 a record, 2 a holding, 3 a member, 4 a digest whose chunk list may be unneeded
_NOTE = "INSERT INTO noted VALUES"
SCHEMA = (
    "CREATE TEMP TABLE noted (what INTEGER, sign INTEGER, name TEXT, stamp INTEGER, node TEXT, digest BLOB, "
    "store BLOB, state INTEGER, size INTEGER)",
    f"""CREATE TEMP TRIGGER record_changed AFTER UPDATE ON main.records BEGIN
    {_NOTE} (1, -1, old.name, old.hlc, old.origin, old.digest, x'', old.state, old.size);
    {_NOTE} (1, 1, new.name, new.hlc, new.origin, new.digest, x'', new.state, new.size); END""",
    f"""CREATE TEMP TRIGGER record_dropped AFTER DELETE ON main.records BEGIN
    {_NOTE} (1, -1, old.name, old.hlc, old.origin, old.digest, x'', old.state, old.size); END""",
    f"""CREATE TEMP TRIGGER holding_changed AFTER UPDATE ON main.holdings BEGIN
    {_NOTE} (2, new.present - old.present, '', new.seq, new.node, new.digest, new.store, 0, 0); END""",
    f"""CREATE TEMP TRIGGER member_added AFTER INSERT ON main.members BEGIN
    {_NOTE} (3, 1, '', new.seq, new.node, x'', x'', 0, 0); END""",
    f"""CREATE TEMP TRIGGER member_changed AFTER UPDATE ON main.members BEGIN
    {_NOTE} (3, -1, '', old.seq, old.node, x'', x'', 0, 0);
    {_NOTE} (3, 1, '', new.seq, new.node, x'', x'', 0, 0); END""",
    f"""CREATE TEMP TRIGGER member_dropped AFTER DELETE ON main.members BEGIN
    {_NOTE} (3, -1, '', old.seq, old.node, x'', x'', 0, 0); END""",
    f"""CREATE TEMP TRIGGER place_changed AFTER UPDATE ON main.places WHEN old.digest <> new.digest BEGIN
    {_NOTE} (4, 0, '', 0, '', old.digest, x'', 0, 0); END""",
    f"""CREATE TEMP TRIGGER place_dropped AFTER DELETE ON main.places BEGIN
    {_NOTE} (4, 0, '', 0, '', old.digest, x'', 0, 0); END""",
)
READ_NOTES = (  # returns one row, so SQLite releases the GIL only once
    "SELECT json_group_array(json_array(what, sign, name, stamp, node, hex(digest), hex(store), state, size)) "
    "FROM noted"
)
CLEAR_NOTES = "DELETE FROM noted"


_LIVE = int(State.LIVE)  # compared a million times in a rebuild


@dataclass(slots=True)
class Counts:
    last_hlc: int
    added: list[int] = field(default_factory=list)  # fingerprints
    removed: list[int] = field(default_factory=list)
    note: int = 0  # the id of the `unsketched` row that stores these two lists
    kinds: dict[str, tuple[int, int]] = field(default_factory=dict)  # the change in (live records, bytes)
    loose: dict[Digest, None] = field(default_factory=dict)  # digests whose chunk list may now be unneeded


class ChangeCounter:
    def __init__(self, cluster: str, node: NodeId) -> None:
        self._key = cluster_key(cluster)
        self._node = node
        self.counts = Counts(0)
        self.new_records: list[Row] = []
        self.new_holdings: list[Row] = []

    def begin(self, last_hlc: int) -> None:
        """Reset the counts for a new transaction. `last_hlc` is this node's highest committed timestamp."""
        self.counts = Counts(last_hlc)
        self.new_records, self.new_holdings = [], []

    def mark(self) -> tuple[int, int]:
        """Return the number of new records and holdings so far, so that `back_to` can undo later ones."""
        return len(self.new_records), len(self.new_holdings)

    def back_to(self, mark: tuple[int, int]) -> None:
        """Discard the rows that were added since a savepoint."""
        del self.new_records[mark[0] :], self.new_holdings[mark[1] :]

    def stamp(self, batches: Sequence[Batch]) -> None:
        """Track this node's highest timestamp in these batches, including rows that a later batch deletes."""
        for batch in batches:
            rows = batch.rows
            own = [record.hlc for record in rows.records if record.origin == self._node]
            own += [holding.seq for holding in rows.holdings if holding.node == self._node]
            own += [member.seq for member in rows.members if member.node == self._node]
            self.counts.last_hlc = max([self.counts.last_hlc, *own])

    def add(self, notes: str) -> None:
        """Count the transaction's changes: the inserted rows, and `notes`, the triggers' change log as JSON."""
        self.add_new(TableRows(self.new_records, self.new_holdings))
        self.new_records, self.new_holdings = [], []
        for what, sign, name, stamp, node, hex_digest, store, state, size in json.loads(notes):
            digest = bytes.fromhex(hex_digest)
            if what == 1:
                self._record(sign, name, stamp, node, digest, state, size)
            elif what == 2:
                if sign:
                    self._add_fingerprint(sign, fingerprint_of_holding(self._key, node, bytes.fromhex(store), digest))
            elif what == 3:
                self._add_fingerprint(sign, fingerprint_of_member(self._key, node, stamp))
            else:
                self.counts.loose[digest] = None

    def add_new(self, rows: TableRows) -> None:
        for name, hlc, origin, digest, _, size, _, state, _, _ in rows.records:
            self._record(1, name, hlc, origin, digest, state, size)
        key = self._key
        self.counts.added += [
            fingerprint_of_holding(key, node, store, digest)
            for digest, node, store, _, present in rows.holdings
            if present
        ]

    def _record(self, sign: int, name: str, hlc: int, origin: str, digest: bytes, state: int, size: int) -> None:
        counts = self.counts
        self._add_fingerprint(sign, fingerprint_of_record(self._key, name, hlc, origin, state, digest))
        if state == _LIVE:
            kind = name.partition("/")[0] if is_composite(name) else kind_in(name)  # as older releases count them
            artifacts, size_bytes = counts.kinds.get(kind, (0, 0))
            counts.kinds[kind] = (artifacts + sign, size_bytes + sign * size)
        if sign < 0:
            counts.loose[digest] = None

    def _add_fingerprint(self, sign: int, fingerprint: int) -> None:
        (self.counts.added if sign > 0 else self.counts.removed).append(fingerprint)
