"""Snapshot sync gives the same result as row-by-row gossip, is used only where it pays off, and survives faults."""

from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import msgpack
import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS
from protocol.fleet import Fleet, Host, Kind
from protocol.gossip.anti_entropy import BACKLOG_GAP_MS, QUIET_MS
from protocol.gossip.snapshot_sync import ANSWER_MS, MARGIN_MS, PAGES_MAX, PAUSE_MS
from protocol.maintenance import snapshot_apply
from protocol.replication.control_records import broadcast_name, pin_name, version_meta
from protocol.retention.versions.conflicts import set_apart
from protocol.sketch.sketch import Sketch
from protocol.values import NO_DIGEST, Batch, HoldingKey, Record, State
from protocol.wire.codec import MESSAGE_BYTES_MAX, decode, encode
from protocol.wire.fields import WireError
from storage.manifest import snapshot_pages
from storage.manifest.rows import holding_row, record_row
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, only, place, record, rows_of, sent, store_of
from tests.support.core.table_readers import MILLION, AtOnce, bench_on, by_row, by_table, manifest_of, meets
from tests.support.lengths import sampled

DAY_MS = 86_400_000
PAGE_ROWS = 7
FIRST = m.TableWanted(m.BEFORE_HOLDINGS, 0)
REMOVED = 99
OWN_FILES = [place(f"é{number}", REMOVED) for number in range(12)]  # files that a removal may cover
KINDS = (
    Kind("npz", roles=("training",), versions=1),
    Kind("model", strategy="broadcast", versions=2),
    Kind("log", roles=("training",), expire_after_seconds=DAY_MS / 1000, expire_newest=True),
)


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_pages, "RECORD_ROWS", PAGE_ROWS)
    monkeypatch.setattr(snapshot_pages, "TABLE_ROWS_MAX", PAGE_ROWS)


def mixed_fleet(kinds: tuple[Kind, ...] = KINDS) -> Fleet:
    return fleet(Host("zeta", address="zeta:7946", ephemeral=True), kinds=kinds)


def some_record(chance: Random) -> Record:
    """Return a random record: usually a plain one, else one that some rule applies to."""
    kind = chance.choice(["npz"] * 5 + ["model", "log", "log", "unknown", "spore-folder/model", "spore-folder/log"])
    name = f"{kind}/{chance.choice('aé𝄞')}{chance.randrange(12)}"
    origin = chance.choice(["beta"] * 5 + ["gamma", "alpha", "zeta"])
    at_ms = NOW - chance.choice([0, 0, 0, 2 * DAY_MS, 200 * DAY_MS, -200_000, -DAY_MS]) - chance.randrange(60_000)
    made = record(name, chance.randrange(1, 80), origin, at_ms, meta=(("mtime", at_ms * 1_000_000),))
    declared = replace(made, digest=NO_DIGEST, size=0)
    odd = [
        replace(made, meta=()),
        replace(made, meta=(("note", 'ü\0"'), ("step", -1))),
        replace(made, meta=(("bytes", digest(chance.choice([REMOVED, chance.randrange(1, 80)])).hex()),)),
        replace(declared, state=State.DELETED, meta=()),
        replace(made, state=State.EXPIRED),
        set_apart(made, origin),
        replace(declared, name=pin_name("alpha", name), meta=(("pinned", 1),)),
        replace(declared, name=broadcast_name(name), meta=version_meta(made)),
    ]
    return chance.choice(odd) if chance.random() < 0.35 else made


