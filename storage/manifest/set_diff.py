"""Finds rows by fingerprint, and compares pages of fingerprints with a peer's.

A fingerprint starts with its row's digest (see `protocol.sketch.fingerprints`), so the digest indexes find records and
holdings. Rows without content (tombstones, control records, members) are scanned, the newest control records first.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Container, Iterable, Sequence
from itertools import batched

from protocol.messages import Prints
from protocol.sketch.fingerprints import (
    PREFIXES,
    digest_bound,
    holding_fingerprint,
    member_fingerprint,
    prefix_of,
    record_fingerprint,
)
from protocol.values import NO_DIGEST, Rows, joined
from storage.manifest.rows import (
    HOLDING_COLUMNS,
    MEMBER_COLUMNS,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    columns_of,
    digest_head,
    holding_of,
    member_of,
    record_of,
    same_digest,
)

EMPTY_SPAN = (0, 0)
SEARCHED_AT_ONCE = 400  # prefixes per statement: a few milliseconds in the reader thread
NEWEST_CONTROLS = 40  # read first; a peer usually lacks only a lease or a report that was just written
PAGE_FINGERPRINTS = 2_000  # average fingerprints per page: 18 kB, and 10 ms of work for the peer
WIDEST_PREFIXES = PREFIXES >> 4  # per page, so a nearly empty manifest sends 17 messages

Read = Callable[[str, Sequence[object]], Awaitable[list[Row]]]
RowsByFingerprint = dict[int, Rows]  # rows by fingerprint

# Without INDEXED BY, SQLite 3.40 indexes `state` for a few hundred ranges, and then reads every record once per range.
_RECORDS_LIKE = (
    f"WITH wanted (low, high) AS (VALUES {{}}) SELECT {columns_of('r', RECORD_COLUMNS)} "
    "FROM wanted CROSS JOIN records AS r INDEXED BY records_live_by_digest ON r.state = 0 "
    f"AND {digest_head('r.digest')} >= wanted.low AND {digest_head('r.digest')} < wanted.high"  # bounds are prefixes
)
_HOLDINGS_LIKE = (
    f"WITH wanted (low, high) AS (VALUES {{}}) SELECT {columns_of('h', HOLDING_COLUMNS)} "
    "FROM wanted CROSS JOIN holdings AS h ON h.digest >= wanted.low AND h.digest < wanted.high AND h.present = 1"
)
_DIGEST_COLUMN = 3  # in `RECORD_COLUMNS`
_TOMBSTONES = f"SELECT {RECORD_COLUMNS} FROM records WHERE state <> 0"
_CONTROL_PAGE = (
    f"SELECT {RECORD_COLUMNS}, rowid FROM records WHERE state = 0 AND {same_digest('digest', '?1')} AND rowid < ?2 "
    "ORDER BY rowid DESC LIMIT ?3"
)
_MEMBERS = f"SELECT {MEMBER_COLUMNS} FROM members"


class SetDiff:
    """Compares the manifest's rows with a peer's by their 64-bit hashes. `read` runs an SQL statement."""

    def __init__(self, read: Read, key: bytes, count_rows: Callable[[], int], removed: Container[int] = ()) -> None:
        self._removed = removed
        self._read = read
        self._key = key
        self._count_rows = count_rows

    async def rows_of(self, fingerprints: Iterable[int]) -> AsyncIterator[Rows]:
        """Yield the rows that have these fingerprints, a few hundred at a time."""
        wanted = dict.fromkeys(fingerprints)
        prefixes = sorted({prefix_of(fingerprint) for fingerprint in wanted})
        for page in batched(prefixes, SEARCHED_AT_ONCE, strict=False):
            spans = [(prefix, prefix + 1) for prefix in page]
            found = {
                fingerprint: row for fingerprint, row in (await self._spanned(spans)).items() if fingerprint in wanted
            }
            for fingerprint in found:
                del wanted[fingerprint]
            if found:
                yield joined(found.values())
        if wanted and (bare := await self._bare(wanted)):
            yield joined(bare.values())

    async def fingerprint_pages(self) -> AsyncIterator[Prints]:
        """Yield all fingerprints in ascending order, in contiguous pages."""
        step = min(WIDEST_PREFIXES, max(1, PREFIXES * PAGE_FINGERPRINTS // (self._count_rows() + 1)))
        for first in range(0, PREFIXES, step):
            end = min(first + step, PREFIXES)
            yield Prints(first, end, tuple(sorted(await self._spanned([(first, end)]))))
        yield Prints(PREFIXES, PREFIXES + 1, tuple(sorted(await self._bare())))

    async def compare(self, page: Prints) -> tuple[Rows, tuple[int, ...]]:
        """Compare a peer's page of row hashes with ours. Return the rows it lacks, and the hashes that we lack."""
        bare = page.first >= PREFIXES
        ours = await self._bare() if bare else await self._spanned([(page.first, page.end)])
        theirs = dict.fromkeys(page.fingerprints)
        lacking = tuple(fingerprint for fingerprint in theirs if fingerprint not in ours)
        return joined(row for fingerprint, row in ours.items() if fingerprint not in theirs), lacking

    async def _spanned(self, spans: list[tuple[int, int]]) -> RowsByFingerprint:
        """Return the records and holdings, by fingerprint, whose digest prefixes are in these ranges."""
        padded_count = 1 << (len(spans) - 1).bit_length()  # each length would leave another prepared statement
        spans = spans + [EMPTY_SPAN] * (padded_count - len(spans))
        bounds = [digest_bound(prefix) for span in spans for prefix in span]
        marks = ", ".join(["(?, ?)"] * len(spans))
        records = await self._read(_RECORDS_LIKE.format(marks), bounds)
        printed = self._printed([row for row in records if row[_DIGEST_COLUMN] != NO_DIGEST])
        for row in await self._read(_HOLDINGS_LIKE.format(marks), bounds):
            holding = holding_of(row)
            printed[holding_fingerprint(self._key, holding)] = Rows(holdings=(holding,))
        return printed

    async def _bare(self, wanted: Collection[int] | None = None) -> RowsByFingerprint:
        """Return the rows without content, oldest first. With `wanted`, read only as far as those may be."""
        found: RowsByFingerprint = {}
        async for page in self._bare_pages():
            found |= {each: page[each] for each in page if wanted is None or each in wanted}
            if wanted and all(each in found or each in self._removed for each in wanted):
                break
        return dict(reversed(found.items()))

    async def _bare_pages(self) -> AsyncIterator[RowsByFingerprint]:
        rows = await self._read(_CONTROL_PAGE, (NO_DIGEST, math.inf, NEWEST_CONTROLS))
        yield self._printed(rows)
        members = map(member_of, await self._read(_MEMBERS, ()))
        yield {member_fingerprint(self._key, member): Rows(members=(member,)) for member in members}
        while rows and (rows := await self._read(_CONTROL_PAGE, (NO_DIGEST, rows[-1][-1], SEARCHED_AT_ONCE))):
            yield self._printed(rows)
        yield self._printed((await self._read(_TOMBSTONES, ()))[::-1])

    def _printed(self, rows: list[Row]) -> RowsByFingerprint:
        records = (record_of(row[:RECORD_WIDTH]) for row in rows)
        return {record_fingerprint(self._key, record): Rows(records=(record,)) for record in records}
