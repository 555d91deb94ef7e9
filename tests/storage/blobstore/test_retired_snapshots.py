"""Retired snapshots stay whole in the trash, within its limits."""

from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from protocol.retention.collector import margins
from protocol.retention.collector.margins import HOUR_MS, KEPT_MS
from protocol.streams.output import Facts
from protocol.streams.summary import output_stream
from protocol.values import LANE, Record
from storage.blobstore.trash import TRAINER_DISK, Dropped, Trainer
from storage.blobstore.trash_entries import SNAPSHOT_GLOB
from storage.files import FileLayer
from tests.support.disks.retired import DISK, SAVE, Holder, Unsynced


@pytest.fixture
def holder(tmp_path: Path) -> Holder:
    return Holder(tmp_path)


@pytest.mark.parametrize("step", [1, -1])
def test_rows_may_be_dropped_in_any_order_with_restarts_in_between(holder: Holder, step: int) -> None:
    save = holder.save()
    for record in save[::step]:
        holder.drop([record])
        holder.restart()
    assert holder.restorable() == [save]


def test_a_crash_between_the_commit_and_the_unlink_loses_nothing(holder: Holder) -> None:
    save = holder.save()
    holder.commit_drop(save)
    holder.restart()
    assert holder.restorable() == [save]


def test_a_part_of_a_kept_index_is_never_removed(holder: Holder) -> None:
    holder.trash.collect(0)
    index, part = holder.save()
    holder.drop([part])
    holder.trash.collect(0)
    assert holder.reads(part)
    assert holder.trash.admission.keeps(part)  # the store would also keep it, through `named_part`
    holder.drop([index])
    holder.trash.collect(0)
    assert holder.trash_bytes() == 0


def test_shared_parts_and_an_index_that_is_a_part_stay_until_their_last_snapshot_is_removed(holder: Holder) -> None:
    first = holder.snapshot(holder.part(), holder.part())
    second = holder.snapshot(first[1], first[0])
    holder.drop([*first, second[0]])
    holder.trash.evict(1)
    assert (holder.restorable(), holder.reads(first[2])) == ([second], False)
    with holder.trash.protected(second[0].digest):
        assert not holder.trash.evict(DISK)
    holder.trash.evict(1)
    assert holder.trash_bytes() == 0


def test_an_evicted_replica_stays_for_a_retired_snapshot(holder: Holder) -> None:
    index, part = holder.save()
    holder.drop([index])
    holder.blobstore.unlink(holder.catalog.places(part.digest))
    assert holder.restorable() == [[index, part]]


def test_a_holder_keeps_its_parts_of_a_spread_snapshot_and_others_keep_nothing(holder: Holder) -> None:
    holder.drop(holder.snapshot(holder.part(here=False), here=False))
    assert holder.trash_bytes() == 0
    spread = holder.drop(holder.snapshot(holder.part(), holder.part(here=False), here=False))
    [without_index] = holder.drop([holder.part()])
    holder.trash.collect(DISK)
    assert [list(each.records) for each in holder.trash.retired("watch/run")] == [spread]
    assert holder.reads(spread[1])
    assert holder.reads(without_index)


def test_damaged_records_delete_no_part(holder: Holder) -> None:
    save = holder.drop(holder.save())
    next(holder.trash.folder.glob(SNAPSHOT_GLOB)).write_text("{")
    holder.restart()
    holder.trash.collect(DISK)
    assert all(map(holder.reads, save))


