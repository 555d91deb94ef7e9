"""Queries for the CLI: listings, holders and totals.

They may read many rows, so they run in the aiosqlite reader's thread. User input is always passed as a bound parameter.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

import json
import re
import sqlite3
import time
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import dataclass
from itertools import batched, pairwise
from typing import NamedTuple, cast

import aiosqlite

from protocol.catalog import Holders
from protocol.clock import COUNTER_BITS, DATED_MS_MIN
from protocol.composites import RETIRED
from protocol.errors import Code, SporeError
from protocol.names import INDEX_KIND, PART_KIND, PEERS_FOLDER, folder_name, is_folder
from protocol.retention.versions.conflicts import UNTIL
from protocol.retention.versions.lineage import NOTE
from protocol.streams.marks import DIRECTORY_MARK, is_directory
from protocol.values import (
    CONFLICT_OF,
    COPIES_ASKED,
    DIGEST_BYTES,
    MODIFIED,
    SAVED,
    SNAPSHOT_MARK,
    Digest,
    Hlc,
    NodeId,
    Place,
    Record,
)
from protocol.wire.codec import pack_value
from storage.manifest.migrations import KIND_PREFIX, WRITTEN_MS
from storage.manifest.reader_cache import ReaderCache
from storage.manifest.rows import (
    HOLDERS,
    PLACE_COLUMNS,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    columns_of,
    holders_of,
    meta_has,
    place_of,
    record_of,
    same_digest,
)

GLOB_BYTES_MAX = 1_024  # the maximum length of a name
GLOB_STARS_MAX = 8  # matching may try every split between the stars; eight keep it well below a second
DIGESTS_AT_ONCE = 500  # per statement
LIST_ROWS_MAX = 10_000  # a response of a few megabytes; callers page for more

_NEWEST = (
    "r.state = 0 AND NOT EXISTS (SELECT 1 FROM records AS n "
    "WHERE n.name = r.name AND (n.hlc, n.origin) > (r.hlc, r.origin))"
)
_COPIES = "(SELECT count(DISTINCT h.store) FROM holdings AS h WHERE h.digest = r.digest AND h.present = 1)"
_RECORD = columns_of("r", RECORD_COLUMNS)
# Explicit bounds make the index scan start after the previous page and stop after the last possible match.
_LIST = (
    f"SELECT {_RECORD}, {_COPIES} FROM records AS r WHERE r.name >= ? AND r.name < ? AND +r.name GLOB ? AND {_NEWEST} "
    "ORDER BY r.name LIMIT ?"
)
_NEWEST_OF = f"SELECT {_RECORD} FROM records AS r WHERE r.name IN (SELECT value FROM json_each(?)) AND {_NEWEST}"
# In the MessagePack bytes, a 64-bit number is the eight bytes that follow one of these keys.
_NUMBER_KEYS = [pack_value((key, 1 << 63))[:-8] for key in (SAVED, MODIFIED)]
_SAVE_TIMES = (
    "SELECT name, hlc, substr(meta, nullif(instr(meta, ?1), 0) + length(?1), 8), "
    "substr(meta, nullif(instr(meta, ?2), 0) + length(?2), 8) FROM records "
    "WHERE name >= ?3 AND name < ?4 AND +name GLOB ?5 AND state = 0 ORDER BY name DESC, hlc DESC LIMIT ?6"
)
_PLACED_AMONG = f"SELECT digest FROM places WHERE digest IN ({'?, ' * (DIGESTS_AT_ONCE - 1)}?)"
_LAST_ROWID = "SELECT coalesce(max(rowid), 0) FROM records"
_LAST = "\U0010ffff"  # sorts after every character of a name
_KINDS = "SELECT kind, artifacts, bytes FROM totals WHERE artifacts > 0 ORDER BY kind"
_STREAMS = (  # by kind; the name of an index ends in 26 characters of epoch and number
    "SELECT substr(path, 1, instr(path, '/') - 1) AS kind, count(DISTINCT stream), sum(size) FROM ("
    f"SELECT substr(name, instr(name, '/') + 1) AS path, size, CASE WHEN name < '{PART_KIND}/' "
    f"AND name NOT GLOB '{INDEX_KIND}/watch/*/spore-output-[0-9]*' "  # a run's output is part of that run
    "THEN substr(name, 1, length(name) - 26) END AS stream FROM records WHERE state = 0 AND "
    f"(name GLOB '{INDEX_KIND}/*' OR name GLOB '{PART_KIND}/*')) GROUP BY kind"
)
_STREAM_STAMPS = (
    "SELECT substr(name, instr(name, '/') + 1, length(name) - instr(name, '/') - 26) AS stream, max(hlc) FROM records "
    f"WHERE name GLOB '{INDEX_KIND}/*' OR name GLOB '{PART_KIND}/*' GROUP BY stream"
)
_DIRECTORY_INDEXES = (
    f"SELECT {RECORD_COLUMNS} FROM records WHERE name GLOB '{INDEX_KIND}/*' AND {meta_has(DIRECTORY_MARK)}"
)
_HELD = "SELECT count(*), coalesce(sum(size), 0) FROM (SELECT max(size) AS size FROM places GROUP BY digest)"
_HELD_FOR_OTHERS = (
    "SELECT coalesce(sum(size), 0) FROM (SELECT max(p.size) AS size FROM places AS p "
    "WHERE p.digest >= ? AND p.digest < ? AND NOT EXISTS "
    f"(SELECT 1 FROM records AS r WHERE {same_digest('r.digest', 'p.digest')} AND r.state = 0 AND r.origin = ?) "
    "GROUP BY p.digest)"
)
_OWN_BYTES = (
    "SELECT coalesce(sum((SELECT max(size) FROM places WHERE digest = own.digest)), 0) "
    "FROM (SELECT DISTINCT digest FROM records NOT INDEXED WHERE state = 0 AND origin = ?) AS own"
)
_HELD_AND_OWN = f"SELECT *, ({_OWN_BYTES}) FROM ({_HELD})"
_IS_DATABASE = (  # searches for the fields of `lineage.is_database`
    f"state = 0 AND name NOT GLOB '{INDEX_KIND}/*' AND ({meta_has(SNAPSHOT_MARK)} OR {meta_has(NOTE)})"
)
_IS_USERS = "NOT private AND NOT published"
# These indexes leave out ordinary replicas. They are no numbered migration, so the previous release opens the file.
# Rename an index if you change its condition.
PARTIAL_INDEXES = (
    f"CREATE INDEX IF NOT EXISTS records_of_databases ON records (name) WHERE {_IS_DATABASE}",
    "CREATE INDEX IF NOT EXISTS records_with_label ON records (name) WHERE instr(name, '~')",
    f"CREATE INDEX IF NOT EXISTS places_of_users ON places (path) WHERE {_IS_USERS}",
)
_HELD_DATABASES = (
    f"SELECT DISTINCT name FROM records AS r INDEXED BY records_of_databases WHERE {_IS_DATABASE} "
    "AND EXISTS (SELECT 1 FROM places AS p WHERE p.digest = r.digest)"
)
_USERS_PLACES = (
    f"SELECT {PLACE_COLUMNS} FROM places INDEXED BY places_of_users WHERE {_IS_USERS} AND path > ? "
    "ORDER BY path LIMIT ?"
)
_SIBLINGS = (
    "SELECT count(*), coalesce(sum(size), 0) FROM records INDEXED BY records_with_label WHERE instr(name, '~') "
    f"AND state = 0 AND {meta_has(CONFLICT_OF)} AND NOT {meta_has(UNTIL)}"
)
# The unary plus stops SQLite from doing one lookup per node. A put may have requested extra copies.
_ASKS_COPIES = meta_has(COPIES_ASKED)
_HOLDINGS = "FROM holdings AS h WHERE h.digest = r.digest AND h.present = 1"
_HELD_BY_FEW = (
    f"SELECT {_RECORD}, r.digest, "
    f"CASE WHEN NOT ({_ASKS_COPIES} OR name GLOB '{INDEX_KIND}/*' OR name GLOB '{PART_KIND}/*') "
    f"THEN {KIND_PREFIX} || origin END, (SELECT {HOLDERS} {_HOLDINGS}) "
    "FROM records AS r WHERE r.rowid > ? AND r.rowid <= ? AND r.state = 0 "
    f"AND (SELECT count(DISTINCT h.store) {_HOLDINGS} AND +h.node IN (SELECT value FROM json_each(?))) "
    f"<= CASE WHEN {_ASKS_COPIES} THEN ? ELSE ? END ORDER BY r.rowid"
)
_UNRECORDED = (
    f"SELECT {PLACE_COLUMNS} FROM places AS p WHERE NOT private AND NOT published "
    f"AND digest <> zeroblob({DIGEST_BYTES}) AND path NOT LIKE '{PEERS_FOLDER}/%' AND NOT EXISTS "
    f"(SELECT 1 FROM records AS r WHERE {same_digest('r.digest', 'p.digest')} AND r.state = 0)"
)
_WRITTEN = (
    f"SELECT {_RECORD}, EXISTS (SELECT 1 FROM places AS p WHERE p.digest = r.digest) OR {_COPIES} "
    "FROM records AS r WHERE r.rowid > ? AND r.rowid <= ? AND r.state = 0 "
    "AND (r.origin IN (SELECT value FROM json_each(?)) "
    "OR EXISTS (SELECT 1 FROM places AS p WHERE p.digest = r.digest AND NOT p.published AND NOT p.private))"
)
SLICE_ROWS = 2_000  # rows per statement: tens of milliseconds, after which other queries can run
# Digest ranges by first byte, so that other queries can run in between.
SLICE_BOUNDS = (*(bytes([first]) for first in range(256)), b"\xff" * (DIGEST_BYTES + 1))
UNSLICED_OWN_MAX = 20_000  # own versions that one statement looks up: a tenth of a second
RECOUNTED_MAX = 100_000  # with more digests, `held` answers as of the last periodic call of `held_for_others`
QUICK_SECONDS = 0.05  # faster sums are not cached
HELD_SHARE = 50  # slower sums are cached so that they take at most 1/50 of the time
_PREFIX = "substr(name, 1, instr(name, '/') + max(instr(substr(name, instr(name, '/') + 1), '/') - 1, -1))"
# Skips from prefix to prefix along the index `records_by_age`, and reads one record for each.
_NEWEST_BELOW = (
    "WITH RECURSIVE below(prefix) AS ("
    f"SELECT (SELECT {_PREFIX} FROM records WHERE state = 0 ORDER BY {_PREFIX} LIMIT 1) UNION ALL "
    f"SELECT (SELECT {_PREFIX} FROM records WHERE state = 0 AND {_PREFIX} > prefix ORDER BY {_PREFIX} LIMIT 1) "
    "FROM below WHERE prefix IS NOT NULL LIMIT ?) "
    f"SELECT prefix, {_RECORD} FROM below JOIN records AS r ON (r.name, r.hlc, r.origin) = ("
    f"SELECT name, hlc, origin FROM records WHERE state = 0 AND {_PREFIX} = below.prefix ORDER BY hlc DESC LIMIT 1)"
)
# Directory artifacts have an internal name prefix, so the index has one entry point per kind. They are scanned.
_NEWEST_FOLDERS = (
    f"SELECT prefix, {_RECORD} FROM (SELECT {_PREFIX} AS prefix, whole, max(hlc) AS stamp, origin AS writer FROM ("
    "SELECT substr(name, length(?1) + 1) AS name, name AS whole, hlc, origin FROM records "
    "WHERE records.name BETWEEN ?1 AND ?2 AND state = 0) GROUP BY prefix LIMIT ?3) "
    "JOIN records AS r ON (r.name, r.hlc, r.origin) = (whole, stamp, writer)"
)
_OF_KIND = f"FROM records WHERE state = 0 AND {KIND_PREFIX} = ?1"
_MEDIAN = f"SELECT {WRITTEN_MS} AS at {_OF_KIND} ORDER BY at LIMIT 1 OFFSET (SELECT count(*) / 2 {_OF_KIND})"
_WILD = re.compile(r"[*?\[]")
PREFIXES_MAX = 1_000  # kinds times nodes, or kinds times top-level directories


class InvalidQueryError(SporeError, ValueError):
    code = Code.INVALID_REQUEST


@dataclass(frozen=True, slots=True)
class Listed:
    """The newest version of a name, and the number of distinct stores that hold it."""

    record: Record
    copies: int


class HeldVersion(NamedTuple):
    """A version with its recorded holders. Its record is decoded only on request."""

    row: Row
    digest: Digest
    group: str | None  # the versions of a group need the same copies; a part or a put with a copy count has none
    holders: Holders

    @property
    def record(self) -> Record:
        return record_of(self.row[:RECORD_WIDTH])


@dataclass(frozen=True, slots=True)
class KindTotal:
    kind: str
    artifacts: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Totals:
    """Totals over all live versions that this node knows."""

    artifacts: int
    size_bytes: int
    kinds: tuple[KindTotal, ...]


class Queries:
    """Runs on a connection that the manifest owns. A disk failure raises `sqlite3.Error`."""

    def __init__(self, connection: aiosqlite.Connection) -> None:
        self._connection = connection
        self.cache = ReaderCache()
        self._sums: dict[object, tuple[float, list[Row], list[Row]]] = {}  # by query: expiry, data version, result
        self._large_held: tuple[int, int] | None = None

    async def list_artifacts(
        self, glob: str | None = None, *, limit: int = LIST_ROWS_MAX, after: str = ""
    ) -> tuple[Listed, ...]:
        """Return the newest version of each matching name, in name order, omitting deleted names.

        `glob` supports `*` (which also matches "/"), `?` and `[abc]`. `after` is the last name of the previous page.
        Raises `InvalidQueryError`.
        """
        pattern = check_glob(glob)
        beginning = _WILD.split(pattern, maxsplit=1)[0]
        first = max(beginning, f"{after}\0")
        rows = await self._rows(_LIST, (first, beginning + _LAST, pattern, max(0, min(limit, LIST_ROWS_MAX))))
        return tuple(Listed(record_of(row[:RECORD_WIDTH]), row[RECORD_WIDTH]) for row in rows)

    async def all_artifacts(self, glob: str | None = None, page: int = 1_000) -> AsyncIterator[tuple[Listed, ...]]:
        """Yield all pages of `list_artifacts`: files first, then directory artifacts. Each page is a separate read."""
        told: set[str] = set()  # a pattern that starts with a star matches directories in both passes
        for pattern in (glob, folder_name(glob)) if glob else (glob,):
            after = ""
            while listed := await self.list_artifacts(pattern, limit=page, after=after):
                after = listed[-1].record.name
                yield tuple(each for each in listed if each.record.name not in told)
                told |= {each.record.name for each in listed if is_folder(each.record.name)}

    async def save_times(self, glob: str) -> AsyncIterator[list[tuple[str, Hlc]]]:
        """Yield pages of (name, upper bound of `clock.saved_stamp`) for the live versions that match a glob.

        This decodes no record. Names descend, because later saves usually have higher numbers. Raises
        `InvalidQueryError`.
        """
        checked = check_glob(glob)
        for pattern in (folder_name(checked), checked):
            beginning = _WILD.split(pattern, maxsplit=1)[0]
            end = beginning + _LAST
            while rows := await self._rows(_SAVE_TIMES, (*_NUMBER_KEYS, beginning, end, pattern, LIST_ROWS_MAX)):
                end = rows[-1][0]
                yield [(name, _saved_by(hlc, saved, mtime_ns)) for name, hlc, saved, mtime_ns in rows]

    async def newest_of(self, names: list[str]) -> list[Record]:
        """Return the newest version of each of these names, omitting deleted names."""
        return await self._records(_NEWEST_OF, json.dumps(names))

    async def held_by_few(
        self, after: int, nodes: Collection[NodeId], few: int, asked: int
    ) -> tuple[list[HeldVersion], int | None]:
        """Return a page of the live versions that at most `few` stores of `nodes` hold, and the next cursor.

        For versions put with a copy count, the limit is `asked`. Begin with `after=0`; the cursor is None at the end.
        """
        [(last,)] = await self._rows(_LAST_ROWID)
        until = after + SLICE_ROWS
        rows = await self._rows(_HELD_BY_FEW, (after, until, json.dumps(sorted(nodes)), asked, few))
        found = [HeldVersion(row, row[-3], row[-2], holders_of(row[-1])) for row in rows]
        return found, until if until < last else None

    async def written_by(self, nodes: Collection[NodeId]) -> AsyncIterator[list[tuple[Record, bool]]]:
        """Yield pages of (live version, whether a copy exists), if `nodes` wrote it or a local user's file has it."""
        [(last,)] = await self._rows(_LAST_ROWID)
        for after in range(0, last, SLICE_ROWS):
            rows = await self._rows(_WRITTEN, (after, after + SLICE_ROWS, json.dumps(sorted(nodes))))
            yield [(record_of(row[:RECORD_WIDTH]), bool(row[-1])) for row in rows]

    async def newest_below(self) -> tuple[tuple[str, Record], ...]:
        """Return (prefix, newest live version) for each name prefix of two components, such as `<kind>/<node>`."""
        folders = folder_name("")
        rows = [row for row in await self._rows(_NEWEST_BELOW, (PREFIXES_MAX + 1,)) if not is_folder(row[0])]
        rows += await self._rows(_NEWEST_FOLDERS, (folders, folders + _LAST, PREFIXES_MAX + 1))
        return tuple((row[0], record_of(row[1 : 1 + RECORD_WIDTH])) for row in rows)

    async def newest_in(self, prefix: str, limit: int) -> list[Record]:
        """Return the newest live records below a prefix. An index serves the prefixes of two components."""
        below = f"{_PREFIX} = ?1" if prefix.count("/") == 1 else "name > ?1 || '/' AND name < ?1 || '0'"
        statement = f"SELECT {RECORD_COLUMNS} FROM records WHERE state = 0 AND {below} ORDER BY hlc DESC LIMIT ?2"
        return await self._records(statement, prefix, limit)

    async def totals(self) -> Totals:
        """Return the totals per kind. A stream counts once, with the bytes of all its parts.

        Those of plain artifacts are maintained incrementally, and those of streams are cached if there are many.
        """
        sums = {kind: (count, size) for kind, count, size in await self._rows(_KINDS)}
        if any([sums.pop(INDEX_KIND, None), sums.pop(PART_KIND, None)]):
            for kind, count, size in await self._cached(_STREAMS):
                plain = sums.get(kind, (0, 0))
                sums[kind] = (plain[0] + count, plain[1] + size)
        kinds = tuple(KindTotal(kind, *sums[kind]) for kind in sorted(sums))
        return Totals(sum(kind.artifacts for kind in kinds), sum(kind.size_bytes for kind in kinds), kinds)

    async def median_ms(self, prefix: str) -> int | None:
        """Return the median time of the live records below a prefix of `Catalog.oldest`, or None if most have none."""
        rows = await self._cached(_MEDIAN, f"{prefix}/")
        return int(rows[0][0]) if rows and rows[0][0] >= DATED_MS_MIN else None

    async def stream_stamps(self) -> list[Row]:
        """Return each stream's name, with the timestamp of its newest part or index."""
        return await self._rows(_STREAM_STAMPS)

    async def directory_indexes(self) -> list[Record]:
        """Return the snapshots of all directory artifacts."""
        return list(filter(is_directory, await self._records(_DIRECTORY_INDEXES)))

    async def held(self) -> tuple[int, int]:
        """Return the number and total size of the distinct digests in the local store."""
        return self._large_held or await self._sum(_HELD)

    async def held_databases(self) -> list[str]:
        """Return the names of the databases of which this node stores a whole version."""
        return [row[0] for row in await self._rows(_HELD_DATABASES)]

    async def siblings(self) -> tuple[int, int]:
        """Return the number and total size of the conflict copies, without the versions kept after a shrink."""
        return await self._sum(_SIBLINGS)

    async def _sum(self, statement: str) -> tuple[int, int]:
        count, size_bytes = (await self._cached(statement))[0]
        return count, size_bytes

    async def _cached(self, statement: str, *parameters: str) -> list[Row]:
        """Run a query over a whole table, and reuse the result until the next commit, or longer if it was slow."""
        version = await self._rows("PRAGMA data_version")
        until, known_version, known = self._sums.get((statement, parameters), (0.0, [], []))
        began = time.monotonic()
        if began < until or version == known_version:
            return known
        known, ended = await self._rows(statement, parameters), time.monotonic()
        until = ended + HELD_SHARE * (ended - began) if ended - began > QUICK_SECONDS else 0.0
        self._sums[statement, parameters] = (until, version, known)
        return known

    async def beginning(self, prefix: str) -> tuple[Record, ...]:
        """Return the newest live version of every name with this prefix."""
        rows = await self._rows(_LIST, (prefix, prefix + _LAST, "*", -1))  # a negative limit means no limit
        return tuple(record_of(row[:RECORD_WIDTH]) for row in rows)

    async def deleted_not_dropped(self, text: str = "") -> list[Record]:
        """Return the versions that have a newer tombstone and are not removed yet, whose names contain a text."""
        statement = (
            f"SELECT DISTINCT {_RECORD} FROM records AS t CROSS JOIN records AS r "
            "WHERE t.state <> 0 AND instr(t.name, ?) AND r.name = t.name AND r.hlc < t.hlc AND r.state = 0"
        )
        return await self._records(statement, text)

    async def deletions(self, since: Hlc, text: str) -> list[Record]:
        """Return the tombstones and the retirements after a timestamp, whose names contain a text."""
        recent = f"SELECT {_RECORD} FROM records AS r WHERE r.hlc > ?1 AND instr(r.name, ?2)"
        retirements = f"r.name > '{RETIRED}/' AND r.name < '{RETIRED}0'"
        statement = f"{recent} AND r.state <> 0 UNION ALL {recent} AND {retirements}"
        return await self._records(statement, since, text)

    async def held_for_others(self, node: NodeId) -> int:
        """Return the bytes stored here for other nodes: content of which `node` is not the origin."""
        if not await self._rows("SELECT 1 FROM records WHERE origin = ? LIMIT 1 OFFSET ?", (node, UNSLICED_OWN_MAX)):
            sums: list[tuple[int, int, int]] = await self._rows(_HELD_AND_OWN, (node,))
            [(count, size_bytes, own_bytes)] = sums
            self._large_held = (count, size_bytes) if count > RECOUNTED_MAX else None
            return size_bytes - own_bytes
        self._large_held = None
        total = 0
        for first, end in pairwise(SLICE_BOUNDS):
            [(size_bytes,)] = await self._rows(_HELD_FOR_OTHERS, (first, end, node))
            total += size_bytes
        return total

    async def places_of(self, digest: Digest) -> list[Place]:
        return await self._places(f"SELECT {PLACE_COLUMNS} FROM places WHERE digest = ?", digest)

    async def unrecorded_places(self) -> list[Place]:
        """Return the locations of users' own files whose content matches no live version."""
        self.cache.note_pass()
        return await self._places(_UNRECORDED)

    async def recorded(self, digests: Collection[Digest]) -> frozenset[Digest]:
        """Return the digests that have a local location."""
        found: set[Digest] = set()
        asked = list(digests)
        for page in batched(asked, DIGESTS_AT_ONCE, strict=False):
            padding = page[-1:] * (DIGESTS_AT_ONCE - len(page))  # each length would leave another prepared statement
            found.update(digest for (digest,) in await self._rows(_PLACED_AMONG, page + padding))
        return frozenset(found)

    async def count_places(self) -> tuple[int, int]:
        count, size_bytes = (await self._rows("SELECT count(*), coalesce(sum(size), 0) FROM places"))[0]
        return count, size_bytes

    async def places(self, after: str, limit: int) -> tuple[Place, ...]:
        statement = f"SELECT {PLACE_COLUMNS} FROM places WHERE path > ? ORDER BY path LIMIT ?"
        return tuple(await self._places(statement, after, limit))

    async def users_places(self, after: str, limit: int) -> list[Place]:
        """Return a page of the locations that are neither replicas nor private copies."""
        return await self._places(_USERS_PLACES, after, limit)

    async def _records(self, statement: str, *parameters: object) -> list[Record]:
        return list(map(record_of, await self._rows(statement, parameters)))

    async def _places(self, statement: str, *parameters: object) -> list[Place]:
        return list(map(place_of, await self._rows(statement, parameters)))

    async def _rows(self, statement: str, parameters: Iterable[object] = ()) -> list[Row]:
        try:
            if pragma := self.cache.resizing():
                await self._connection.execute_fetchall(pragma)
            return cast(list[Row], await self._connection.execute_fetchall(statement, parameters))
        except UnicodeEncodeError:
            return []  # invalid UTF-8 matches no row
        except sqlite3.ProgrammingError as error:
            raise InvalidQueryError(
                f"the manifest cannot be queried ({error}): retry when the agent is running"
            ) from error


def _saved_by(hlc: Hlc, saved: bytes | None, mtime_ns: bytes | None) -> Hlc:
    if saved:
        return int.from_bytes(saved)
    return (int.from_bytes(mtime_ns) // 1_000_000) << COUNTER_BITS if mtime_ns else hlc


def check_glob(glob: str | None) -> str:
    """Validate that a pattern is cheap enough to match against a million names. None matches all."""
    if not glob:
        return "*"
    try:
        length = len(glob.encode())
    except UnicodeEncodeError:
        raise InvalidQueryError(f"pattern {ascii(glob)[:80]} is not valid UTF-8: check its encoding") from None
    if length > GLOB_BYTES_MAX or glob.count("*") > GLOB_STARS_MAX:
        raise InvalidQueryError(
            f"pattern {glob[:40]!r} is too long: use at most {GLOB_BYTES_MAX} bytes and {GLOB_STARS_MAX} stars"
        )
    return glob
