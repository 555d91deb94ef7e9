"""Translates batches into SQL statements, and defines when a row replaces another.

Batches apply in order, each with its deletions first. The rules are in the ON CONFLICT clauses, so no caller can bypass
them:

- A record replaces one with the same key only if its state is higher (live < deleted < expired).
- A holding or member replaces another only if its sequence number is higher.
- A location replaces the location with the same path.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from protocol.values import Batch, Holding, Place, Record, RecordKey, Rows
from storage.manifest.rows import (
    HOLDING_COLUMNS,
    HOLDING_WIDTH,
    MEMBER_COLUMNS,
    PLACE_COLUMNS,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    holding_row,
    member_row,
    place_row,
    record_row,
)

Statement = tuple[str, Iterable[Row]]  # the arguments of executemany


def _marks(count: int) -> str:
    return ", ".join("?" * count)


def _put(table: str, columns: str, *key: str) -> str:
    """Build an upsert. SQLite before 3.35, as in RHEL 9, requires the conflict key to be named."""
    names = columns.split(", ")
    replaced = ", ".join(f"{name} = excluded.{name}" for name in names if name not in key)
    inserted = f"INSERT INTO {table} ({columns}) VALUES ({_marks(len(names))})"
    return f"{inserted} ON CONFLICT ({', '.join(key)}) DO UPDATE SET {replaced}"


_FORGET_RECORD = "DELETE FROM records WHERE name = ? AND hlc = ? AND origin = ?"
_FORGET_PLACE = "DELETE FROM places WHERE path = ?"
_FORGET_WITHDRAWN = "DELETE FROM holdings WHERE digest = ? AND node = ? AND store = ? AND present = 0"
_FORGET_MEMBER = "DELETE FROM members WHERE node = ? AND seq <= ?"
PUT_RECORD = _put("records", RECORD_COLUMNS, "name", "hlc", "origin") + " WHERE excluded.state > records.state"
PUT_HOLDING = _put("holdings", HOLDING_COLUMNS, "digest", "node", "store") + " WHERE excluded.seq > holdings.seq"
# For rows that are known to be new. A failure aborts the transaction anyway, so OR FAIL saves the statement journal.
ADD_RECORD = f"INSERT OR FAIL INTO records ({RECORD_COLUMNS}) VALUES ({_marks(RECORD_WIDTH)})"
ADD_HOLDING = f"INSERT OR FAIL INTO holdings ({HOLDING_COLUMNS}) VALUES ({_marks(HOLDING_WIDTH)})"
_PUT_MEMBER = _put("members", MEMBER_COLUMNS, "node") + " WHERE excluded.seq > members.seq"
_PUT_PLACE = _put("places", PLACE_COLUMNS, "path")


def statements(batches: Sequence[Batch]) -> list[Statement]:
    """Return one `executemany` per table and operation, for any number of batches. Some may have no rows."""
    forgotten, records = _net_records(batches)
    dropped, places = _net_places(batches)
    return [
        (_FORGET_RECORD, forgotten),
        (_FORGET_PLACE, dropped),
        (PUT_RECORD, map(record_row, records)),
        *_of_holdings(batches),
        *_of_members(batches),
        (_PUT_PLACE, map(place_row, places)),
    ]


def _net_records(batches: Sequence[Batch]) -> tuple[list[RecordKey], Iterable[Record]]:
    """Return the keys to delete and the records to write afterwards, equivalent to applying the batches in order."""
    if not any(batch.forget_records for batch in batches):
        return [], chain.from_iterable(batch.rows.records for batch in batches)
    forgotten: dict[RecordKey, None] = {}
    puts: dict[RecordKey, list[Record]] = {}
    for batch in batches:
        for key in batch.forget_records:
            forgotten[key] = None
            puts.pop(key, None)
        for record in batch.rows.records:
            puts.setdefault(record.key, []).append(record)
    return list(forgotten), chain.from_iterable(puts.values())


def _of_holdings(batches: Sequence[Batch]) -> Iterator[Statement]:
    """Yield holding statements in batch order, because a later batch may restore a deleted holding."""
    stated: list[Holding] = []
    for batch in batches:
        if batch.forget_holdings:
            yield PUT_HOLDING, map(holding_row, stated)
            yield _FORGET_WITHDRAWN, batch.forget_holdings
            stated = []
        stated += batch.rows.holdings
    yield PUT_HOLDING, map(holding_row, stated)


def _of_members(batches: Sequence[Batch]) -> Iterator[Statement]:
    for batch in batches:
        if batch.forget_members:
            yield _FORGET_MEMBER, [(member.node, member.seq) for member in batch.forget_members]
        if batch.rows.members:
            yield _PUT_MEMBER, map(member_row, batch.rows.members)


def _net_places(batches: Sequence[Batch]) -> tuple[list[tuple[str]], list[Place]]:
    """Return the paths to delete and the locations to write. The last change of each path wins."""
    last_change: dict[str, Place | None] = {}
    for batch in batches:
        for path in batch.forget_places:
            last_change[path] = None
        for place in batch.places:
            last_change[place.path] = place
    dropped = [(path,) for path, place in last_change.items() if place is None]
    return dropped, [place for place in last_change.values() if place]


def single_rows(batch: Batch) -> Iterator[tuple[object, Batch]]:
    """Split a batch into single-row batches, in the order in which the rows apply."""
    for key in batch.forget_records:
        yield key, Batch(forget_records=(key,))
    for path in batch.forget_places:
        yield path, Batch(forget_places=(path,))
    for forgotten in batch.forget_holdings:
        yield forgotten, Batch(forget_holdings=(forgotten,))
    for member in batch.forget_members:
        yield member, Batch(forget_members=(member,))
    for record in batch.rows.records:
        yield record, Batch(rows=Rows(records=(record,)))
    for holding in batch.rows.holdings:
        yield holding, Batch(rows=Rows(holdings=(holding,)))
    for member in batch.rows.members:
        yield member, Batch(rows=Rows(members=(member,)))
    for place in batch.places:
        yield place, Batch(places=(place,))
