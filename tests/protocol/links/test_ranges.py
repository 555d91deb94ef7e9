"""The plan of downloads for byte ranges."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES as MIB
from protocol.links.ranges import STEP_BYTES, Extent, Span, steps, within
from protocol.values import Record

ONE, OTHER = (Record(f"npz/{name}", 1, "a", name.encode() * 32, b"", 256 * MIB - 7) for name in "xy")
POSITIONS = st.builds(lambda chunk, at: chunk * MIB + at, st.integers(0, 9), st.sampled_from([0, 1, 900, MIB - 1]))
EXTENTS = st.builds(
    lambda record, a, b: Extent(record, a, a + b), st.sampled_from([ONE, OTHER, None]), *[POSITIONS] * 2
)


def joined(extents: list[Extent]) -> list[Extent]:
    found: list[Extent] = []
    for record, start, end in (each for each in extents if each.start < each.end):
        continues = found and (found[-1].record, found[-1].end) == (record, start)
        found.append(Extent(record, found.pop().start if continues else start, end))
    return found


def downloaded(extents: list[Extent]) -> list[Span]:
    return [span for step in steps(extents) for span in step.spans or [step.chunks]]


@pytest.mark.costly
@settings(max_examples=60, derandomize=True)
@given(st.lists(EXTENTS, max_size=8))
def test_the_steps_deliver_exactly_the_extents_from_what_they_download(extents: list[Extent]) -> None:
    planned = list(steps(extents))
    assert joined([Extent(step.record, *piece) for step in planned for piece in step.pieces]) == joined(extents)
    for step in planned:
        assert step.chunks[0] % MIB == step.chunks[1] % MIB == 0
        assert all(any(a <= start and end <= b for a, b in step.spans or [step.chunks]) for start, end in step.pieces)


def test_scalars_between_the_tensors_of_other_ranks_do_not_cost_a_chunk_each() -> None:
    scalars = [Extent(OTHER, at, at + 1500) for at in range(5, 250 * MIB, 800_000)]
    total = sum(end - start for start, end in downloaded([Extent(ONE, 0, ONE.size), *scalars]))
    assert total == ONE.size + 1500 * len(scalars)


def test_a_dense_read_takes_only_whole_chunks_and_each_once() -> None:
    tensors = [Extent(ONE, at, at + 299_000) for at in range(500_000, 100 * MIB, 300_000)]
    spans = downloaded(tensors)
    assert [start for start, _ in spans] == list(range(0, 101 * MIB, STEP_BYTES))
    assert all(end % MIB == 0 for _, end in spans)


def test_repeated_ranges_do_not_make_a_step_large() -> None:
    assert max(step.size for step in steps([Extent(ONE, 0, MIB)] * 50 + [Extent(ONE, MIB, 2 * MIB)])) <= STEP_BYTES


def test_a_range_of_a_file_crosses_its_extents() -> None:
    file = [Extent(ONE, 100, 110), Extent(None, 0, 5), Extent(OTHER, 7, 27)]
    assert list(within(file, 8, 9)) == [Extent(ONE, 108, 110), Extent(None, 0, 5), Extent(OTHER, 7, 9)]
    assert list(within(file, 15, 1)) == [Extent(OTHER, 7, 8)]
    assert not list(within(file, 3, 0))
