"""After a start, the sweep reads one of many alike records, and still finds each one that differs."""

import asyncio
from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.fleet import Kind
from protocol.maintenance import sweep
from protocol.values import COPIES_ASKED, Batch, State
from storage.manifest.manifest import Manifest
from tests.support.core.cores import NOW, Bench, fleet, holding, only, place, record, rows_of

pytestmark = pytest.mark.costly

OLD_MS = NOW - 3_600_000
NUMBERS = range(1, 401)
GAMES = {number: record(f"game/spot/{number:03}", number, "spot", OLD_MS + number) for number in NUMBERS}
PLACES = {number: replace(place(f"synced/spot/{number:03}", number), published=True) for number in NUMBERS}
ODD = 222
KIND = Kind("game", namespace="node", replicas="synced")


def retracted(node, number):
    held = holding(node, number)
    return held._replace(seq=held.seq + 1, present=False)


@pytest.fixture
def first_sweep(tmp_path, monkeypatch):
    monkeypatch.setattr(sweep, "PAGE", 50)
    monkeypatch.setattr(sweep, "LONG_STRETCH", 50)

    async def run(change, holder):
        holdings = [holding(node, number) for number in NUMBERS for node in ("spot", "gamma", holder)]
        places = tuple(PLACES.values()) if holder == "alpha" else ()
        batches = [Batch(rows_of(*GAMES.values(), *holdings), places), change]
        alpha = Bench(of=fleet(kinds=(KIND if places else replace(KIND, roles=("another",)),)))
        alpha.catalog.apply(batches)
        effects = alpha.boot().connect("gamma", "delta").tick(60_000)
        manifest = await Manifest.open(tmp_path / "manifest.db", cluster="test", node="alpha")
        read = set()
        try:
            await manifest.apply(batches)
            while scans := only(effects, f.Scan):
                (scan,) = scans
                event = e.Scanned(scan.op, *await manifest.scan_distinct(scan.after, scan.limit, scan.alike_before))
                read |= {each.name for each, _ in event.page}
                effects = alpha.done(event)
        finally:
            await manifest.close()
        assert len(read) < len(GAMES) / 3
        return alpha, read

    return lambda change, holder="alpha": asyncio.run(run(change, holder))


def test_an_ordinary_record_is_omitted(first_sweep):
    _, read = first_sweep(Batch())
    assert GAMES[ODD].name not in read


def rewritten(**changes):
    return Batch(rows_of(replace(GAMES[ODD], **changes)), forget_records=(GAMES[ODD].key,))


CHANGES = {
    "no file": Batch(forget_places=(PLACES[ODD].path,)),
    "another path": Batch(places=(place(f"peers/spot/{ODD}", ODD),), forget_places=(PLACES[ODD].path,)),
    "a second file": Batch(places=(place(f"peers/spot/{ODD}", ODD),)),
    "two versions": Batch(rows_of(replace(GAMES[ODD], hlc=GAMES[ODD].hlc + 1))),
    "deleted": rewritten(state=State.DELETED),
    "more copies": rewritten(meta=((COPIES_ASKED, 3),)),
    "new": rewritten(hlc=record("game/new", 1).hlc),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_record_that_differs_is_read(first_sweep, change):
    _, read = first_sweep(CHANGES[change])
    assert GAMES[ODD].name in read


def test_alike_records_that_lack_a_copy_are_all_repaired(first_sweep):
    short = range(ODD, ODD + 5)
    alpha, _ = first_sweep(Batch(rows_of(*(retracted("gamma", number) for number in short))))
    assert set(alpha.core.backlog.open) == {GAMES[number].key for number in short}


def test_a_pinned_artifact_is_fetched_although_its_record_is_omitted(first_sweep):
    pin = record(f"spore/pin/alpha/{GAMES[ODD].name}", 0, meta=(("pinned", 1),))
    alpha, read = first_sweep(Batch(rows_of(pin)), holder="delta")
    assert GAMES[ODD].name not in read
    assert list(alpha.core.inbound.wanted) == [GAMES[ODD].digest]
