"""Disk limits: usage is computed as in df, and each reservation is counted once."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.fleet import GIB, MIB, Routing
from protocol.retention.collector.margins import RESERVED_SAVES
from storage.blobstore.disk_space import BLOCK_BYTES, Allowance, DiskLimits, DiskSpace, DiskUsage, TrashSize, disk_usage
from storage.errors import NoSpaceError
from storage.files import FileLayer

K = 100 * BLOCK_BYTES  # one percent of the test disk
A, B, C = (bytes([n]) * 32 for n in (1, 2, 3))


class Disk:
    """A disk of 100 units whose usage a test sets."""

    def __init__(self, used: float) -> None:
        self.used = used

    def __call__(self) -> DiskUsage | None:
        return DiskUsage(int(self.used * K), int((100 - self.used) * K))


def _space(disk: Disk, **limits: object) -> DiskSpace:
    chosen = {"cap_percent": 70.0, "min_free_bytes": 0} | limits
    return DiskSpace(DiskLimits(**chosen), disk)  # type: ignore[arg-type]


def test_used_percent_matches_df(tmp_path: Path) -> None:
    usage = disk_usage(FileLayer(), tmp_path)
    status = os.statvfs(tmp_path)
    assert usage is not None
    used = (status.f_blocks - status.f_bfree) * status.f_frsize
    available = status.f_bavail * status.f_frsize
    assert usage.used_percent == pytest.approx(100 * used / (used + available), abs=1)


def test_the_stricter_of_both_percentages_is_the_cap() -> None:
    assert DiskLimits.of(Routing(max_disk_usage_percent=80, min_free_disk_percent=30)).cap_percent == 70
    assert DiskLimits.of(Routing(max_disk_usage_percent=60, min_free_disk_percent=30)).cap_percent == 60


def test_a_replica_that_would_exceed_the_cap_is_rejected_in_advance() -> None:
    space = _space(Disk(used=60))
    assert space.reserve(1, A, 9 * K) == ""
    assert "its cap is 70%" in space.reserve(1, B, 2 * K)
    assert space.reserve(1, C, K) == ""


def test_reservations_count_until_they_are_released() -> None:
    space = _space(Disk(used=60))
    assert space.reserve(1, A, 8 * K) == ""
    assert space.reserve(2, B, 8 * K) != ""
    space.release(1)
    assert space.reserve(2, B, 8 * K) == ""
    assert space.state().reserved_bytes == 8 * K


def test_allocated_blocks_are_counted_by_the_file_system_and_not_twice() -> None:
    disk = Disk(used=60)
    space = _space(disk)
    assert space.reserve(1, A, 5 * K) == ""
    disk.used = 65
    space.allocated(A)
    assert space.reserve(1, B, 4 * K) == ""
    assert space.state().reserved_bytes == 4 * K
    space.release(1)
    assert space.state().reserved_bytes == 0


def test_a_digest_in_two_transfers_is_reserved_once_until_both_end() -> None:
    space = _space(Disk(used=60))
    assert space.reserve(1, A, 8 * K) == ""
    assert space.reserve(2, A, 8 * K) == ""
    space.release(1)
    assert space.state().reserved_bytes == 8 * K
    space.release(2)
    assert space.state().reserved_bytes == 0


def test_accepting_stops_at_the_cap_and_resumes_two_points_below() -> None:
    disk = Disk(used=60)
    space = _space(disk)
    seen = []
    for used in (69.9, 70.0, 69.0, 68.0, 67.9, 69.9):
        disk.used = used
        seen.append(space.state().accepting)
    assert seen == [True, False, False, False, True, True]


def test_local_acceptance_stops_at_min_free_bytes_and_resumes_above_it() -> None:
    disk = Disk(used=91)
    space = _space(disk, min_free_bytes=8 * K)
    space.require_local(K)
    with pytest.raises(NoSpaceError, match="free space or lower min_free_bytes"):
        space.require_local(2 * K)
    disk.used = 92.5
    with pytest.raises(NoSpaceError):
        space.require_local(0)
    disk.used = 91.5
    assert not space.state().local
    disk.used = 90.5
    assert space.state().local


def test_a_node_at_its_cap_rejects_replicas_but_accepts_local_data() -> None:
    state = _space(Disk(used=80), min_free_bytes=8 * K).state()
    assert (state.accepting, state.local) == (False, True)


@pytest.mark.parametrize("usage", [None])
def test_an_unknown_capacity_refuses_everything(usage: DiskUsage | None) -> None:
    space = DiskSpace(DiskLimits(), lambda: usage)
    assert "cannot be measured" in space.reserve(1, A, 1)
    with pytest.raises(NoSpaceError, match="cannot be measured"):
        space.require_local(0)
    assert (space.state().accepting, space.state().local) == (False, False)


def test_usage_is_unknown_for_a_missing_directory_or_zero_blocks(tmp_path: Path) -> None:
    assert disk_usage(FileLayer(), tmp_path / "gone") is None
    if os.path.isdir("/proc/self"):
        assert disk_usage(FileLayer(), Path("/proc/self")) is None


def test_max_bytes_counts_stored_and_reserved_bytes() -> None:
    held = [0]
    limits = DiskLimits(min_free_bytes=0, max_bytes=10 * K)
    space = DiskSpace(limits, Disk(used=0), lambda: held[0])
    assert space.reserve(1, A, 6 * K) == ""
    space.allocated(A)
    assert "limit of" in space.reserve(1, B, 5 * K)
    space.release(1)
    held[0] = 10 * K
    assert not space.state().accepting


def test_new_limits_apply_immediately() -> None:
    space = _space(Disk(used=60))
    space.set_limits(DiskLimits(cap_percent=50, min_free_bytes=0))
    assert space.reserve(1, A, K) != ""


def test_a_batch_of_reservations_measures_the_disk_once_and_accumulates() -> None:
    looks: list[None] = []
    disk = Disk(68)

    def usage() -> DiskUsage | None:
        looks.append(None)
        return disk()

    space = DiskSpace(DiskLimits(min_free_bytes=0), usage)
    answers = space.reserve_many(1, [(A, K), (B, K + 1), (C, K)])
    assert [bool(refusal) for refusal in answers] == [False, True, False]
    assert len(looks) == 1


def test_small_local_files_share_disk_checks_and_stop_at_min_free_bytes() -> None:
    free, looks = [10 << 20], []

    def usage() -> DiskUsage:
        looks.append(None)
        return DiskUsage(1 << 30, free[0])

    allowance = Allowance(DiskSpace(DiskLimits(min_free_bytes=1 << 20), usage))

    def write(count: int) -> None:
        for _ in range(count):
            allowance.require(10_000)
            free[0] -= 3 * BLOCK_BYTES

    write(300)
    assert len(looks) == 4
    with pytest.raises(NoSpaceError):
        write(1000)
    assert free[0] == 1 << 20


# --- caps under any interleaving ---

STEPS = st.lists(
    st.tuples(
        st.sampled_from(["reserve", "release", "publish", "count", "others"]), st.integers(1, 8), st.integers(1, 20)
    ),
    max_size=60,
)


@pytest.mark.costly
@settings(deadline=None)
@given(STEPS)
def test_replicas_never_exceed_a_cap_in_any_interleaving(steps: list[tuple[str, int, int]]) -> None:
    """Mixes reservations, publications, recounts and other programs' writes in any order."""
    held: dict[bytes, int] = {}
    counted = [0]
    other = [0]

    def used() -> int:
        return sum(held.values()) + other[0]

    def usage() -> DiskUsage:
        return DiskUsage(used(), 100 * BLOCK_BYTES - used())

    space = DiskSpace(
        DiskLimits(cap_percent=70, min_free_bytes=0, max_bytes=40 * BLOCK_BYTES), usage, lambda: counted[0]
    )
    reserved: dict[int, tuple[bytes, int]] = {}
    for what, number, blocks in steps:
        size = blocks * BLOCK_BYTES
        digest = bytes([number]) * 32
        if what == "reserve" and number not in reserved and digest not in held:
            before = used() + sum(each for _, each in reserved.values())
            if space.reserve(number, digest, size) == "":
                reserved[number] = (digest, size)
                assert before + size <= 70 * BLOCK_BYTES
        elif what == "release" and number in reserved:
            del reserved[number]
            space.release(number)
        elif what == "publish" and number in reserved:
            held[digest] = reserved.pop(number)[1]
            space.published({digest: held[digest]})
            space.release(number)
        elif what == "count":
            counted[0] = sum(held.values())
            space.counted(space.uncounted())
        elif what == "others":
            other[0] = min(blocks, max(0, 99 - sum(held.values()) // BLOCK_BYTES)) * BLOCK_BYTES
        assert sum(held.values()) <= 40 * BLOCK_BYTES


def test_a_published_replica_counts_before_the_next_recount() -> None:
    counted = [0]
    space = DiskSpace(DiskLimits(min_free_bytes=0, max_bytes=10 * K), Disk(used=0), lambda: counted[0])
    assert space.reserve(1, A, 6 * K) == ""
    space.published({A: 6 * K})
    space.release(1)
    assert "limit of" in space.reserve(1, B, 5 * K)
    counted[0] = 6 * K
    space.counted(space.uncounted())
    assert "limit of" in space.reserve(1, B, 5 * K)
    assert space.reserve(1, C, 3 * K) == ""


def test_a_published_replica_counts_once_while_its_transfer_is_still_open() -> None:
    """A save's index arrives at this moment, and its refusal would make the writer retire an older save."""
    space = DiskSpace(DiskLimits(min_free_bytes=0, max_bytes=10 * K), Disk(used=0))
    assert space.reserve(1, A, 6 * K) == ""
    space.published({A: 6 * K})
    assert space.state().accepting
    assert space.state().reserved_bytes == 0
    assert space.reserve(2, B, 3 * K) == ""
    space.release(1)
    assert "limit of" in space.reserve(3, C, 2 * K)


# --- emergencies ---


def test_an_emergency_begins_above_its_threshold_and_ends_below_the_hysteresis() -> None:
    disk = Disk(used=89)
    space = _space(disk)
    assert space.state().excess_bytes == 0
    disk.used = 91
    assert space.state().excess_bytes == pytest.approx(3 * K, rel=0.01)
    disk.used = 89
    assert space.state().excess_bytes == pytest.approx(K, rel=0.01)
    disk.used = 87.9
    assert space.state().excess_bytes == 0
    disk.used = 89
    assert space.state().excess_bytes == 0


def test_less_than_min_free_bytes_is_an_emergency_at_any_percentage() -> None:
    assert _space(Disk(used=95), min_free_bytes=8 * K, cap_percent=99).state().excess_bytes == 4 * K


def test_reaching_the_cap_is_never_an_emergency() -> None:
    """Replicas up to the cap are allowed, so nothing is evicted for them."""
    assert _space(Disk(used=94), cap_percent=95, emergency_disk_percent=80).state().excess_bytes == 0


def test_a_disk_that_cannot_be_measured_is_no_emergency() -> None:
    assert DiskSpace(DiskLimits(), lambda: None).state().excess_bytes == 0


def test_a_rejection_below_the_cap_names_the_bytes_that_do_not_fit() -> None:
    space = _space(Disk(used=60))
    assert space.reserve(1, A, 9 * K) == ""
    assert space.reserve(1, B, 2 * K) == (
        f"the disk is 60.0% used and its cap is 70%: {2 * K} bytes more do not fit, "
        f"in addition to {9 * K} bytes that are reserved for incoming transfers (room for replicas: {K} bytes)"
    )


def test_a_non_blocking_release_fails_only_while_the_disk_is_measured() -> None:
    meanwhile: list[bool] = []

    def usage() -> DiskUsage | None:
        meanwhile.append(space.release_at_once(1))
        return Disk(10)()

    space = DiskSpace(DiskLimits(min_free_bytes=0), usage)
    assert space.reserve(1, A, K) == ""
    assert space.state().reserved_bytes
    assert meanwhile == [False, False]
    assert space.release_at_once(1)
    assert not space.state().reserved_bytes


def _with_defaults(
    used_percent: float, inode_percent: int = 0, size_bytes: int = 100 * GIB, **stated: float
) -> DiskSpace:
    used_bytes = int(size_bytes * used_percent / 100)
    usage = DiskUsage(used_bytes, size_bytes - used_bytes, inode_percent * 100, 10_000)
    return DiskSpace(DiskLimits.of(Routing().with_stated(stated)), lambda: usage)


@pytest.mark.parametrize("used", [65, 75])
def test_only_data_without_another_copy_exceeds_the_built_in_cap(used: int) -> None:
    answers = _with_defaults(used).reserve_many(1, [(A, 10 * GIB), (B, 10 * GIB), (C, 20 * GIB)], {B, C})
    assert "its cap is 70%" in answers[0]
    assert answers[1] == ""
    assert "its cap is 90%" in answers[2]
    assert f"room for replicas: {(80 - used) * GIB} bytes" in answers[2]


@pytest.mark.parametrize(
    "stated",
    [{"max_disk_usage_percent": 70}, {"min_free_bytes": 30 * GIB}, {"max_bytes": 1}, {"emergency_disk_percent": 74}],
)
def test_a_limit_that_the_user_has_set_refuses_even_the_only_copy(stated: dict[str, float]) -> None:
    assert _with_defaults(75, **stated).reserve(1, A, K, {A}) != ""  # type: ignore[arg-type]


def test_the_only_copy_leaves_room_for_the_next_save_of_a_trainer() -> None:
    space = _with_defaults(75)
    space.trash = Mock(reserve_bytes=RESERVED_SAVES * 16 * GIB, size=lambda exact=False: TrashSize(0, 0))
    assert space.reserve(1, A, 8 * GIB, {A}) != ""
    assert space.reserve(1, A, 6 * GIB, {A}) == ""


def test_the_built_in_minimum_of_free_space_refuses_neither_own_data_nor_the_only_copy() -> None:
    space = _with_defaults(60, size_bytes=2 * GIB)
    assert (space.state().accepting, space.state().local) == (False, True)
    space.require_local(700 * MIB)
    with pytest.raises(NoSpaceError):
        space.require_local(800 * MIB)  # programs need the rest
    assert space.reserve(1, A, K) != ""
    assert space.reserve(1, A, K, {A}) == ""
    _with_defaults(99.9, size_bytes=2 * GIB).require_local(MIB)
    with pytest.raises(NoSpaceError):
        _with_defaults(60, size_bytes=2 * GIB, min_free_bytes=GIB).require_local(0)


@pytest.mark.parametrize(("inodes", "replica", "only_copy"), [(60, True, True), (75, False, True), (95, False, False)])
def test_each_percentage_also_limits_the_inodes(inodes: int, replica: bool, only_copy: bool) -> None:
    space = _with_defaults(1, inodes)
    state = space.state()
    assert (state.used_percent, state.is_by_inodes, state.accepting) == (inodes, True, replica)
    assert bool(state.excess_bytes) != only_copy
    assert space.can_spare(0) == space.make_room_for_file(0) == replica
    assert (space.reserve(1, A, 50 * GIB) == "") == replica
    assert (space.reserve(1, B, K, {B}) == "") == only_copy
    space.require_local(K)


def test_neither_a_batch_nor_a_directory_takes_the_last_inodes() -> None:
    space = _with_defaults(1, 60)
    answers = space.reserve_many(1, [(number.to_bytes(32), 1) for number in range(1_000)])
    assert answers.count("") == 499
    with pytest.raises(NoSpaceError, match="inodes"):
        space.require_local(K, file_count=3_500)


@pytest.mark.parametrize(("inodes", "entries", "is_evicted"), [(75, 100, False), (75, 400, True), (89, 1, True)])
def test_the_trash_gives_up_its_inodes_if_that_helps(inodes: int, entries: int, is_evicted: bool) -> None:
    space = _with_defaults(1, inodes)
    trash = space.trash = Mock(reserve_bytes=0, size=lambda exact=False: TrashSize(K, 0, entries))
    trash.evict.return_value = False
    space.trim_trash()
    assert any(call.args[0] for call in trash.evict.call_args_list) == is_evicted


@pytest.mark.parametrize(("files", "free"), [(0, 0), (500, 2**64 - 1)], ids=["btrfs", "CephFS"])
def test_a_file_system_without_a_limit_on_inodes_is_judged_by_its_bytes(files: int, free: int) -> None:
    status = os.statvfs_result((4096, 1 << 30, 100, 90, 90, files, free, free, 0, 255))
    usage = disk_usage(Mock(statvfs=lambda path: status), Path())
    state = DiskSpace(DiskLimits(), lambda: usage).state()
    assert (state.used_percent, state.accepting, state.excess_bytes) == (10, True, 0)
