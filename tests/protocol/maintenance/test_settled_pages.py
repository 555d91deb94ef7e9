"""The regular sweep skips the records of runs that need nothing, and the alerts read only changed records."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.alerts import records
from protocol.alerts.values import Alert, Event
from protocol.composites import Position, part_name
from protocol.maintenance import sweep
from protocol.maintenance.settled_pages import REST_SWEEPS
from tests.support.core.cores import Bench, holding, only, record

PAGE = 10
INTERVAL_MS = 60_000


def part(number, position=1):
    return record(part_name(f"watch/run-{number:03}", Position("00000000000000be", position)), number)


PARTS = [part(number) for number in range(1, 101)]
MIDDLE = PARTS[54]


def swept(alpha, after_ms=INTERVAL_MS):
    """Return the records that the next sweep reads."""
    read = set()
    effects = alpha.tick(after_ms)
    while scans := only(effects, f.Scan):
        page, is_last = alpha.catalog.scan(scans[0].after, scans[0].limit)
        read |= {each for each, _ in page}
        effects = alpha.done(e.Scanned(scans[0].op, page, is_last))
    assert read
    return read


@pytest.fixture
def alpha(monkeypatch):
    monkeypatch.setattr(sweep, "PAGE", PAGE)
    bench = Bench().has(*PARTS, *(holding(node, number) for node in ("gamma", "delta") for number in range(1, 101)))
    bench.boot().connect("beta", "gamma", "delta")
    assert swept(bench) >= {*PARTS}
    swept(bench)
    assert len(swept(bench)) <= PAGE
    return bench


def test_a_new_record_has_only_its_surroundings_read(alpha):
    new = part(55, position=2)
    alpha.told("beta", new)
    read = swept(alpha)
    assert new in read
    assert len(read) <= 3 * PAGE
    assert len(swept(alpha)) <= PAGE


@pytest.mark.costly
def test_a_new_record_does_not_have_a_whole_scan_repeated():
    parts = [part(55, position) for position in range(2, 2 * sweep.PAGE + 4, 2)]
    alpha = Bench().has(*parts, holding("gamma", 55), holding("delta", 55)).boot().connect("beta", "gamma", "delta")
    swept(alpha)
    swept(alpha)
    new = part(55, position=401)
    alpha.told("beta", new)
    read = swept(alpha)
    assert new in read
    assert len(read) <= sweep.PAGE // 4


def test_a_part_that_has_lost_a_copy_is_read_in_every_sweep(alpha):
    held = holding("gamma", 55)
    alpha.told("gamma", held._replace(seq=held.seq + 1, present=False))
    for _ in range(3):
        assert MIDDLE in swept(alpha)


@pytest.mark.parametrize(
    "change",
    [
        lambda alpha: alpha.connect("omega"),
        lambda alpha: alpha.done(e.DiskChanged(True, True, 1 << 40, 1 << 30, 1000)),
    ],
    ids=["member", "full disk"],
)
def test_a_change_of_the_cluster_has_everything_read(alpha, change):
    change(alpha)
    assert swept(alpha) >= {*PARTS}


def test_a_pin_has_the_parts_of_its_stream_read(alpha):
    alpha.done(e.Declare(0, "spore/pin/alpha/watch/run-055", (("pinned", 1),)))
    read = swept(alpha)
    assert MIDDLE in read
    assert len(read) <= 4 * PAGE


def test_everything_is_read_again_after_an_hour(alpha):
    assert swept(alpha, REST_SWEEPS * INTERVAL_MS) >= {*PARTS}


def test_the_alerts_that_were_sent_are_read_once(monkeypatch):
    bench = Bench().boot()

    def send(run, is_open):
        bench.now_ms += 1
        bench.done(records.delivered(records.Sent(Alert(Event.RUN_FAILED, run, "", "a"), is_open, ("a",), "alpha", 0)))
        return {key[1]: sent.is_open for key, sent in records.all_sent(bench.core.ctx).items()}

    assert send("one", True) == {"one": True}
    monkeypatch.setattr(bench.catalog, "below", None)
    assert send("two", True) == {"one": True, "two": True}
    assert send("one", False) == {"one": False, "two": True}
