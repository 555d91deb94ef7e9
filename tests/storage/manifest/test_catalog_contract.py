"""One contract for both catalogs: the agent's SQLite manifest and the simulator's in-memory one.

Every test uses an `Actor`, which gives both the same interface.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from zlib import crc32

import pytest

from protocol.catalog import SHARERS_MAX, STATEMENTS_MAX, VERSIONS_MAX, Dated
from protocol.catalog_cache import CatalogCache
from protocol.sketch.fingerprints import PREFIXES
from protocol.values import (
    NO_DIGEST,
    Batch,
    Holding,
    HoldingKey,
    Member,
    Place,
    Presence,
    Record,
    RecordKey,
    Rows,
    State,
)
from simulations.engine.manifest import MemoryCatalog
from storage.manifest.manifest import START
from tests.support.disks.catalogs import (
    CLUSTER,
    D1,
    D2,
    D3,
    NODE,
    NUMBERED,
    S1,
    S2,
    Actor,
    answers,
    cells_of,
    holding,
    in_memory,
    over_sqlite,
    place,
    prints_of,
    put,
    record,
    recount,
)


class Remembering(Actor):
    """A catalog behind the core's cache, which is updated after each durable batch."""

    def __init__(self, catalog: MemoryCatalog) -> None:
        super().__init__(catalog)
        self.catalog = self._recent = CatalogCache(catalog, tuple)

    async def apply(self, *batches: Batch) -> None:
        answers(self._recent)
        for batch in batches:
            self._recent.begin(batch)
        await super().apply(*batches)
        for batch in batches:
            self._recent.committed(batch)


@asynccontextmanager
async def remembered() -> AsyncIterator[Actor]:
    yield Remembering(MemoryCatalog(CLUSTER, NODE))


Setup = Callable[[Actor], Awaitable[None]]
Tell = Callable[[Setup], None]


@pytest.fixture(params=[over_sqlite, in_memory, remembered], ids=["sqlite", "memory", "remembered"])
def tell(request: pytest.FixtureRequest) -> Tell:
    """Run a test body with a fresh catalog of either type."""

    async def run(body: Setup) -> None:
        async with request.param() as actor:
            await body(actor)

    return lambda body: asyncio.run(run(body))


def test_a_checksum_covers_the_keys_of_all_live_records_of_a_digest(tell: Tell) -> None:
    """Peers compare it, so its value is part of the wire format."""

    async def body(actor: Actor) -> None:
        records = [record("model/a"), record("model/ü")]
        await actor.apply(put(*records, record("model/c", state=State.DELETED)))
        expected = sum(crc32(f"{each.name}\0{each.hlc}\0{each.origin}".encode()) for each in records)
        assert actor.catalog.checksums_of([D1, D2]) == {D1: expected, D2: 0}

    tell(body)


def test_an_empty_catalog_returns_nothing_for_every_lookup(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        catalog = actor.catalog
        assert catalog.record(RecordKey("model/a", 1, "alpha")) is None
        assert catalog.holding(HoldingKey(D1, "alpha", S1)) is None
        assert catalog.member("alpha") is None
        assert catalog.place("a") is None
        assert catalog.versions("model/a") == catalog.sharers(D1) == catalog.holdings(D1) == ()
        assert catalog.members() == catalog.places(D1) == ()
        assert catalog.sketch().fold() == (0, 0)
        assert await actor.scan(START, 10) == ((), True)
        assert await actor.pages(10) == []
        assert actor.last_hlc() == 0

    tell(body)


def test_every_field_comes_back_as_it_was_put(tell: Tell) -> None:
    full = Record(
        "game/beta/tic tac — ü/1.db",
        (1 << 63) - 1,
        "beta",
        D1,
        D2,
        1 << 50,
        0o600,
        State.EXPIRED,
        "peers",
        (("note", "später"), ("count", -3), ("large", 1 << 62)),
    )
    withdrawn = Holding("beta", S2, D1, 1 << 62, False)
    member = Member(
        "beta",
        7,
        "10.0.0.5:7946",
        "training",
        "nebius",
        "eu",
        S2,
        True,
        True,
        True,
        Presence.LEFT,
        1 << 45,
        1 << 44,
        3,
        9,
        "ab",
    )
    everywhere = Place("peers/beta/ü.db", D1, (1 << 64) - 1, (1 << 64) - 2, 1 << 50, -5, True)

    async def body(actor: Actor) -> None:
        await actor.apply(put(full, withdrawn, member, everywhere))
        assert actor.catalog.record(full.key) == full
        assert actor.catalog.versions(full.name) == (full,)
        assert actor.catalog.holding(withdrawn.key) == withdrawn
        assert actor.catalog.member("beta") == member
        assert actor.catalog.members() == (member,)
        assert actor.catalog.place(everywhere.path) == everywhere
        assert actor.catalog.places(D1) == (everywhere,)
        assert await actor.pages(10) == [Rows((), (), (member,)), Rows((), (withdrawn,)), Rows((full,))]  # records last

    tell(body)


def test_a_record_keeps_its_first_value_and_only_its_state_rises(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        first, other = record(), record(digest=D3, size=99)
        deleted = record(state=State.DELETED, digest=NO_DIGEST, size=0)
        await actor.apply(put(first), put(other))
        assert actor.catalog.record(first.key) == first
        await actor.apply(put(deleted))
        assert actor.catalog.record(first.key) == deleted
        assert actor.catalog.sharers(D1) == ()
        await actor.apply(put(first))
        assert actor.catalog.record(first.key) == deleted

    tell(body)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0), (2, 0, 1)])
