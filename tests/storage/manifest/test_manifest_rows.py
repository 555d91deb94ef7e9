"""The manifest's handling of bad rows and full disks, its chunk lists, and the CLI's queries."""

import asyncio
import contextlib
import resource
import sqlite3
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, record_fingerprint
from protocol.sketch.sketch import Sketch
from protocol.values import Batch, Holding, Record, Rows, State
from storage.manifest.lookups import connect_reader
from storage.manifest.manifest import START, Manifest, ManifestFailedError
from storage.manifest.queries import (
    DIGESTS_AT_ONCE,
    GLOB_BYTES_MAX,
    InvalidQueryError,
    KindTotal,
    Listed,
    Totals,
)
from tests.support.disks.manifests import D1, D2, D3, S1, S2, holding, of, opened, place, record, with_manifest

# Bad rows and bad disks

POISON = {
    "an integer beyond 64 bits": record(hlc=1 << 63),
    "a name that is not UTF-8": record("model/\udcff"),
    "a digest of the wrong length": record(digest=b"short"),
    "a digest that is text": record(digest="x" * 32),
    "a size that is text": record(size="large"),
    "a negative size": record(size=-1),
    "no name": record(name=None),
}


def quarantined(manifest: Manifest) -> list[tuple[str, str]]:
    with closing(connect_reader(manifest.path)) as reader:
        return reader.execute("SELECT row, reason FROM quarantine ORDER BY id").fetchall()


@pytest.mark.parametrize("poison", POISON.values(), ids=POISON.keys())
def test_a_bad_row_is_quarantined_and_the_rest_of_its_group_is_applied(tmp_path: Path, poison: Record) -> None:
    async def body(manifest: Manifest) -> None:
        good, beside, after = record("model/1"), record("model/2"), record("model/3", digest=D3)
        rows = Batch(Rows((beside, poison), (holding(),)), (place("a"),), forget_places=("b",))
        applied = await manifest.apply([of(good), rows, of(after)])
        assert [found.row for found in applied.refused] == [poison]
        (message,) = applied.quarantined
        assert "quarantined" in message
        assert message.isascii()
        assert [page[0] for page in (await manifest.scan(START, 10))[0]] == [good, beside, after]
        assert manifest.holdings(D1) == (holding(),)
        assert manifest.places(D1) == (place("a"),)
        assert manifest.sketch().fold()[0] == 4
        assert (await manifest.queries.totals()).artifacts == 3
        await manifest.apply([of(poison)])
        assert len(quarantined(manifest)) == 1

    with_manifest(tmp_path, body)


