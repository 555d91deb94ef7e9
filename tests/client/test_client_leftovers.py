"""Which of the ranks' files belong to the save that has just ended."""

import time

import pytest

from spore.hooks import leftovers
from spore.hooks.gathering import File

HOUR_NS = 3_600 * 10**9


def test_ages_count_the_saves_of_one_name_and_the_start_of_the_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leftovers, "_stored_ns", {})
    before_ns = time.time_ns() - 2 * leftovers.TICK_NS
    leftovers.note_stored("last")
    times = {"downloaded": before_ns - 1_000 * HOUR_NS, "replica": before_ns, "saved": time.time_ns()}
    files = {path: File(mtime_ns, 1, 0o644, 1) for path, mtime_ns in times.items()}
    assert [age for age, _ in leftovers.dated("last", files).values()] == [2, 1, 0]
    assert [age for age, _ in leftovers.dated("other", files).values()] == [1, 0, 0]


@pytest.mark.parametrize(
    ("path", "tops", "ages", "kept"),
    [
        ("", ("last.pt", "last.pt"), (0, 1), [True, False]),
        ("", ("last.pt", "last.pt"), (0, 0), [True, True]),
        ("", ("rank0.pt", "rank1.pt"), (0, 1), [True, True]),
        ("model.pt", ("last", "last"), (0, 1), [True, False]),
        ("__0_0.distcp", ("last", "last"), (0, 1), [True, False]),
        ("__0_0.distcp", ("last", "last"), (0, 0), [False, True]),
    ],
)
def test_a_file_is_left_out_only_if_another_rank_has_a_later_version(
    path: str, tops: tuple[str, str], ages: tuple[int, int], kept: list[bool]
) -> None:
    """The second host's clock is an hour ahead."""
    seen = [(tops[rank], {path: (ages[rank], File(rank * HOUR_NS, 1, 0o644, rank))}) for rank in range(2)]
    assert [path in files for files in leftovers.without_leftovers(seen)] == kept


def test_ranks_that_share_a_disk_keep_the_same_files() -> None:
    file = File(0, 1, 0o644, 1)
    assert leftovers.without_leftovers([("last", {"a": (age, file)}) for age in (1, 0)]) == [{"a": file}] * 2