def test_record_states_converge_in_any_order(tell: Tell, order: tuple[int, ...]) -> None:
    async def body(actor: Actor) -> None:
        for number in order:
            await actor.apply(put(record(state=State(number))))
        assert actor.catalog.record(record().key) == record(state=State.EXPIRED)

    tell(body)


def test_versions_come_newest_first_with_tombstones_and_bounded(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        many = [record(hlc=number, origin=origin) for number in range(200) for origin in ("alpha", "beta")]
        tomb = record(hlc=1000, state=State.DELETED)
        await actor.apply(put(*many, tomb, record("model/a.pth2", 5000), record("model/a.pt", 5000)))
        newest = sorted(many, key=lambda version: version.order, reverse=True)
        assert actor.catalog.versions("model/a.pth") == (tomb, *newest[: VERSIONS_MAX - 1])

    tell(body)


def test_sharers_are_live_in_key_order_and_bounded(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        many = [record(f"model/{number:04d}", 5) for number in range(SHARERS_MAX + 10)]
        await actor.apply(put(*reversed(many), record("model/", 1, state=State.DELETED), record("model/z", digest=D2)))
        found = actor.catalog.sharers(D1)
        assert len(found) == SHARERS_MAX
        assert found == tuple(version for version in many if version in found)
        assert actor.catalog.sharers_among([D1, D2, D1]) == {D1: found, D2: actor.catalog.sharers(D2)}

    tell(body)


def test_a_holding_is_replaced_only_by_a_higher_sequence_number(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        said, withdrawn = holding(seq=5), holding(seq=6, present=False)
        await actor.apply(put(said), put(holding(seq=4, present=False)), put(holding(seq=5, present=False)))
        assert actor.catalog.holdings(D1) == (said,)
        await actor.apply(put(withdrawn), put(said))
        assert actor.catalog.holdings(D1) == ()
        assert actor.catalog.holding(said.key) == withdrawn

    tell(body)


def test_only_a_withdrawn_holding_is_forgotten(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        held, withdrawn = holding(node="alpha"), holding(node="beta", present=False)
        await actor.apply(put(held, withdrawn))
        fold = actor.catalog.sketch().fold()
        await actor.apply(Batch(forget_holdings=(held.key, withdrawn.key, holding(D2).key)))
        assert actor.catalog.statements(D1) == (held,)
        assert actor.catalog.holding(withdrawn.key) is None
        assert actor.catalog.sketch().fold() == fold

    tell(body)


def test_a_forgotten_member_leaves_the_sketch_unless_it_has_a_newer_row(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        gone, returned = Member("gone", 1), Member("returned", 2)
        await actor.apply(put(returned))
        fold = actor.catalog.sketch().fold()
        await actor.apply(put(gone))
        await actor.apply(Batch(forget_members=(gone, Member("returned", 1))))
        assert actor.catalog.members() == (returned,)
        assert actor.catalog.sketch().fold() == fold

    tell(body)


def test_a_kinds_live_records_are_listed_by_time(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        at_ms = 1_700_000_000_000
        start = Dated(0, -1, "")
        names = ("game/x/a", "game/y/a", "games/a", "spore-folder/game/a", "spore-folder/games/a")
        await actor.apply(put(*(record(name, at_ms << 16) for name in names)))
        await actor.apply(put(record("game/scanned", at_ms // 1000 + 1), record("game/new", at_ms + 2_000 << 16)))
        await actor.apply(put(record("game/deleted", at_ms << 16, state=State.DELETED)))
        (first,) = actor.catalog.oldest("game", start, at_ms + 2_000, 1)
        second, third = actor.catalog.oldest("game", first, at_ms + 2_000, 9)
        assert ({first.name, second.name}, third.name) == ({"game/x/a", "game/y/a"}, "game/scanned")
        assert [each.name for each in actor.catalog.oldest("spore-folder/game", start, at_ms + 1, 9)] == [names[3]]

    tell(body)


def test_held_digests_are_listed_with_whether_a_record_has_them(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(record(), holding(), holding(node="beta"), holding(D2, present=False), holding(D3)))
        assert actor.catalog.held_after(b"", 2) == [(D1, True), (D2, False)]
        assert actor.catalog.held_after(D2, 2) == [(D3, False)]

    tell(body)


def test_holdings_are_sorted_by_node_and_store_and_omit_withdrawn_ones(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        told = [holding(node=node, store=store) for node in ("alpha", "beta", "beta-2") for store in (S1, S2)]
        others = [holding(D2), holding(node="gamma", present=False)]
        await actor.apply(put(*reversed(told), *others))
        assert actor.catalog.holdings(D1) == tuple(told)

    tell(body)


def test_holdings_of_one_digest_are_bounded(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        many = [holding(node=f"n{number:05d}") for number in range(STATEMENTS_MAX + 3)]
        await actor.apply(put(*many))
        assert actor.catalog.statements(D1) == tuple(many[:STATEMENTS_MAX])
        assert actor.catalog.statements_by(D1, [many[-1].node, "other"]) == (many[-1],)
        assert actor.catalog.holding(many[-1].key) == many[-1]

    tell(body)


def test_a_member_is_replaced_only_by_a_higher_sequence_number(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        now, earlier = Member("beta", 5, role="training"), Member("beta", 4, role="selfplay")
        other = Member("alpha", 1)
        await actor.apply(put(now, other), put(earlier), put(replace(now, role="other")))
        assert actor.catalog.members() == (other, now)

    tell(body)


def test_a_place_is_replaced_by_path_and_leaves_its_old_digest(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(place("b"), place("a"), place("c", D2)))
        assert actor.catalog.places(D1) == (place("a"), place("b"))
        await actor.apply(put(place("a", D2, size=11)))
        assert actor.catalog.places(D1) == (place("b"),)
        assert actor.catalog.places(D2) == (place("a", D2, size=11), place("c", D2))

    tell(body)


def test_deletions_apply_first_within_a_batch(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(record(), place("a")))
        again = record(digest=D3)
        await actor.apply(
            replace(put(again, place("a", D3)), forget_records=(record().key,), forget_places=("a", "never there"))
        )
        assert actor.catalog.record(again.key) == again
        assert actor.catalog.place("a") == place("a", D3)

    tell(body)


def test_batches_of_one_group_apply_in_order(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        drop = Batch(forget_records=(record().key,), forget_places=("a",))
        await actor.apply(put(record(), place("a")), drop)
        assert actor.catalog.record(record().key) is None
        assert actor.catalog.place("a") is None
        await actor.apply(put(record(), place("a")), drop, put(record(digest=D2), place("a", D2)), put(record()))
        assert actor.catalog.record(record().key) == record(digest=D2)
        assert actor.catalog.place("a") == place("a", D2)
        assert cells_of(actor) == recount(record(digest=D2))

    tell(body)


def test_the_sketch_is_that_of_records_present_holdings_and_members(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        tomb, beta = record("model/b", state=State.DELETED), Member("beta", 1)
        await actor.apply(put(record(), tomb, holding(), holding(D2, present=False), beta, place("a")))
        assert cells_of(actor) == recount(record(), tomb, holding(), beta)
        await actor.apply(put(holding(seq=9), Member("beta", 2)))
        assert cells_of(actor) == recount(record(), tomb, holding(), Member("beta", 2))
        await actor.apply(put(holding(seq=10, present=False)))
        assert cells_of(actor) == recount(record(), tomb, Member("beta", 2))
        await actor.apply(put(record(state=State.EXPIRED)))
        assert cells_of(actor) == recount(record(state=State.EXPIRED), tomb, Member("beta", 2))
        await actor.apply(Batch(forget_records=(tomb.key, record().key)))
        assert cells_of(actor) == recount(Member("beta", 2))

    tell(body)


MANY = [
    *(record(f"model/{digest[0]}", digest=digest) for digest in NUMBERED),
    *(holding(digest, node="alpha") for digest in NUMBERED),
    *(holding(digest, node="beta", present=digest[0] % 4 == 0) for digest in NUMBERED),
    record("model/gone", state=State.DELETED, digest=NO_DIGEST),
    record("spore/revoked/x", digest=NO_DIGEST),
    Member("alpha", 4),
    Member("beta", 5),
]


def test_rows_are_found_by_their_fingerprints(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(*MANY))
        wanted = [row for row in MANY if prints_of(row)][::3]
        found = await actor.rows_of([*(prints_of(row)[0] for row in wanted), 12345])
        assert sorted(map(repr, found)) == sorted(map(repr, wanted))
        assert await actor.rows_of([]) == []

    tell(body)


def test_fingerprint_pages_are_contiguous_and_show_the_differences(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(*MANY))
        pages = await actor.fingerprint_pages()
        assert [page.first for page in pages[1:]] == [page.end for page in pages[:-1]]
        assert (pages[0].first, pages[-1].end) == (0, PREFIXES + 1)
        assert sorted(fingerprint for page in pages for fingerprint in page.fingerprints) == sorted(prints_of(*MANY))
        missing = prints_of(*MANY)[::4]
        ours: list[object] = []
        for page in pages:
            theirs = tuple(fingerprint for fingerprint in page.fingerprints if fingerprint not in missing)
            alien = page.first << 40 if page.first < PREFIXES else 7
            rows, lacking = await actor.compare(replace(page, fingerprints=(alien, *theirs)))
            assert lacking == (alien,)
            ours += [*rows.records, *rows.holdings, *rows.members]
        assert sorted(prints_of(*ours)) == sorted(missing)

    tell(body)


def test_the_highest_own_stamp_is_kept_after_its_row_is_deleted(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(record(hlc=60)), Batch(forget_records=(record(hlc=60).key,)))
        assert actor.last_hlc() == 60
        await actor.apply(put(record(hlc=70), record(hlc=900, origin="beta"), holding(node="beta", seq=901)))
        assert actor.last_hlc() == 70
        await actor.apply(put(holding(seq=80)), put(holding(seq=75)), put(Member("alpha", 3)))
        assert actor.last_hlc() == 80
        await actor.apply(put(holding(seq=85)), Batch(forget_records=(record(hlc=70).key,)))
        assert actor.last_hlc() == 85

    tell(body)


def test_a_scan_goes_through_all_records_once_in_key_order_with_their_holdings(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        records = [record(f"model/{name}", hlc, origin) for name in "abc" for hlc in (5, 6) for origin in ("x", "y")]
        records.append(record("model/d", state=State.DELETED, digest=NO_DIGEST))
        held = (holding(), holding(node="beta", store=S2))
        await actor.apply(put(*reversed(records), *held, holding(node="gamma", present=False)))
        seen: list[tuple[Record, tuple[Holding, ...]]] = []
        after, last = START, False
        while not last:
            page, last = await actor.scan(after, 5)
            assert 0 < len(page) <= 5
            seen += page
            after = page[-1][0].key
        assert seen == [(row, held if row.digest == D1 else ()) for row in records]

    tell(body)


def test_a_scan_that_ends_with_a_full_page_reports_the_end(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        await actor.apply(put(*(record(hlc=number) for number in range(4))))
        page, last = await actor.scan(START, 4)
        assert (len(page), last) == (4, True)

    tell(body)


def test_pages_contain_every_row_once_and_respect_the_limit(tell: Tell) -> None:
    async def body(actor: Actor) -> None:
        records = [record(hlc=number) for number in range(7)]
        holdings = [holding(digest, present=present) for digest, present in ((D1, True), (D2, False), (D3, True))]
        members = [Member("alpha", 1), Member("beta", 1)]
        await actor.apply(put(*records, *holdings, *members, place("a")))
        pages = await actor.pages(3)
        assert max(len(page.records) + len(page.holdings) + len(page.members) for page in pages) == 3
        assert sum(pages, Rows()) == Rows(tuple(records), tuple(holdings), tuple(members))

    tell(body)
