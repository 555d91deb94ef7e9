"""Bounded lookups by key, which implement `protocol.catalog.Catalog` on one SQLite connection.

Each lookup is one indexed statement whose rows are all fetched. No read transaction stays open, so the next lookup sees
every commit. `Catalog` documents the methods that have no docstring here.

Conventions in the statements:

- `state = 0` selects live records, and `present = 1` the holdings that are not retracted.
- The names or paths below `x` are those between `x/` and `x0`, because "0" follows "/". An index serves that range.
- `%s` and `%d` mark a statement for many keys. `_rows_for_keys` inserts the placeholders and the row limit.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

import json
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from operator import itemgetter
from pathlib import Path
from typing import Any
from zlib import crc32

from protocol.caching import BoundedCache
from protocol.catalog import MANY_ROWS_MAX, SHARERS_MAX, STATEMENTS_MAX, VERSIONS_MAX, Dated, StoredPage
from protocol.chunks import packed_leaves, split_leaves
from protocol.names import FOLDER_KIND, INDEX_KIND, PART_KIND
from protocol.values import (
    DIGEST_BYTES,
    Digest,
    Holding,
    HoldingKey,
    Member,
    NodeId,
    Place,
    Record,
    RecordKey,
    State,
    StoreId,
    memory_of,
)
from storage.manifest.migrations import KIND_PREFIX, WRITTEN_MS
from storage.manifest.reader_cache import READER_CACHE_KIB, ReaderCache
from storage.manifest.rows import (
    HOLDERS,
    HOLDING_COLUMNS,
    MEMBER_COLUMNS,
    PLACE_COLUMNS,
    RECORD_COLUMNS,
    Row,
    holders_of,
    holding_of,
    member_of,
    place_of,
    record_of,
    same_digest,
)

KEYS_PER_STATEMENT = 256  # batches are powers of two, so that few distinct statements are prepared
BUSY_SECONDS = 10.0  # a second process (spore verify) may hold the write lock for a moment
LISTED_BYTES = 8 << 20  # each pruning lists its stream several times; half of this holds four busy databases

# Records.

_RECORD = f"SELECT {RECORD_COLUMNS} FROM records WHERE name = ? AND hlc = ? AND origin = ?"
_VERSIONS = f"SELECT {RECORD_COLUMNS} FROM records WHERE name = ? ORDER BY hlc DESC, origin DESC LIMIT {VERSIONS_MAX}"
_VERSIONS_OF = f"SELECT {RECORD_COLUMNS} FROM records WHERE name IN (%s) ORDER BY name, hlc DESC, origin DESC LIMIT %d"
_NAMES_BETWEEN = "SELECT 1 FROM records WHERE name BETWEEN ? AND ? LIMIT 1"
_BELOW = f"SELECT {RECORD_COLUMNS} FROM records WHERE name > ? AND name < ? ORDER BY name, hlc, origin LIMIT ?"
_SHARERS = (
    f"SELECT {RECORD_COLUMNS} FROM records WHERE {same_digest('digest', '?1')} AND state = 0 "
    f"ORDER BY rowid LIMIT {SHARERS_MAX}"  # index order, so a digest with many records (empty files) reads no more
)
# The subquery applies the limit of `_SHARERS` to each digest.
_SHARERS_AMONG = (
    f"SELECT {RECORD_COLUMNS} FROM (VALUES %s) AS asked CROSS JOIN records WHERE records.rowid IN "
    f"(SELECT r.rowid FROM records AS r WHERE {same_digest('r.digest', 'asked.column1')} AND r.state = 0 "
    f"ORDER BY r.rowid LIMIT {SHARERS_MAX}) ORDER BY name, hlc, origin LIMIT %d"
)
# The innermost query selects the records of `_SHARERS`.
_CHECKSUMS_OF = (
    "SELECT column1, (SELECT coalesce(sum(crc32(CAST(name || char(0) || hlc || char(0) || origin AS BLOB))), 0) FROM "
    f"(SELECT name, hlc, origin FROM records WHERE {same_digest('digest', 'asked.column1')} AND state = 0 "
    f"ORDER BY rowid LIMIT {SHARERS_MAX})) FROM (VALUES %s) AS asked LIMIT %d"
)
# Continues after the position (time ?2, rowid ?3), and ends before the time ?4.
_OLDEST = (
    f"SELECT {WRITTEN_MS} AS at, rowid, name FROM records WHERE state = 0 AND {KIND_PREFIX} = ?1 "
    "AND at >= ?2 AND (at > ?2 OR rowid > ?3) AND at < ?4 ORDER BY at, rowid LIMIT ?5"
)
# Skips from folder to folder along the index of names. Every name below the prefix ?1 must have a further slash.
_FOLDER = "SELECT substr(name, 1, length(?1) + instr(substr(name, length(?1) + 1) || '/', '/') - 1) FROM records"
_FOLDERS = (
    f"WITH RECURSIVE found(path) AS (SELECT ({_FOLDER} WHERE name > ?1 AND name < ?2 ORDER BY name LIMIT 1) UNION ALL "
    f"SELECT ({_FOLDER} WHERE name >= path || '0' AND name < ?2 ORDER BY name LIMIT 1) FROM found WHERE path NOTNULL) "
    "SELECT substr(path, length(?1) + 1) FROM found WHERE path NOTNULL"
)
NEAR_ROWS_MAX = 2_000  # per range, about a millisecond: a hundred checkpoints of twenty files
# Takes the last names from ?1 to ?2, and keeps those that end in ?3.
_LAST_NAMES_WITH_ENDING = f"""SELECT name FROM (
    SELECT name FROM records WHERE name >= ?1 AND name < ?2 ORDER BY name DESC LIMIT {NEAR_ROWS_MAX}
) WHERE substr(name, length(name) - length(?3) + 1) = ?3"""

# Holdings: the nodes' announcements that they store a digest. `statements` include the retracted ones.

_HOLDING = f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE digest = ? AND node = ? AND store = ?"
_HOLDINGS = f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE digest = ? AND present = 1 ORDER BY node, store"
_STATEMENTS = f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE digest = ? ORDER BY node, store LIMIT {STATEMENTS_MAX}"
_STATEMENTS_BY = (
    f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE digest = ? AND node IN (SELECT value FROM json_each(?)) "
    "ORDER BY node, store"
)
_STATEMENTS_OF = f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE digest IN (%s) ORDER BY digest, node, store LIMIT %d"
_DIGESTS_BETWEEN = "SELECT 1 FROM holdings WHERE digest BETWEEN ? AND ? LIMIT 1"
# `held_in` first replaces the braces by the store's id.
_HELD_IN = "SELECT DISTINCT digest FROM holdings WHERE digest IN (%s) AND present = 1 AND store = X'{}' LIMIT %d"
# A page of the digests that have holdings, and whether a live record has each.
_HELD_AFTER = (
    f"SELECT h.digest, EXISTS (SELECT 1 FROM records AS r WHERE {same_digest('r.digest', 'h.digest')} AND r.state = 0) "
    "FROM (SELECT DISTINCT digest FROM holdings WHERE digest > ? ORDER BY digest LIMIT ?) AS h ORDER BY h.digest"
)

# Places: this node's files.

_PLACE = f"SELECT {PLACE_COLUMNS} FROM places WHERE path = ?"
_PLACES = f"SELECT {PLACE_COLUMNS} FROM places WHERE digest = ? ORDER BY path"
_PLACES_AT = f"SELECT {PLACE_COLUMNS} FROM places WHERE path IN (%s) LIMIT %d"
_PLACES_AMONG = f"SELECT {PLACE_COLUMNS} FROM places WHERE digest IN (%s) ORDER BY digest, path LIMIT %d"
_STORED_AMONG = "SELECT column1 FROM (VALUES %s) WHERE EXISTS (SELECT 1 FROM places WHERE digest = column1) LIMIT %d"
_STATS_OF = "SELECT digest, path, inode, size, mtime_ns FROM places WHERE digest IN (%s) LIMIT %d"
_STATS_AT = "SELECT path, inode, size, mtime_ns FROM places WHERE path IN (%s) LIMIT %d"
# Returns a single row, with all paths in a JSON array.
_PLACED_IN = "SELECT json_group_array(substr(path, length(?1) + 1)) FROM places WHERE path > ?1 AND path < ?2"
# `protocol.names.called` in SQL, as far as the kind needs it: a name without the prefix of a directory, part or index.
_NAME_STARTS = " ".join(f"WHEN r.name GLOB '{k}/*' THEN {len(k) + 2}" for k in (FOLDER_KIND, PART_KIND, INDEX_KIND))
_VISIBLE_NAME = f"substr(r.name, CASE {_NAME_STARTS} ELSE 1 END)"
# The size and the last digest of a page of locally stored digests.
_STORED_END = (
    "SELECT count(*), max(digest) FROM (SELECT DISTINCT digest FROM places WHERE digest > ? ORDER BY digest LIMIT ?)"
)
# The rows of that page: the digest, a live record's origin and kind, and the holders.
_STORED = (
    f"SELECT DISTINCT p.digest, r.origin, substr({_VISIBLE_NAME}, 1, instr({_VISIBLE_NAME} || '/', '/') - 1), "
    f"(SELECT {HOLDERS} FROM holdings WHERE digest = p.digest AND present = 1) "
    "FROM (SELECT DISTINCT digest FROM places WHERE digest > ? AND digest <= ?) AS p "
    f"CROSS JOIN records AS r WHERE {same_digest('r.digest', 'p.digest')} AND r.state = 0"
)

# Members, facts and chunk lists.

_MEMBER = f"SELECT {MEMBER_COLUMNS} FROM members WHERE node = ?"
_MEMBERS = f"SELECT {MEMBER_COLUMNS} FROM members ORDER BY node"
_FACT = "SELECT value FROM facts WHERE key = ?"
_LEAVES = "SELECT leaves FROM chunks WHERE digest = ?"
# A list has 3.2 MB per 100 GiB, so a page has NULL for a long one, which is then read alone.
_LEAVES_PAGE = (
    "SELECT digest, CASE WHEN length(leaves) <= 65536 THEN leaves END FROM chunks WHERE digest > ? "
    "ORDER BY digest LIMIT 16"
)


def connect_reader(path: Path, *, any_thread: bool = False) -> sqlite3.Connection:
    """Open a read-only connection. With `any_thread`, the caller must serialize access."""
    connection = sqlite3.connect(
        path.absolute().as_uri() + "?mode=ro",
        uri=True,
        isolation_level=None,
        timeout=BUSY_SECONDS,
        check_same_thread=not any_thread,
    )
    try:
        connection.execute("PRAGMA query_only=1")
        connection.execute(f"PRAGMA cache_size=-{READER_CACHE_KIB}")
    except sqlite3.Error:
        connection.close()
        raise
    return connection


_only_column: Callable[[Row], Any] = itemgetter(0)
_listed_records: BoundedCache[Row, Record] = BoundedCache(LISTED_BYTES, memory_of)


def listed_record(row: Row) -> Record:
    """Decode a row of `records`, unless a recent listing has done so. The cache keeps no copy of the packed meta."""
    key = (*row[:-1], hash(row[-1]))  # the last column is the packed meta
    record = _listed_records.get(key)
    if record is None:
        record = record_of(row)
        _listed_records.put(key, record)
    return record


class ManifestReader:
    """Looks up manifest rows by key, for one thread. A disk failure raises `sqlite3.Error`."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._connection = connection
        self._cache = ReaderCache()
        connection.create_function("crc32", 1, crc32, deterministic=True)

    def _rows(self, statement: str, *parameters: object) -> list[Row]:
        if pragma := self._cache.resizing():
            self._connection.execute(pragma)
        try:
            return self._connection.execute(statement, parameters).fetchall()
        except UnicodeEncodeError:
            return []  # invalid UTF-8 matches no row

    def _first_value[Value](
        self, value_of: Callable[[Row], Value], statement: str, *parameters: object
    ) -> Value | None:
        rows = self._rows(statement, *parameters)
        return value_of(rows[0]) if rows else None

    def _values[Value](
        self, value_of: Callable[[Row], Value], statement: str, *parameters: object
    ) -> tuple[Value, ...]:
        return tuple(map(value_of, self._rows(statement, *parameters)))

    def record(self, key: RecordKey) -> Record | None:
        return self._first_value(record_of, _RECORD, *key)

    def versions(self, name: str) -> tuple[Record, ...]:
        return self._values(record_of, _VERSIONS, name)

    def sharers(self, digest: Digest) -> tuple[Record, ...]:
        records = self._values(listed_record, _SHARERS, digest)
        return tuple(sorted(records, key=lambda record: record.key))

    def holding(self, key: HoldingKey) -> Holding | None:
        return self._first_value(holding_of, _HOLDING, *key)

    def holdings(self, digest: Digest) -> tuple[Holding, ...]:
        return self._values(holding_of, _HOLDINGS, digest)

    def statements(self, digest: Digest) -> tuple[Holding, ...]:
        return self._values(holding_of, _STATEMENTS, digest)

    def statements_by(self, digest: Digest, nodes: Collection[NodeId]) -> tuple[Holding, ...]:
        return self._values(holding_of, _STATEMENTS_BY, digest, json.dumps(list(nodes)))

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]:
        return self._values(listed_record, _BELOW, f"{prefix}/", f"{prefix}0", limit)

    def oldest(self, prefix: str, after: Dated, before_ms: int, limit: int) -> list[Dated]:
        rows = self._rows(_OLDEST, f"{prefix}/", after.written_ms, after.serial, before_ms, limit)
        return list(map(Dated._make, rows))

    def held_after(self, after: Digest, limit: int) -> list[tuple[Digest, bool]]:
        return [(digest, bool(is_recorded)) for digest, is_recorded in self._rows(_HELD_AFTER, after, limit)]

    def folders(self, prefix: str) -> list[str]:
        """Return the next components of the names below a prefix of parts or indexes, with one lookup for each."""
        return [row[0] for row in self._rows(_FOLDERS, f"{prefix}/", f"{prefix}0")]

    def versions_of(self, names: Collection[str]) -> dict[str, tuple[Record, ...]] | None:
        if not self._any_between(_NAMES_BETWEEN, names):
            return dict.fromkeys(names, ())
        return self._values_by_key(_VERSIONS_OF, names, record_of, lambda record: record.name, VERSIONS_MAX)

    def sharers_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Record, ...]] | None:
        return self._values_by_key(_SHARERS_AMONG, digests, record_of, lambda record: record.digest, SHARERS_MAX)

    def checksums_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        self._note_question(digests)
        return dict(self._rows_for_keys(_CHECKSUMS_OF, digests))

    def statements_of(self, digests: Collection[Digest]) -> dict[Digest, tuple[Holding, ...]] | None:
        if not self._any_between(_DIGESTS_BETWEEN, digests):
            return dict.fromkeys(digests, ())
        return self._values_by_key(_STATEMENTS_OF, digests, holding_of, lambda holding: holding.digest, STATEMENTS_MAX)

    def places_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Place, ...]] | None:
        return self._values_by_key(_PLACES_AMONG, digests, place_of, lambda place: place.digest, MANY_ROWS_MAX)

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        return {place.path: place for place in map(place_of, self._rows_for_keys(_PLACES_AT, paths))}

    def stored(self, after: Digest, limit: int) -> StoredPage:
        count, last = self._rows(_STORED_END, after, limit)[0]
        next_after = last if count == limit else None  # a short page is the last one
        if next_after is not None:
            self._cache.note_pass()
        found = self._rows(_STORED, after, last or b"")
        rows = [(digest, origin, kind, holders_of(held)) for digest, origin, kind, held in found]
        return StoredPage(sorted(rows), next_after)

    def held_in(self, store: StoreId, digests: Collection[Digest]) -> list[Digest]:
        statement = _HELD_IN.format(store.hex())
        return sorted({row[0] for row in self._rows_for_keys(statement, digests)})

    def stats_of(self, digests: Collection[Digest]) -> list[tuple[Digest, str, int, int, int]]:
        """Return (digest, path, inode, size, mtime) for the local files of these digests, up to a row limit."""
        self._note_question(digests)
        return list(self._rows_for_keys(_STATS_OF, digests))

    def stats_at(self, paths: Collection[str]) -> set[tuple[str, int, int, int]]:
        """Return (path, inode, size, mtime) as recorded for these paths. An inode above 2**63 is negative here."""
        return set(self._rows_for_keys(_STATS_AT, paths))

    def _note_question(self, digests: Collection[Digest]) -> None:
        """A question about many digests is one page of an audit of a whole store."""
        if len(digests) >= KEYS_PER_STATEMENT:
            self._cache.note_pass()

    def _any_between[Key: (str, bytes)](self, statement: str, keys: Collection[Key]) -> bool:
        """Return whether any row is in the range of the keys, which saves a lookup per key if none is.

        That is common: a new node receives rows in key order, and names that were created together are adjacent.
        """
        return not keys or bool(self._rows(statement, min(keys), max(keys)))

    def _values_by_key[Key: (str, bytes), Value](
        self,
        statement: str,
        keys: Collection[Key],
        value_of: Callable[[Row], Value],
        key_of: Callable[[Value], Key],
        count_max: int,
    ) -> dict[Key, tuple[Value, ...]] | None:
        """Group rows by key, with at most `count_max` each; None if they exceed `MANY_ROWS_MAX` in all."""
        found: dict[Key, list[Value]] = {key: [] for key in keys}
        total = 0
        for value in map(value_of, self._rows_for_keys(statement, found)):
            found[key_of(value)].append(value)
            total += 1
        if total > MANY_ROWS_MAX:
            return None
        return {key: tuple(values[:count_max]) for key, values in found.items()}

    def _rows_for_keys[Key: (str, bytes)](
        self, statement: str, keys: Collection[Key], rows_max: int = MANY_ROWS_MAX
    ) -> Iterator[Row]:
        """Yield the rows of many keys in batches, and stop at one row more than `rows_max`."""
        waiting = list(keys)
        rows_left = rows_max + 1
        while waiting and rows_left > 0:
            largest_power_of_two = 1 << (len(waiting).bit_length() - 1)
            count = min(KEYS_PER_STATEMENT, largest_power_of_two)
            batch = waiting[:count]
            waiting = waiting[count:]
            placeholders = ", ".join(["(?)"] * count)
            rows = self._rows(statement % (placeholders, MANY_ROWS_MAX + 1), *batch)
            yield from rows[:rows_left]
            rows_left -= len(rows)

    def member(self, node: NodeId) -> Member | None:
        return self._first_value(member_of, _MEMBER, node)

    def members(self) -> tuple[Member, ...]:
        return self._values(member_of, _MEMBERS)

    def places(self, digest: Digest) -> tuple[Place, ...]:
        return self._values(place_of, _PLACES, digest)

    def placed_in(self, folder: str) -> set[str]:
        """Return the recorded paths below a directory, relative to it. This is much faster than a lookup for each."""
        (paths_json,) = self._rows(_PLACED_IN, f"{folder}/", f"{folder}0")[0]
        return {*json.loads(paths_json)}

    def stored_among(self, digests: Collection[Digest]) -> set[Digest]:
        """Return those of any number of digests that have a local file."""
        return {row[0] for row in self._rows_for_keys(_STORED_AMONG, digests, rows_max=len(digests))}

    def place(self, path: str) -> Place | None:
        return self._first_value(place_of, _PLACE, path)

    def fact(self, key: str) -> str | None:
        """Return a value from the node-local key-value table `facts`, or None if it is not set."""
        return self._first_value(_only_column, _FACT, key)

    def stored_leaves(self, digest: Digest) -> bytes | None:
        """Return a digest's committed chunk list as concatenated 32-byte digests."""
        return self._first_value(_only_column, _LEAVES, digest)

    def chunk_lists(self) -> Iterator[tuple[Digest, bytes]]:
        """Yield (digest, concatenated 32-byte chunk hashes) for every committed chunk list."""
        after = b""
        while rows := self._rows(_LEAVES_PAGE, after):
            for digest, leaves in rows:
                yield digest, leaves or self.stored_leaves(digest) or b""
            after, _ = rows[-1]