def test_a_bad_row_is_not_counted(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        batch = Batch(Rows((record(), record("model/x", digest=b""))), (place("a"), replace(place("b"), size=None)))
        applied = await manifest.apply([batch])
        assert len(applied.refused) == 2
        assert manifest.sketch().fold() == (1, record_fingerprint(cluster_key("c"), record()))

    with_manifest(tmp_path, body)


@pytest.mark.costly
def test_the_quarantine_is_bounded_and_keeps_the_newest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(manifest: Manifest) -> None:
        bad = tuple(record(f"model/{number}", digest=b"") for number in range(1010))
        assert len((await manifest.apply([of(*bad)])).refused) == 1010
        kept = quarantined(manifest)
        assert len(kept) == 1000
        assert "model/1009" in kept[-1][0]

    with_manifest(tmp_path, body)


@contextmanager
def files_no_larger_than(size_bytes: int) -> Iterator[None]:
    """The kernel refuses every write beyond this offset, in any file of this process."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.ci
@pytest.mark.system
def test_a_full_disk_fails_the_whole_group_and_the_next_one_succeeds(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        await manifest.apply([of(record())])
        before = manifest.sketch().fold()
        many = of(*(record(f"model/{number}", digest=bytes([number % 256]) * 32) for number in range(20_000)))
        manifest.thread_catalog.save_leaves(D1, [D2])
        with files_no_larger_than(1 << 20), pytest.raises(ManifestFailedError, match=r"the manifest .* cannot"):
            await manifest.apply([of(record("model/first")), many])
        assert manifest.sketch().fold() == before
        assert manifest.versions("model/first") == ()
        assert not (await manifest.apply([many])).refused
        assert manifest.sketch().fold()[0] == 20_001
        assert manifest.thread_catalog.stored_leaves(D1) == D2

    with_manifest(tmp_path, body)
    with closing(sqlite3.connect(tmp_path / "manifest.db")) as connection:
        assert connection.execute("SELECT value FROM facts WHERE key = 'clean'").fetchone() == ("0",)


@pytest.mark.costly
def test_a_cancelled_apply_leaves_no_transaction_behind(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        for turns in range(25):
            many = of(*(record(f"model/{turns}/{number}") for number in range(300)))
            task = asyncio.create_task(manifest.apply([many]))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            await manifest.apply([of(record(f"npz/{turns}"))])
            assert manifest.versions(f"npz/{turns}")
        page, last = await manifest.scan(START, 100_000)
        assert last
        assert manifest.sketch().fold()[0] == len(page)
        assert len(page) % 300 == 25  # every cancelled group was applied completely or not at all

    with_manifest(tmp_path, body)


@pytest.mark.costly
def test_many_tasks_apply_at_once_without_mixing_their_transactions(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        bad = of(record("model/bad", digest=b""))
        groups = [[of(record(f"model/{n}")), *([bad] if n % 5 == 0 else [])] for n in range(40)]
        applied = await asyncio.gather(*(manifest.apply(group) for group in groups))
        assert [len(found.refused) for found in applied] == [int(n % 5 == 0) for n in range(40)]
        assert manifest.sketch().fold()[0] == 40

    with_manifest(tmp_path, body)


# Chunk lists


def test_a_chunk_list_is_found_at_once_and_committed_with_the_next_group(tmp_path: Path) -> None:
    async def body() -> None:
        async with opened(tmp_path) as manifest:
            manifest.thread_catalog.save_leaves(D1, [D2, D3])
            assert manifest.load_leaves(D1) == (D2, D3)
            assert manifest.thread_catalog.stored_leaves(D1) is None
            await manifest.apply([of(record())])
            assert manifest.thread_catalog.stored_leaves(D1) == D2 + D3
            manifest.thread_catalog.save_leaves(D2, [D3])
        async with opened(tmp_path) as manifest:
            assert (manifest.load_leaves(D1), manifest.load_leaves(D2)) == ((D2, D3), (D3,))
            assert manifest.load_leaves(D3) is None
            with pytest.raises(ValueError, match="32 bytes"):
                manifest.thread_catalog.save_leaves(D1, [b"short"])
            with pytest.raises(ValueError, match="32 bytes"):
                manifest.thread_catalog.save_leaves(b"short", [D1])

    asyncio.run(body())


def test_a_chunk_list_is_deleted_when_no_record_or_location_needs_it(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        manifest.thread_catalog.save_leaves(D1, [D2])
        await manifest.apply([of(record()), Batch(places=(place("a"),))])
        await manifest.apply([Batch(forget_records=(record().key,))])
        assert manifest.load_leaves(D1) == (D2,)
        await manifest.apply([Batch(places=(place("a", D3),))])
        assert manifest.load_leaves(D1) is None
        manifest.thread_catalog.save_leaves(D3, [D2])
        await manifest.apply([of(record(digest=D3))])
        await manifest.apply([Batch(forget_places=("a",))])
        assert manifest.load_leaves(D3) == (D2,)
        await manifest.apply([of(record(digest=D3, state=State.DELETED))])
        assert manifest.load_leaves(D3) is None

    with_manifest(tmp_path, body)


def test_threads_look_up_places_and_chunk_lists_while_groups_are_applied(tmp_path: Path) -> None:
    problems: list[BaseException] = []

    def work(manifest: Manifest, number: int, stop: threading.Event) -> None:
        digest = bytes([number]) * 32
        try:
            while not stop.is_set():
                manifest.thread_catalog.save_leaves(digest, [digest])
                assert manifest.load_leaves(digest) == (digest,)
                assert all(found.digest == digest for found in manifest.places_of(digest))
                found = manifest.thread_catalog.place(f"{number}")
                assert found is None or found.digest == digest
        except BaseException as error:
            problems.append(error)

    async def body(manifest: Manifest) -> None:
        stop = threading.Event()
        threads = [threading.Thread(target=work, args=(manifest, number, stop)) for number in range(4)]
        for thread in threads:
            thread.start()
        try:
            for _ in range(10):
                await manifest.apply([Batch(places=tuple(place(f"{n}", bytes([n]) * 32) for n in range(4)))])
        finally:
            stop.set()
            for thread in threads:
                await asyncio.to_thread(thread.join)
        assert problems == []
        assert manifest.places_of(D1) == (place("1", D1),)

    with_manifest(tmp_path, body)


# CLI queries


def test_a_list_shows_the_newest_live_version_of_each_name_with_its_distinct_stores(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        old, new = record(hlc=1), record(hlc=2, digest=D2)
        gone = record("model/gone", 1)
        game = record("game/beta/x y.db", 1, "beta", digest=D3)
        holders = (
            holding(D2, "alpha", S1),
            holding(D2, "beta", S1),
            holding(D2, "gamma", S2),
            holding(D2, "delta", bytes(16), present=False),
            holding(D1, "delta", bytes(16)),
        )
        await manifest.apply([Batch(Rows((old, new, gone, replace(gone, hlc=2, state=State.DELETED), game), holders))])
        ask = manifest.queries.list_artifacts
        assert await ask() == (Listed(game, 0), Listed(new, 2))
        assert await ask("model/*") == await ask(limit=1, after=game.name) == (Listed(new, 2),)
        assert await ask("*.d?") == await ask("game/beta/x [xyz].db") == (Listed(game, 0),)
        assert await ask("'; DROP TABLE records; --") == ()
        pages = [page async for page in manifest.queries.all_artifacts(page=1)]
        assert pages == [(Listed(game, 0),), (Listed(new, 2),)]

    with_manifest(tmp_path, body)


def test_only_old_withdrawn_holdings_are_deleted(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        old = [holding(D1, f"n{number}", present=False)._replace(seq=number) for number in range(1_200)]
        young, held = holding(D2, present=False)._replace(seq=5_000), holding(D3)._replace(seq=1)
        await manifest.apply([Batch(Rows((record(digest=D1),), (*old, young, held)))])
        fold = manifest.sketch().fold()
        assert await manifest.forget_withdrawn(-1, 5_000, expired=5_000) == 999
        assert await manifest.forget_withdrawn(999, 5_000, expired=5_000) == 1_199
        assert await manifest.forget_withdrawn(1_199, 5_000, expired=5_000) is None
        assert manifest.statements(D1) == ()
        assert (manifest.statements(D2), manifest.holdings(D3)) == ((young,), (held,))
        assert manifest.sketch().fold() == fold

    with_manifest(tmp_path, body)


def test_a_withdrawn_holding_without_a_record_is_deleted_before_it_expires(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        needed = holding(D1, present=False)._replace(seq=10)
        missed = holding(D2, present=False)._replace(seq=11)
        await manifest.apply([Batch(Rows((record(digest=D1),), (needed, missed)))])
        await manifest.forget_withdrawn(-1, 5_000, expired=0)
        assert manifest.statements(D1) == (needed,)
        assert manifest.statements(D2) == ()

    with_manifest(tmp_path, body)


def test_totals_follow_every_change_of_a_record(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        await manifest.apply([of(record(size=5), record(hlc=101, size=7), record("npz/x", size=11))])
        kinds = (KindTotal("model", 2, 12), KindTotal("npz", 1, 11))
        assert await manifest.queries.totals() == Totals(3, 23, kinds)
        await manifest.apply([of(record(size=0, state=State.DELETED)), Batch(forget_records=(record("npz/x").key,))])
        assert await manifest.queries.totals() == Totals(1, 7, (KindTotal("model", 1, 7),))

    with_manifest(tmp_path, body)


def test_the_local_store_is_counted_by_digest_and_listed_by_path(tmp_path: Path) -> None:
    async def body(manifest: Manifest) -> None:
        places = (place("a"), place("b"), place("c", D2))
        await manifest.apply([Batch(places=places)])
        assert await manifest.queries.held() == (2, 20)
        assert await manifest.queries.count_places() == (3, 30)
        assert await manifest.queries.places("", 2) == places[:2]
        assert await manifest.queries.places("b", 2) == places[2:]
        many = [number.to_bytes(32, "big") for number in range(2 * DIGESTS_AT_ONCE)]
        assert await manifest.queries.recorded([*many, places[0].digest]) == {places[0].digest}

    with_manifest(tmp_path, body)


@pytest.mark.parametrize("glob", ["x" * (GLOB_BYTES_MAX + 1), "*a" * 20, "\udcff"])
def test_a_pattern_that_could_cost_minutes_is_refused(tmp_path: Path, glob: str) -> None:
    async def body(manifest: Manifest) -> None:
        with pytest.raises(InvalidQueryError):
            await manifest.queries.list_artifacts(glob)

    with_manifest(tmp_path, body)


@pytest.mark.costly
def test_the_sketch_matches_the_committed_rows_for_new_known_and_rejected_rows(tmp_path: Path) -> None:
    """The writer counts new rows and triggers count the others. No mixture may count a row twice."""
    chance = Random(1)

    def some_batch(number: int) -> Batch:
        records = [
            replace(record(f"npz/{chance.randrange(40)}", chance.randrange(1, 4)), state=chance.choice(list(State)))
            for _ in range(chance.randrange(8))
        ]
        refused = [chance.choice(list(POISON.values()))] if number % 5 == 0 else []
        holdings = [
            Holding(chance.choice("ab"), bytes(16), bytes([chance.randrange(30)]) * 32, number, chance.random() < 0.7)
            for _ in range(chance.randrange(8))
        ]
        holdings += [holding(store=b"short")] if number % 7 == 0 else []
        return Batch(Rows((*records, *refused), tuple(holdings)), forget_records=tuple(r.key for r in records[:1]))

    async def body(manifest: Manifest) -> None:
        for number in range(1, 120):
            await manifest.apply([some_batch(number), some_batch(number)])
        rows = [rows async for rows in manifest.rows_pages()]
        key, fold = cluster_key("c"), Sketch(cluster_key("c"))
        fold.apply([record_fingerprint(key, row) for page in rows for row in page.records])
        fold.apply([holding_fingerprint(key, row) for page in rows for row in page.holdings if row.present])
        assert manifest.sketch().fold() == fold.fold()
        assert fold.fold()[0] > 50

    with_manifest(tmp_path, body)


def test_while_another_process_has_the_lock_a_commit_waits_and_the_loop_does_not(tmp_path: Path) -> None:
    async def body() -> None:
        manifest = await Manifest.open(tmp_path / "manifest.db", cluster="test", node="a")
        with closing(sqlite3.connect(manifest.path, isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            applying = asyncio.create_task(manifest.apply([Batch(Rows((record(),)))]))
            await asyncio.sleep(0.05)
            assert not applying.done()
            other.execute("COMMIT")
        await applying
        assert manifest.record(record().key) == record()
        await manifest.close()

    asyncio.run(body())


@pytest.mark.parametrize("count", [0, 3, 1_001])
@pytest.mark.parametrize("own_max", [0, 1])
def test_replica_bytes_leave_out_own_content_in_a_store_of_any_size(
    tmp_path: Path, count: int, own_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("storage.manifest.queries.UNSLICED_OWN_MAX", own_max)

    async def body(manifest: Manifest) -> None:
        own = record()
        replicas = [place(f"replica-{number}", Random(number).randbytes(32)) for number in range(count)]
        await manifest.apply([of(own), Batch(places=(place("own", own.digest), *replicas))])
        assert await manifest.queries.held_for_others(own.origin) == 10 * count

    with_manifest(tmp_path, body)
