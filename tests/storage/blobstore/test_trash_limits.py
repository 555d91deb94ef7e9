"""The trash beyond its limits on references, removals and thinned epochs. The limits are lowered, to save time."""

import pytest

from protocol.retention.collector import admission, margins
from protocol.retention.collector.margins import HOUR_MS, KEPT_MS
from tests.support.disks.retired import DISK, Holder


@pytest.fixture
def holder(tmp_path):
    return Holder(tmp_path)


def test_too_many_references_remove_whole_snapshots_and_never_the_newest(holder, monkeypatch):
    monkeypatch.setattr(margins, "REFERENCES_MAX", 5)
    saves = [holder.drop(holder.save(HOUR_MS, size=1000)) for _ in range(8)]
    holder.trash.collect(DISK)
    assert saves[-1] in holder.restorable()
    assert len(holder.restorable()) == len(holder.trash.retired()) < len(saves)


def test_a_backlog_of_expired_snapshots_is_removed_in_steps_and_a_recent_one_stays(holder, monkeypatch):
    monkeypatch.setattr(margins, "REMOVALS_MAX", 2)
    for _ in range(5):
        holder.drop(holder.save(HOUR_MS, size=1000))
    holder.trash.collect(DISK)
    recent = holder.drop(holder.save(KEPT_MS, size=1000))
    for left in (4, 2, 1):
        holder.trash.collect(DISK)
        assert len(holder.restorable()) == len(holder.trash.retired()) == left
    assert holder.restorable() == [recent]


def test_the_first_and_last_snapshots_of_more_thinned_epochs_than_are_remembered_stay_whole(holder, monkeypatch):
    monkeypatch.setattr(admission, "THINNED_MAX", 1)
    kept = []
    for epoch in range(4):
        holder.epoch = epoch
        holder.stream = f"live/games-{epoch}"
        base = holder.part(100)
        snapshots = [holder.snapshot(base, holder.part(100), pages="sqlite") for _ in range(5)]
        holder.drop([index for index, *_ in snapshots])
        kept += [snapshots[0], snapshots[-1]]
    holder.drop(holder.catalog.below("spore-part", 100))
    assert holder.restorable() == kept
