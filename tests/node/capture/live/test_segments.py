"""Tests segments, their compaction and history, and logs."""

from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from node.capture.live.lag import Lag
from node.capture.live.page_table import Layer
from node.ingest.root.log_source import LogSource
from protocol.composites import Position, index_name
from protocol.retention.live_retention import LivePolicy
from protocol.streams.compaction import to_rewrite
from protocol.streams.view import Epoch
from protocol.values import Record
from storage.blobstore.blobs import InlineBlob
from storage.segments.assembly import Assembly
from storage.segments.format import SegmentError
from tests.support.components.live_files import Replicator


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Replicator]:
    (tmp_path / "train.log").write_bytes(b"")
    with closing(Replicator(LogSource(tmp_path, "train.log"), tmp_path)) as copy:
        yield copy


def append(log: Replicator, content: bytes) -> bytes:
    with (log.folder / "train.log").open("ab") as file:
        file.write(content)
    log.snapshot()
    return log.content()


def test_a_log_is_sent_once_up_to_its_last_line_and_again_where_it_was_rewritten(log: Replicator) -> None:
    first = b"step 1\r\n" * 100_000
    assert append(log, first + b"step 2") == first
    before, scanned = log.store.written_bytes, log.scanned
    assert append(log, b" done\n 50%") == first + b"step 2 done\n"
    assert (log.store.written_bytes - before < 2 * 4096, log.scanned) == (True, scanned)
    assert isinstance(log.source, LogSource)
    log.source.final = True
    assert append(log, b"") == first + b"step 2 done\n 50%"
    for content in (b"STEP" + first + first, b"short\n"):
        (log.folder / "train.log").write_bytes(content)
        assert append(log, b"") == content


@pytest.mark.costly
def test_compaction_bounds_the_parts_and_lost_ones_are_read_again(log: Replicator) -> None:
    most = 0
    with (log.folder / "train.log").open("ab", buffering=0) as file:
        for step in range(150):
            file.write(b"%4095d\n" % step)
            log.snapshot()
            most = max(most, len(log.digests))
    whole = (log.folder / "train.log").read_bytes()
    assert log.content() == whole
    assert most <= 40
    assert log.store.written_bytes < 4 * len(whole)
    view = memoryview(bytearray(50_000))
    for offset in (0, 4_100, len(whole) - 10):
        assert view[: log.assembly().read_into(view, offset)] == whole[offset : offset + len(view)]
    log.capture.mark_lost(log.digests[:1])
    del log.store.blobs[log.digests[0]]
    assert append(log, b"") == whole
    del log.store.blobs[log.digests[0]]
    with closing(Replicator(LogSource(log.folder, "train.log"), log.folder, log)) as restarted:
        assert append(restarted, b"") == whole


@pytest.mark.costly
@pytest.mark.parametrize("appended", [True, False])
def test_pages_are_written_at_most_five_times_on_average(appended: bool) -> None:
    """A model of a file with pages of 64 KiB, to which each commit appends a page, or in which it replaces some."""
    chance, page_bytes = Random(1), 64 << 10
    owners = dict.fromkeys(range(1_000), layer := Layer(0, stored=1_000, live=1_000))
    layers, changed, written = [layer], 0, 0
    for commit in range(1, 2_000):
        pages = {len(owners)} if appended else set(chance.sample(range(1_000), 3))
        changed += len(pages)
        if rewritten := to_rewrite(layers, page_bytes):
            pages |= {page for page, owner in owners.items() if owner in rewritten}
        layers.append(Layer(commit, stored=len(pages), live=len(pages)))
        for page in pages:
            owners.get(page, Layer(0)).live -= 1
            owners[page] = layers[-1]
        layers, written = [layer for layer in layers if layer.live], written + len(pages)
        assert len(layers) <= 100
        assert sum(layer.stored for layer in layers) <= 2.5 * len(owners)
    assert written <= 5 * changed


def test_a_snapshot_that_lacks_a_segment_is_refused(log: Replicator) -> None:
    """Litestream's reports 136, 224, 535 and 805 (github.com/benbjohnson/litestream/issues): missing segments."""
    for line in (b"a" * 9_000, b"b" * 3_286, b"c" * 9_000):  # the second only completes a page of the first
        append(log, line + b"\n")
    for missing in log.digests[:-1]:
        with pytest.raises(SegmentError):
            log.assembly([digest for digest in log.digests if digest != missing])


@pytest.fixture(scope="module")
def segment(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    folder = tmp_path_factory.mktemp("segment")
    (folder / "x.log").write_bytes(b"line\n" * 1_000)
    with closing(Replicator(LogSource(folder, "x.log"), folder)) as copy:
        copy.snapshot()
        return copy.store.blobs[copy.digests[0]]


@pytest.mark.costly
@seed(38)
@settings(max_examples=150, database=None)
@given(st.integers(1, 200) | st.integers(1, 8_000), st.binary(max_size=3), st.integers(0, 3))
def test_a_damaged_segment_never_gives_wrong_pages(segment: bytes, back: int, new: bytes, replaced: int) -> None:
    """Litestream's report 1077: a truncated file. The part's digest, and not the segment, protects the size."""
    damaged = segment[:-back] + new + segment[len(segment) - back + replaced :]
    with suppress(SegmentError):
        content = b"".join(Assembly([InlineBlob(damaged)]).blocks())
        assert content == (b"line\n" * 1_000).ljust(8192, b"\0")[: len(content)]


def _index(number: int, seconds: int, size: int, *meta: tuple[str, str | int]) -> Record:
    name = index_name("game/a/x.db", Position("0" * 16, number))
    return Record(name, seconds * 1000 << 16, "a", number.to_bytes(32), b"", size, meta=(("size", 1 << 30), *meta))


def test_history_is_thinned_with_age_and_limited_in_size() -> None:
    """Litestream's report 564: no restore point for a time that retention should cover."""
    now, epochs = 100 * 3600, {"0" * 16: Epoch("")}
    ages = [*range(0, 4_000, 10), *range(4_000, 30 * 3600, 600)]
    snapshots = [_index(len(ages) - at, now - age, 100) for at, age in enumerate(ages)]
    snapshots.append(_index(0, 0, 100, ("rows", "/")))
    kept = sorted({now - (index.hlc >> 16) // 1000 for index in LivePolicy().kept(snapshots, epochs, now * 1000)})
    assert kept[:6] == [0, 10, 20, 30, 40, 50]
    assert kept[-1] == now, "the last snapshot with a sample of its rows stays"
    assert 23 * 3600 <= kept[-2] <= 24 * 3600
    assert all(b - a <= (60 if b < 550 else 300 if b < 3_300 else 4_200) for a, b in pairwise(kept[:-1]))
    assert len(kept) < 55
    rewritten = [_index(9 - age, now - age, 1 << 30) for age in range(9)]
    assert set(LivePolicy().kept(rewritten, epochs, now * 1000)) == set(rewritten[:3])


def test_the_lag_lasts_until_a_snapshot_is_durable() -> None:
    lag, first, second = Lag(0.0), _index(1, 1, 1), _index(2, 2, 1)
    lag.caught_up(1.0, first)
    lag.caught_up(2.0, second)
    assert lag.seconds(5.0, lambda index: False) == 5.0
    assert lag.seconds(5.0, lambda index: index == first) == 4.0
    assert lag.seconds(5.0, lambda index: True) == 0.0
    lag.changed()
    assert lag.seconds(5.0, lambda index: True) == 3.0
