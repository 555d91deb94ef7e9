"""The command line's questions to the manifest: what is listed, who holds it, how much there is.

They may read many rows, so they run in the thread of the manifest's aiosqlite reader, never on the event loop.
Patterns and names are bound parameters; no text from a user ever becomes part of a statement.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

from __future__ import annotations

import json
import re
import sqlite3
import time
from collections.abc import AsyncIterator, Collection, Iterable
from dataclasses import dataclass
from itertools import pairwise

import aiosqlite

from protocol.catalog import HOLDERS_MAX
from protocol.errors import Code, SporeError
from protocol.names import PEERS_FOLDER, folder_name, is_folder
from protocol.values import CONFLICT_OF, COPIES_ASKED, DIGEST_BYTES, Digest, Holding, Member, NodeId, Place, Record
from protocol.wire.codec import pack_value
from storage.manifest.rows import (
    HOLDING_WIDTH,
    MEMBER_COLUMNS,
    PLACE_COLUMNS,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    holding_of,
    member_of,
    place_of,
    record_of,
    same_digest,
)

GLOB_BYTES_MAX = 1_024  # as long as a name may be
GLOB_STARS_MAX = 8  # matching may try every split of a name between the stars: eight keep it far below a second
DIGESTS_AT_ONCE = 500  # in one statement
LIST_ROWS_MAX = 10_000  # one answer of a few megabytes; more is asked for by offset

_NEWEST = (
    "r.state = 0 AND NOT EXISTS (SELECT 1 FROM records AS n "
    "WHERE n.name = r.name AND (n.hlc, n.origin) > (r.hlc, r.origin))"
)
_COPIES = "(SELECT count(DISTINCT h.store) FROM holdings AS h WHERE h.digest = r.digest AND h.present = 1)"
_RECORD = ", ".join(f"r.{column}" for column in RECORD_COLUMNS.split(", "))
_MEMBER = ", ".join(f"m.{column}" for column in MEMBER_COLUMNS.split(", "))
# The bounds are given, not left to GLOB: so a page begins where the last one ended, and ends with what can match.
_LIST = (
    f"SELECT {_RECORD}, {_COPIES} FROM records AS r WHERE r.name >= ? AND r.name < ? AND +r.name GLOB ? AND {_NEWEST} "
    "ORDER BY r.name LIMIT ?"
)
_LAST = "\U0010ffff"  # sorts behind every character of a name
_WHERE = (
    f"SELECT {_RECORD}, (SELECT count(*) FROM records AS v WHERE v.name = r.name AND v.state = 0) "
    f"FROM records AS r WHERE r.name = ? AND {_NEWEST}"
)
_HOLDERS = (
    f"SELECT h.digest, h.node, h.store, h.seq, h.present, {_MEMBER} FROM holdings AS h "
    "LEFT JOIN members AS m ON m.node = h.node WHERE h.digest = ? AND h.present = 1 "
    f"ORDER BY h.node, h.store LIMIT {HOLDERS_MAX}"
)
_KINDS = "SELECT kind, artifacts, bytes FROM totals WHERE artifacts > 0 ORDER BY kind"
_HELD = "SELECT count(*), coalesce(sum(size), 0) FROM (SELECT max(size) AS size FROM places GROUP BY digest)"
_HELD_FOR_OTHERS = (
    "SELECT coalesce(sum(size), 0) FROM (SELECT max(p.size) AS size FROM places AS p "
    "WHERE p.digest >= ? AND p.digest < ? AND NOT EXISTS "
    f"(SELECT 1 FROM records AS r WHERE {same_digest('r.digest', 'p.digest')} AND r.state = 0 AND r.origin = ?) "
    "GROUP BY p.digest)"
)
_SIBLINGS = (  # the field is there, whatever it says; MessagePack writes it so
    "SELECT count(*), coalesce(sum(size), 0) FROM records "
    f"WHERE state = 0 AND instr(name, '~') AND instr(meta, X'{pack_value(CONFLICT_OF).hex()}')"
)
# The sign keeps SQLite from looking for each node by itself. Whoever put a version may have asked for more copies.
_HELD_BY_FEW = (
    f"SELECT {_RECORD}, (SELECT count(DISTINCT h.store) FROM holdings AS h WHERE h.digest = r.digest AND h.present = 1 "
    "AND +h.node IN (SELECT value FROM json_each(?))) AS there FROM records AS r "
    "WHERE r.rowid > ? AND r.rowid <= ? AND r.state = 0 "
    f"AND there <= CASE WHEN instr(r.meta, X'{pack_value(COPIES_ASKED).hex()}') THEN ? ELSE ? END ORDER BY r.rowid"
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
SLICE_ROWS = 2_000  # looked at by one statement: a few hundredths of a second, then other questions have their turn
SLICES = 256  # of all digests, by their first byte: other questions come between, however many files there are
QUICK_SECONDS = 0.05  # a count that takes no longer is made for each question
HELD_SHARE = 50  # counting such sums takes at most one part in so many of the time
_PREFIX = "substr(name, 1, instr(name, '/') + max(instr(substr(name, instr(name, '/') + 1), '/') - 1, -1))"
# Jumps from one prefix to the next along the index `records_by_age`, and reads one record below each.
_NEWEST_BELOW = (
    "WITH RECURSIVE below(prefix) AS ("
    f"SELECT (SELECT {_PREFIX} FROM records WHERE state = 0 ORDER BY {_PREFIX} LIMIT 1) UNION ALL "
    f"SELECT (SELECT {_PREFIX} FROM records WHERE state = 0 AND {_PREFIX} > prefix ORDER BY {_PREFIX} LIMIT 1) "
    "FROM below WHERE prefix IS NOT NULL LIMIT ?) "
    f"SELECT prefix, {_RECORD} FROM below JOIN records AS r ON (r.name, r.hlc, r.origin) = ("
    f"SELECT name, hlc, origin FROM records WHERE state = 0 AND {_PREFIX} = below.prefix ORDER BY hlc DESC LIMIT 1)"
)
# Before a folder's name stands a word of ours, so that index has one prefix for all of a kind. These are read through.
_NEWEST_FOLDERS = (
    f"SELECT prefix, {_RECORD} FROM (SELECT {_PREFIX} AS prefix, whole, max(hlc) AS stamp, origin AS writer FROM ("
    "SELECT substr(name, length(?1) + 1) AS name, name AS whole, hlc, origin FROM records "
    "WHERE records.name BETWEEN ?1 AND ?2 AND state = 0) GROUP BY prefix LIMIT ?3) "
    "JOIN records AS r ON (r.name, r.hlc, r.origin) = (whole, stamp, writer)"
)
_WILD = re.compile(r"[*?\[]")
PREFIXES_MAX = 1_000  # kinds times nodes, or times first folders


class InvalidQueryError(SporeError, ValueError):
    """A question that cannot be asked this way; one sentence says why and what to do."""

    code = Code.INVALID_REQUEST


@dataclass(frozen=True, slots=True)
class Listed:
    """The newest version of a name, and in how many distinct stores its bytes are."""

    record: Record
    copies: int


@dataclass(frozen=True, slots=True)
class Holder:
    """Who says to hold a digest; `member` is None for a node that was never heard of itself."""

    holding: Holding
    member: Member | None


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """The newest version of one name, how many live versions it has, and every holder of the newest."""

    record: Record
    versions: int
    holders: tuple[Holder, ...]


@dataclass(frozen=True, slots=True)
class KindTotal:
    kind: str
    artifacts: int
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Totals:
    """All live records of the cluster as this node knows them, every version counted."""

    artifacts: int
    size_bytes: int
    kinds: tuple[KindTotal, ...]


class Queries:
    """Asked over a connection that the manifest opens and closes. `sqlite3.Error` passes through: the disk failed."""

    def __init__(self, connection: aiosqlite.Connection) -> None:
        self._connection = connection
        self._sums: dict[str, tuple[float, tuple[int, int]]] = {}  # by statement: until when it is not asked anew

    async def list_artifacts(
        self,
        glob: str | None = None,
        *,
        limit: int = LIST_ROWS_MAX,
        after: str = "",
    ) -> tuple[Listed, ...]:
        """The newest version of every name that matches, by name; names whose newest version is deleted are left out.

        `glob` knows `*` (any characters, "/" too), `?` and `[abc]`. `after` is the last name of the page before. Raises
        `InvalidQueryError`.
        """
        pattern = check_glob(glob)
        beginning = _WILD.split(pattern, maxsplit=1)[0]
        first = max(beginning, f"{after}\0") if after else beginning
        rows = await self._rows(_LIST, (first, beginning + _LAST, pattern, max(0, min(limit, LIST_ROWS_MAX))))
        return tuple(Listed(record_of(row[:RECORD_WIDTH]), int(row[RECORD_WIDTH])) for row in rows)

    async def all_artifacts(self, glob: str | None = None, page: int = 1_000) -> AsyncIterator[tuple[Listed, ...]]:
        """The same, page by page, each as things stand when it is read; files that match, then folders that users call
        so. Raises `InvalidQueryError` at the first."""
        told: set[str] = set()  # a glob that begins with a star matches both
        for pattern in (glob, folder_name(glob)) if glob else (glob,):
            after = ""
            while listed := await self.list_artifacts(pattern, limit=page, after=after):
                after = listed[-1].record.name
                yield tuple(each for each in listed if each.record.name not in told)
                told |= {each.record.name for each in listed if is_folder(each.record.name)}

    async def held_by_few(
        self, after: int, nodes: Collection[NodeId], few: int, asked: int
    ) -> tuple[tuple[Listed, ...], int | None]:
        """Of the next slice of all versions the live ones that at most `few` stores of these nodes hold (`asked`, where
        whoever put it has asked for a number), and where to go on, None at the end. Begin with 0."""
        last = int((await self._rows("SELECT coalesce(max(rowid), 0) FROM records"))[0][0])
        until = after + SLICE_ROWS
        rows = await self._rows(_HELD_BY_FEW, (json.dumps(sorted(nodes)), after, until, asked, few))
        found = tuple(Listed(record_of(row[:RECORD_WIDTH]), int(row[RECORD_WIDTH])) for row in rows)
        return found, until if until < last else None

    async def written_by(self, nodes: Collection[NodeId]) -> AsyncIterator[list[tuple[Record, bool]]]:
        """In pages, the live versions of these origins, and those that a user's own file here has: each with whether it
        lies here or is held by anybody."""
        last = int((await self._rows("SELECT coalesce(max(rowid), 0) FROM records"))[0][0])
        for after in range(0, last, SLICE_ROWS):
            rows = await self._rows(_WRITTEN, (after, after + SLICE_ROWS, json.dumps(sorted(nodes))))
            yield [(record_of(row[:RECORD_WIDTH]), bool(row[-1])) for row in rows]

    async def where(self, name: str) -> Whereabouts | None:
        """Every holder of the newest version of a name, by (node, store); None when there is no such live name."""
        found = await self._rows(_WHERE, (name,))
        if not found:
            return None
        record = record_of(found[0][:RECORD_WIDTH])
        rows = await self._rows(_HOLDERS, (record.digest,))
        return Whereabouts(record, int(found[0][RECORD_WIDTH]), tuple(map(_holder, rows)))

    async def newest_below(self) -> tuple[tuple[str, Record], ...]:
        """For each kind and first folder (or origin) below it: that prefix, and the newest live version there. One
        that has files and folders stands twice."""
        folders = folder_name("")
        rows = [row for row in await self._rows(_NEWEST_BELOW, (PREFIXES_MAX + 1,)) if not is_folder(str(row[0]))]
        rows += await self._rows(_NEWEST_FOLDERS, (folders, folders + _LAST, PREFIXES_MAX + 1))
        return tuple((str(row[0]), record_of(row[1 : 1 + RECORD_WIDTH])) for row in rows)

    async def totals(self) -> Totals:
        """Kept while rows change, so that asking costs the same with ten records and with a million."""
        kinds = tuple(KindTotal(str(kind), int(count), int(size)) for kind, count, size in await self._rows(_KINDS))
        return Totals(sum(kind.artifacts for kind in kinds), sum(kind.size_bytes for kind in kinds), kinds)

    async def held(self) -> tuple[int, int]:
        """(distinct digests, their bytes) that lie in our own store."""
        return await self._sum(_HELD)

    async def siblings(self) -> tuple[int, int]:
        """(versions, their bytes) that stay under names of their own, since others went on without them."""
        return await self._sum(_SIBLINGS)

    async def _sum(self, statement: str) -> tuple[int, int]:
        """A count and a size over a whole table; an answer that took long is given for a while."""
        until, known = self._sums.get(statement, (0.0, (0, 0)))
        began = time.monotonic()
        if began < until:
            return known
        count, size_bytes = (await self._rows(statement))[0]
        known, ended = (int(count), int(size_bytes)), time.monotonic()
        until = ended + HELD_SHARE * (ended - began) if ended - began > QUICK_SECONDS else 0.0
        self._sums[statement] = (until, known)
        return known

    async def beginning(self, prefix: str) -> tuple[Record, ...]:
        """The newest live version of every name that begins so."""
        rows = await self._rows(_LIST, (prefix, prefix + _LAST, "*", -1))  # SQLite: a negative limit is none
        return tuple(record_of(row[:RECORD_WIDTH]) for row in rows)

    async def deleted_not_dropped(self) -> tuple[Record, ...]:
        """Live versions below a tombstone: they were deleted just now, and retention has yet to drop them."""
        statement = (
            f"SELECT DISTINCT {_RECORD} FROM records AS t CROSS JOIN records AS r "
            "WHERE t.state <> 0 AND r.name = t.name AND r.hlc < t.hlc AND r.state = 0"
        )
        return tuple(map(record_of, await self._rows(statement)))

    async def held_for_others(self, node: NodeId) -> int:
        """Bytes in our own store of artifacts that none of ours shares; each digest once."""
        total = 0
        for first, end in _slices(SLICES):
            total += int((await self._rows(_HELD_FOR_OTHERS, (first, end, node)))[0][0])
        return total

    async def places_of(self, digest: Digest) -> list[Place]:
        """Every place with this digest, however many there are."""
        rows = await self._rows(f"SELECT {PLACE_COLUMNS} FROM places WHERE digest = ?", (digest,))
        return [place_of(row) for row in rows]

    async def unrecorded_places(self) -> list[Place]:
        """The users' own files whose bytes belong to no live version."""
        return [place_of(row) for row in await self._rows(_UNRECORDED)]

    async def recorded(self, digests: Collection[Digest]) -> frozenset[Digest]:
        """Which of these have a place in our own store."""
        found, asked = set[Digest](), list(digests)
        for first in range(0, len(asked), DIGESTS_AT_ONCE):
            page = asked[first : first + DIGESTS_AT_ONCE]
            marks = ", ".join("?" * len(page))
            found.update(
                row[0] for row in await self._rows(f"SELECT digest FROM places WHERE digest IN ({marks})", page)
            )
        return frozenset(found)

    async def count_places(self) -> tuple[int, int]:
        """(files, bytes) of our own store, as `places` lists them."""
        count, size_bytes = (await self._rows("SELECT count(*), coalesce(sum(size), 0) FROM places"))[0]
        return int(count), int(size_bytes)

    async def places(self, after: str, limit: int) -> tuple[Place, ...]:
        """A page of our own places, by path."""
        rows = await self._rows(
            f"SELECT {PLACE_COLUMNS} FROM places WHERE path > ? ORDER BY path LIMIT ?", (after, limit)
        )
        return tuple(map(place_of, rows))

    async def _rows(self, statement: str, parameters: Iterable[object] = ()) -> list[Row]:
        try:
            return [tuple(row) for row in await self._connection.execute_fetchall(statement, parameters)]
        except UnicodeEncodeError:
            return []  # a text that is not valid UTF-8 stands in no row
        except sqlite3.ProgrammingError as error:
            raise InvalidQueryError(f"this cannot be looked up ({error}): ask again once the agent runs") from error


def _slices(count: int) -> Iterable[tuple[bytes, bytes]]:
    """All digests, in so many ranges."""
    return pairwise([*(bytes([first]) for first in range(0, 256, 256 // count)), b"\xff" * (DIGEST_BYTES + 1)])


def check_glob(glob: str | None) -> str:
    """A pattern that is safe to match against a million names; None means all."""
    if not glob:
        return "*"
    try:
        length = len(glob.encode())
    except UnicodeEncodeError:
        raise InvalidQueryError(f"pattern {ascii(glob)[:80]} is not valid UTF-8: type it anew") from None
    if length > GLOB_BYTES_MAX or glob.count("*") > GLOB_STARS_MAX:
        raise InvalidQueryError(
            f"pattern {glob[:40]!r} is too long: use at most {GLOB_BYTES_MAX} bytes and {GLOB_STARS_MAX} stars"
        )
    return glob


def _holder(row: Row) -> Holder:
    member = row[HOLDING_WIDTH:]
    return Holder(holding_of(row[:HOLDING_WIDTH]), None if member[0] is None else member_of(member))