class ThreadLookups(ManifestReader):
    """Thread-safe lookups for the blob store, including the chunk lists that await the next commit.

    The event loop has its own connection, so it never waits for a thread that is waiting for the disk.
    """

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(connection)
        self._lock = threading.Lock()  # guards the connection
        self._waiting: dict[Digest, bytes] = {}  # the packed chunk lists that await the next commit
        self._waiting_lock = threading.Lock()

    def _rows(self, statement: str, *parameters: object) -> list[Row]:
        with self._lock:
            return super()._rows(statement, *parameters)

    def save_leaves(self, digest: Digest, leaves: Sequence[Digest]) -> None:
        """Queue a chunk list for the next commit. If a crash loses it, it is computed again."""
        if len(digest) != DIGEST_BYTES or any(len(leaf) != DIGEST_BYTES for leaf in leaves):
            raise ValueError(f"a chunk list holds digests of {DIGEST_BYTES} bytes each; verify it before saving it")
        with self._waiting_lock:
            self._waiting[digest] = bytes(packed_leaves(leaves))

    def load_leaves(self, digest: Digest) -> Sequence[Digest] | None:
        with self._waiting_lock:
            joined = self._waiting.get(digest)
        if joined is None:
            joined = self.stored_leaves(digest)
        return None if joined is None else split_leaves(joined)

    def digests_of(self, name: str) -> tuple[Digest, ...]:
        return tuple(record.digest for record in self.versions(name) if record.state is State.LIVE)

    def numbered_near(self, name: str, beginning: str, ending: str) -> set[str]:
        """Return other artifact names that consist of `beginning`, a digit, any text, and `ending`.

        The search covers the names just before `name` and also the last ones, because 900 sorts after 1000.
        """
        start = f"{beginning}0"
        ends = (name, f"{beginning}:")  # the colon sorts right after the digits
        found = {row[0] for end in ends for row in self._rows(_LAST_NAMES_WITH_ENDING, start, end, ending)}
        return found - {name}

    def waiting_leaves(self) -> dict[Digest, bytes]:
        with self._waiting_lock:
            return dict(self._waiting)

    def leaves_committed(self, written: Mapping[Digest, bytes]) -> None:
        """Dequeue committed chunk lists, except those that were replaced meanwhile."""
        with self._waiting_lock:
            for digest, joined in written.items():
                if self._waiting.get(digest) == joined:
                    del self._waiting[digest]