def some_rows(chance: Random, count: int) -> list[Any]:
    """Return random rows. Alpha's own holdings use separate digests, since refetching depends on arrival order."""
    nodes = ["beta", "gamma", "delta"]
    holdings = [
        holding(chance.choice(nodes), chance.randrange(1, 80), NOW - chance.randrange(3), chance.random() < 0.8)
        for _ in range(2 * count)
    ]
    root_peers = [holding("gamma", chance.randrange(1, 80), store=store_of("alpha")) for _ in range(count // 20)]
    own = [holding("alpha", chance.randrange(80, 90), NOW - chance.randrange(3)) for _ in range(count // 20)]
    return [*(some_record(chance) for _ in range(count)), *holdings, *root_peers, *own]


def ending(alpha: Bench, manifest: AtOnce) -> dict[str, Any]:
    """Return a node's rows, queued work and sent messages after retention has run."""
    core = alpha.core
    ended = {
        "wanted": {wanted.record for wanted in core.inbound.wanted.values()},
        "withdrawn": set(core.retention.withdrawals._due_ms),
        "clock": core.ctx.clock.last,
        "looked at by retention": set(core.retention._names),
        "said": sorted(
            {
                (report.event, report.message)
                for report in only(alpha.effects, f.Report)
                if report.event != "catching_up"
            }
        ),
        "indexed": set(only(alpha.effects, f.Index)),
        "told": {
            row
            for _, message in sent(alpha.effects, m.RowsMessage)
            for row in (*message.rows.records, *message.rows.holdings)
        },
    }
    for _ in range(3):
        alpha.tick()
    stored = {table: manifest.table(table) for table in ("records", "holdings", "totals")}
    return {**ended, **stored, "sketch": manifest.sketch().copy(), "last stamp": manifest.last_hlc()}


def both_endings(tmp_path: Path, seed: int, kinds: tuple[Kind, ...]) -> list[dict[str, Any]]:
    chance = Random(seed)
    rows = some_rows(chance, 100)
    known = [*chance.sample(rows, 60), *some_rows(chance, 20)] if seed % 2 else []  # it returns after weeks, or is new
    ends = []
    with ExitStack() as stack:
        theirs = stack.enter_context(manifest_of(tmp_path / "beta", "beta"))
        theirs.apply([Batch(rows_of(*rows))])
        for way in ("table", "row"):
            ours = stack.enter_context(manifest_of(tmp_path / way, "alpha"))
            alpha = bench_on(ours, mixed_fleet(kinds)).has(*known, places=OWN_FILES).boot()
            out = meets(alpha, tables=way == "table")
            if way == "table":
                by_table(alpha, ours, theirs, out, group=1 + seed % 5)
            else:
                assert sent(out, m.Lacking) == [("beta", m.Lacking(()))]
                by_row(alpha, theirs, PAGE_ROWS)
            ends.append(ending(alpha, ours))
    return ends


@pytest.mark.main(cases=["8"])
@pytest.mark.system
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("seed", [1, 2, 6, 8])
def test_both_methods_keep_the_same_newest_checkpoints_at_expiry(tmp_path: Path, seed: int) -> None:
    """Until retention has run, the order of arrival decides which expired checkpoints a node has."""
    by_tables, by_rows = both_endings(tmp_path, seed, tuple(replace(kind, expire_newest=False) for kind in KINDS))
    assert by_tables["records"] == by_rows["records"]


@pytest.mark.main(cases=["9"])
@pytest.mark.system
@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize(
    "seed", [*range(16), *(pytest.param(n, marks=pytest.mark.soak) for n in sampled(range(16, 120)))]
)
def test_both_methods_end_in_equal_manifests_and_sketches(tmp_path: Path, seed: int) -> None:
    ends = both_endings(tmp_path, seed, KINDS)
    assert len(ends[0]["records"]) > 40
    assert ends[0].pop("indexed") >= ends[1]["indexed"]  # a shared-root peer's holding may be committed with its record
    for what in ends[0]:
        assert ends[0][what] == ends[1][what], what
    with manifest_of(tmp_path / "table", "alpha") as again:
        assert again.sketch() == ends[0]["sketch"]


@pytest.mark.costly
@pytest.mark.usefixtures("small_pages")
def test_plain_rows_bypass_the_rumor_commits_and_are_visible_at_once(tmp_path: Path) -> None:
    records = [record(f"npz/{number}", number, meta=(("mtime", NOW * 1_000_000),)) for number in range(1, 40)]
    with manifest_of(tmp_path / "beta", "beta") as theirs, manifest_of(tmp_path / "alpha", "alpha") as ours:
        theirs.apply([Batch(rows_of(*records, *(holding("beta", number) for number in range(1, 40))))])
        alpha = bench_on(ours, mixed_fleet()).boot()
        assert alpha.core.ctx.current("npz/1") is None
        by_table(alpha, ours, theirs, meets(alpha))
        assert [alpha.core.ctx.current(each.name) for each in records] == records
        assert ours.table("holdings") == theirs.table("holdings")
        assert not any(c.batch.rows.records or c.batch.rows.holdings for c in only(alpha.effects, f.Commit))


@pytest.mark.costly
@pytest.mark.usefixtures("small_pages")
def test_some_wanted_records_are_fetched_at_once_and_a_sweep_finds_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot_apply, "WANTED_AT_ONCE", PAGE_ROWS)
    with manifest_of(tmp_path / "beta", "beta") as theirs, manifest_of(tmp_path / "alpha", "alpha") as ours:
        theirs.apply([Batch(rows_of(*(record(f"model/{number}", number) for number in range(1, 21))))])
        alpha = bench_on(ours, mixed_fleet()).boot()
        by_table(alpha, ours, theirs, meets(alpha))
        assert len(alpha.core.inbound.wanted) == PAGE_ROWS
        (scan,) = only(alpha.tick() + alpha.tick(BACKLOG_GAP_MS), f.Scan)
        alpha.done(e.Scanned(scan.op, *ours.run(ours.scan(scan.after, scan.limit))))
        assert len(alpha.core.inbound.wanted) == 20


def test_the_versions_of_a_name_are_applied_in_order_across_pages() -> None:
    alpha, older = having(0), record("npz/a", 1, at_ms=NOW - 1)
    meets(alpha)
    alpha.hears("beta", page_of(FIRST))
    for start, rows in ((m.BEFORE_RECORDS, [older]), (older.key, [record("npz/a", 2), record("npz/b", 3)])):
        out = alpha.hears("beta", m.TablePage(start, list(zip(*map(record_row, rows), strict=True))))
    assert only(out, f.TakeRows) == [f.TakeRows(m.TableRows([record_row(record("npz/b", 3))]))]


@pytest.mark.costly
def test_a_page_has_only_rows_since_the_given_timestamp_and_fits_a_message(tmp_path: Path) -> None:
    long = "/".join(["é" * 120] * 4)
    records = [record(f"npz/{long}/{n:04}", n, at_ms=NOW + n, meta=(("note", "x" * 2_000),)) for n in range(1_500)]
    with manifest_of(tmp_path, "beta") as theirs:
        theirs.apply([Batch(rows_of(*records, holding("beta", 1, 5), holding("beta", 2, 6)))])
        page = snapshot_pages.read_page(theirs.path, m.TableWanted(m.BEFORE_RECORDS, records[10].hlc))
        assert snapshot_pages.read_page(theirs.path, m.TableWanted(m.BEFORE_HOLDINGS, 6)).columns[3] == [6]
    assert len(encode(page)) < MESSAGE_BYTES_MAX // 2
    assert list(zip(*page.columns, strict=True)) == list(map(record_row, records[10 : 10 + len(page.columns[0])])) != []


# --- choice of method ---


class Counted:
    """A sketch of consecutively numbered rows."""

    def __init__(self, first: int, count: int) -> None:
        self.sketch = Bench().catalog.sketch().copy()
        self.sketch.apply([number * 0x9E3779B97F4A7C15 % (1 << 64) for number in range(first, first + count)])

    def cells(self) -> m.CellsMessage:
        return m.CellsMessage(self.sketch.cells(0, 64))


def having(count: int, away_ms: int = 0) -> Bench:
    alpha = Bench()
    sketch: Sketch = Counted(1, count).sketch
    alpha.catalog.sketch = lambda: sketch  # type: ignore[method-assign]
    return alpha.boot(last_hlc=NOW - away_ms << COUNTER_BITS)


def asked(out: list[f.Effect]) -> list[Any]:
    return [message for _, message in sent(out, m.TableWanted)]


def page_of(wanted: m.TableWanted, *numbers: int) -> m.TablePage:
    rows = [holding_row(holding("beta", number)) for number in numbers]
    return m.TablePage(wanted.after, list(zip(*rows, strict=True)) or [[]] * 5)


def after(number: int) -> m.TableWanted:
    return m.TableWanted(holding("beta", number).key, 0)


TAKEN = e.RowsTaken(m.TableRows(), m.TableRows())


@pytest.mark.costly
@pytest.mark.parametrize(
    ("ours", "theirs", "away_ms", "expected"),
    [
        (0, 9_000, 0, []),
        (0, 20_000, 30 * DAY_MS, [FIRST]),
        (100_000, 111_000, 0, []),
        (100_000, 120_000, 0, [FIRST]),
        (100_000, 105_000, 30 * DAY_MS, []),
        (100_000, 111_000, DAY_MS, [replace(FIRST, since=NOW - DAY_MS - MARGIN_MS << COUNTER_BITS)]),
    ],
)
def test_snapshot_sync_is_used_if_many_rows_are_missing(
    ours: int, theirs: int, away_ms: int, expected: list[Any]
) -> None:
    assert asked(meets(having(ours, away_ms), fold=(theirs, 1))) == expected


def test_only_one_peer_is_read_and_no_sketch_is_sent_meanwhile() -> None:
    alpha = having(0)
    out = meets(alpha) + meets(alpha, "gamma") + alpha.tick(2 * BACKLOG_GAP_MS)
    assert sent(out, m.TableWanted) == [("beta", FIRST)]
    assert sent(out, m.CellsMessage) == sent(out, m.Lacking) == []
    assert alpha.core.anti_entropy.is_catching_up()


@pytest.mark.costly
def test_with_a_large_difference_only_a_node_that_was_down_uses_snapshot_sync() -> None:
    other = Counted(30_001, 100_000)
    for away_ms in (DAY_MS, 0):
        alpha = having(100_000, away_ms)
        meets(alpha, fold=other.sketch.fold())
        alpha.now_ms += QUIET_MS
        out = alpha.hears("beta", other.cells())
        assert (len(asked(out)), len(sent(out, m.CellsMessage))) == ((1, 0) if away_ms else (0, 1))
    assert only(alpha.hears("beta", other.cells()), f.StreamPrints) == [f.StreamPrints("beta")]


@pytest.mark.costly
def test_a_new_node_that_supports_snapshot_sync_is_never_sent_all_rows_unasked() -> None:
    alpha = having(100_000)
    meets(alpha, fold=(0, 0))
    alpha.now_ms += QUIET_MS
    out = [effect for _ in range(3) for effect in alpha.hears("beta", Counted(1, 2).cells())]
    assert (len(sent(out, m.CellsMessage)), only(out, f.StreamRows)) == (3, [])


def test_pages_are_requested_at_the_disks_pace_and_unexpected_ones_are_ignored() -> None:
    alpha = having(0)
    (wanted,) = asked(meets(alpha) + meets(alpha, "gamma"))
    assert alpha.hears("gamma", page_of(wanted, 1)) == alpha.hears("beta", page_of(after(5), 6)) == []
    for number in range(1, PAGES_MAX):
        (wanted,) = asked(alpha.hears("beta", page_of(wanted, number)))
    assert asked(alpha.hears("beta", page_of(wanted, PAGES_MAX))) == []
    assert asked(alpha.handle(TAKEN)) == [after(PAGES_MAX)]


@pytest.mark.parametrize("silent", [False, True])
def test_another_peer_continues_if_the_first_dies_or_times_out(silent: bool) -> None:
    alpha = having(0)
    meets(alpha)
    alpha.hears("beta", page_of(FIRST, 1, 2))
    alpha.handle(TAKEN)
    if not silent:
        alpha.handle(e.SessionDown("beta", "it was killed"))
    alpha.tick(ANSWER_MS if silent else BACKLOG_GAP_MS)
    assert sent(meets(alpha, "gamma"), m.TableWanted) == [("gamma", after(2))]


def test_pages_that_a_full_disk_rejected_are_requested_again_after_a_pause() -> None:
    alpha, theirs = having(0), Counted(1, 20_000).cells()
    meets(alpha)
    for wanted, number in ((FIRST, 1), (after(1), 2), (after(2), 3)):
        alpha.hears("beta", page_of(wanted, number))
    alpha.handle(TAKEN)
    (report,) = only(alpha.handle(replace(TAKEN, error="the disk is full")), f.Report)
    assert "the disk is full" in report.message
    assert alpha.hears("beta", page_of(after(3), 4)) == []
    alpha.tick(BACKLOG_GAP_MS)
    assert alpha.hears("beta", theirs) == []
    assert asked(alpha.tick(PAUSE_MS)) == [after(1)]


def test_a_peer_that_was_read_without_effect_is_not_read_again_at_once() -> None:
    alpha = having(0)
    meets(alpha)
    (records,) = asked(alpha.hears("beta", page_of(FIRST)))
    alpha.hears("beta", page_of(records))
    assert asked(meets(alpha, fold=MILLION)) == []


# --- untrusted input ---

SOUND = {
    "holdings": (m.BEFORE_HOLDINGS, [holding_row(holding("beta", number)) for number in (1, 2)]),
    "records": (m.BEFORE_RECORDS, [record_row(record(f"npz/{number}", number)) for number in (1, 2)]),
}
WRONG = [None, True, -1, 1 << 63, 1.5, "No/../such", b"x" * 33, [], {}]


def changed(table: str, column: int, value: object) -> bytes:
    start, rows = SOUND[table]
    columns = [list(each) for each in zip(*rows, strict=True)]
    columns[column][1] = value
    return encode(m.TablePage(start, columns))


@pytest.mark.parametrize("table", SOUND)
def test_a_page_with_any_field_wrong_is_refused(table: str) -> None:
    for column, sound in enumerate(SOUND[table][1][1]):
        assert isinstance(decode(changed(table, column, sound)), m.TablePage)
        for value in WRONG:
            with pytest.raises(WireError):
                decode(changed(table, column, value))


@pytest.mark.parametrize(
    "frame",
    [
        changed("holdings", 0, holding("beta", 1).digest),
        changed("holdings", 4, 2),
        changed("records", 0, "npz/0"),
        changed("records", 0, "npz/9/../x"),
        changed("records", 7, 3),
        changed("records", 9, msgpack.packb([["mtime", 1 << 63]])),
        changed("records", 9, msgpack.packb([["note", "x" * 3_000]])),
        changed("records", 9, msgpack.packb([["mtime", 1 << 60]]) + b"\n"),
        encode(page_of(after(1), 1)),
        encode(m.TablePage(m.BEFORE_HOLDINGS, [[], [], [], [], [1]])),
        encode(m.TablePage(m.BEFORE_RECORDS, [[]] * 5)),
        encode(m.TableWanted(HoldingKey(b"short", "beta", b""), 0)),
    ],
    ids=range(12),
)
def test_a_page_that_repeats_a_key_or_breaks_a_bound_is_refused(frame: bytes) -> None:
    with pytest.raises(WireError):
        decode(frame)


def test_a_meta_is_kept_as_this_release_would_pack_it() -> None:
    page = decode(changed("records", 9, msgpack.packb([["step", 7, "a later field"]])))
    assert page.columns[9] == [b"", msgpack.packb([["step", 7]])]  # type: ignore[union-attr]