@pytest.mark.parametrize("meta", [{"change": 1}, {"pages": "sqlite"}])
def test_logs_and_pages_are_thinned_to_the_first_whole_snapshot_and_the_last(holder: Holder, meta: Any) -> None:
    base = holder.part()
    snapshots = [holder.snapshot(base, holder.part(SAVE // 10, here=count > 0), **meta) for count in range(20)]
    for index, _, log in snapshots:
        holder.drop([index, log])
    assert holder.restorable() == [snapshots[1], snapshots[-1]]
    assert holder.trash_bytes() < 3 * SAVE // 10


def test_the_last_whole_snapshot_stays_if_later_ones_were_never_sent(holder: Holder) -> None:
    base = holder.part()
    snapshots = [holder.snapshot(base, holder.part(SAVE // 10), here=count < 4, pages="sqlite") for count in range(6)]
    holder.drop(list({record: None for snapshot in snapshots for record in snapshot}))
    assert holder.restorable() == [snapshots[0], snapshots[3]]


@pytest.mark.parametrize("is_part", [True, False])
def test_an_index_that_stays_is_thinned_only_if_the_last_snapshot_has_it_as_a_part(
    holder: Holder, is_part: bool
) -> None:
    first = holder.drop(holder.snapshot(pages="sqlite"))
    small = holder.snapshot(pages="sqlite")
    large = holder.snapshot(*small, pages="sqlite")
    holder.snapshot(*large[:is_part], pages="sqlite")
    holder.drop(small)
    assert holder.restorable() == ([first] if is_part else [first, large])
    assert holder.reads(small[0]) != is_part


def test_merged_output_does_not_fill_the_trash(holder: Holder) -> None:
    holder.stream = output_stream("run", 0)
    meta: dict[str, Any] = dict(Facts("session", "attempt", 1, 1, 1, "0").meta())
    segments = [holder.snapshot(**meta) for _ in range(20)]
    for segment in segments:
        holder.drop(segment)
    assert holder.restorable() == [segments[0], segments[-1]]


def test_the_shares_of_a_save_are_removed_together(holder: Holder) -> None:
    for epoch in (1, 2):
        holder.epoch = epoch
        holder.stream = f"watch/run/step-{epoch}"
        shares = [holder.snapshot(holder.part(), here=True, job="j", hosts=2, **{LANE: host}) for host in (0, 1)]
        for share in shares:
            holder.drop(share)
    holder.trash.evict(1)
    assert holder.restorable() == shares


@pytest.mark.costly
def test_1000_saves_and_50_crashing_attempts_leave_the_good_save_within_the_bound(holder: Holder) -> None:
    def save(after_ms: int) -> list[Record]:
        assert holder.space.reserve(1, b"d" * 32, 2 * SAVE) == ""
        holder.space.release(1)
        records = holder.drop(holder.save(after_ms))
        holder.trash.collect(DISK // 10)
        assert holder.trash_bytes() <= DISK // 10
        return records

    for _ in range(1_000):
        good = save(1_000)
    holder.drop(holder.save(here=False))  # the attempt's very last save never arrived
    holder.other_bytes = 36 * SAVE  # a full trash and a replica now exceed the cap
    for _ in range(50):
        holder.epoch += 1
        holder.now_ms += HOUR_MS
        holder.restart()
        for _ in range(4):
            save(10_000)
    assert good in holder.restorable()
    assert len(holder.restorable()) == len(holder.trash.retired())


@pytest.mark.costly
def test_a_burst_displaces_only_itself(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(margins, "SNAPSHOTS_MAX", 5)
    hourly = [holder.drop(holder.save(HOUR_MS)) for _ in range(4)]
    burst = [holder.drop(holder.save()) for _ in range(10)]
    holder.trash.collect(DISK)
    *oldest, _, newest = holder.restorable()
    assert (oldest, newest) == (hourly[:3], burst[-1])


def test_a_save_that_exceeds_the_limit_displaces_no_other(holder: Holder) -> None:
    small = holder.drop(holder.save())
    holder.drop(holder.save(size=3 * SAVE))
    holder.trash.collect(2 * SAVE)
    assert holder.restorable() == [small]


@pytest.mark.parametrize("jump_ms", [0, 100 * KEPT_MS])
def test_a_snapshot_expires_after_seven_days_whatever_the_clock_says(holder: Holder, jump_ms: int) -> None:
    save = holder.drop(holder.save())
    holder.trash.collect(DISK)
    holder.jump_ms = jump_ms
    for passed_ms, expected in ((0, [save]), (KEPT_MS - 1, [save]), (1, [])):
        holder.now_ms += passed_ms
        holder.trash.collect(DISK)
        assert holder.restorable() == expected
    assert holder.trash_bytes() == 0


def test_a_start_with_a_wrong_clock_expires_nothing(holder: Holder) -> None:
    save = holder.drop(holder.save())
    holder.jump_ms = 100 * KEPT_MS
    holder.restart()
    holder.trash.collect(DISK)
    assert holder.restorable() == [save]


def test_the_trash_leaves_room_for_a_trainers_next_saves(holder: Holder, tmp_path: Path) -> None:
    holder.origin = "here"
    holder.trash.note_trainers([Trainer(str(tmp_path), holder.stream, True, 18 * SAVE)], lambda *_: False)
    holder.trash.collect(DISK)
    for _ in range(10):
        holder.drop(holder.save())
        assert holder.usage().available_bytes >= 54 * SAVE
    assert len(holder.restorable()) == 5


def test_other_files_evict_no_trash_unless_that_helps(holder: Holder) -> None:
    save = holder.drop(holder.save())
    for percent in range(60, 76):
        holder.other_bytes = DISK * percent // 100 + SAVE // 2
        assert holder.space.state().accepting == (percent < 70)
    assert holder.space.reserve(1, b"d" * 32, SAVE)
    assert holder.restorable() == [save]
    holder.other_bytes = DISK * 97 // 100
    holder.space.state()
    assert holder.restorable() == []


def test_the_trash_gives_way_to_a_download_above_the_cap(holder: Holder) -> None:
    holder.drop(holder.save())
    holder.other_bytes = 45 * SAVE
    with holder.space.requested(b"d" * 32):
        assert holder.space.reserve(1, b"d" * 32, 14 * SAVE + SAVE // 2) == ""


def test_a_save_that_was_retired_while_the_trash_was_broken_enters_it_later(holder: Holder) -> None:
    holder.trash.folder.touch()
    save = holder.save()
    assert holder.blobstore.unlink(holder.commit_drop(save), [Dropped.of(record, ()) for record in save])
    holder.trash.folder.unlink()
    holder.trash.collect(DISK)
    holder.blobstore.retry_removals()
    holder.restart()
    assert holder.restorable() == [save]
    assert holder.trash_bytes() > SAVE


def test_a_trainers_disk_with_a_hidden_quota_gets_no_trash(holder: Holder, tmp_path: Path) -> None:
    holder.origin = "here"
    holder.drop(holder.save())
    holder.trash.note_trainers([Trainer(str(tmp_path), holder.stream, is_attempt=True)], lambda *_: True)
    holder.trash.collect(DISK)
    holder.origin = "other"
    holder.drop(holder.save())
    assert (holder.trash_bytes(), holder.trash.no_room()) == (0, TRAINER_DISK)
    holder.trash.note_trainers([Trainer("/proc", holder.stream, is_attempt=True)], lambda *_: True)
    holder.trash.collect(DISK)
    save = holder.drop(holder.save())
    assert holder.restorable() == [save]


def test_erasing_covers_trashed_and_still_listed_content_but_no_later_save(holder: Holder) -> None:
    holder.drop(holder.save())
    holder.stream = "watch/run/step-1"
    holder.drop([holder.part()])
    listed = holder.save()
    holder.trash.erase("watch/run", listed[0].hlc)
    holder.drop(listed)
    assert holder.trash_bytes() == 0
    later = holder.drop(holder.save())
    holder.trash.erase("watch/ru", later[0].hlc)
    assert holder.restorable() == [later]


def test_a_root_peer_removes_whole_snapshots(tmp_path: Path) -> None:
    one, other = (Holder(tmp_path, node, shared=True) for node in ("one", "other"))
    saves = [one.drop(one.save()) for _ in range(2)]
    assert other.space.reserve(1, b"d" * 32, 40 * SAVE) == ""
    assert one.restorable() == saves[1:]
    assert len(one.trash.retired()) == 1


def test_erasing_a_directory_artifact_keeps_the_live_files_below_its_name(holder: Holder) -> None:
    holder.stream = "data/project/app.db"
    save = holder.drop(holder.save())
    [part] = holder.drop([holder.part()])
    holder.trash.erase("data/project", part.hlc)
    assert holder.restorable() == [save]
    assert holder.reads(part)
    holder.trash.erase(holder.stream, part.hlc)
    assert holder.trash_bytes() == 0


def test_the_event_loop_does_not_wait_for_a_slow_removal(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    def restore() -> None:
        with holder.trash.protected(b"d" * 32):
            pass

    def unlink(files: FileLayer, path: Path) -> None:
        assert wait([loop.submit(restore)], timeout=10).done

    holder.drop(holder.save())
    monkeypatch.setattr(Unsynced, "unlink", unlink)
    with ThreadPoolExecutor(1) as loop:
        assert holder.trash.evict(DISK)


def test_emptying_a_run_spares_other_runs_and_the_watches_below_it(holder: Holder) -> None:
    saves = []
    for stream in ("watch/run", "watch/run/data", "watch/other"):
        holder.stream = stream
        saves.append(holder.drop(holder.save()))
    holder.trash.empty("watch/run", ["watch/run/data"])
    assert holder.restorable() == saves[1:]


def test_saves_that_are_retired_together_are_all_kept(holder: Holder) -> None:
    saves = [holder.save() for _ in range(3)]
    holder.drop([record for save in saves for record in save])
    assert holder.restorable() == saves


@pytest.mark.parametrize("is_reused", [False, True])
def test_a_repeated_erasure_keeps_the_unindexed_parts_of_a_later_run(holder: Holder, is_reused: bool) -> None:
    [erased] = holder.drop([holder.part()])
    holder.now_ms += HOUR_MS
    [late] = holder.drop([holder.part()])
    if is_reused:
        holder.save()
    holder.restart()
    holder.trash.erase("watch/run", erased.hlc)
    assert not holder.reads(erased)
    assert holder.reads(late) == is_reused
