"""A run's history beyond the limits on deleted files, and on the ranges of parts that a retirement keeps."""

import pytest

from protocol.retention.regressions import SCRATCH_FILES_MAX
from protocol.streams import order
from tests.support.core.run_history import Run
from tests.support.core.streams import STREAM, Writing, newest


@pytest.mark.parametrize(("deleted", "is_kept"), [(SCRATCH_FILES_MAX, False), (SCRATCH_FILES_MAX + 1, True)])
def test_the_snapshot_before_a_command_deletes_many_files_outlasts_later_saves(deleted, is_kept):
    run = Run()
    run.train(1, 2)
    before = run.snapshot(change=100, files=deleted + 1, loose=deleted)
    run.snapshot(change=101, files=1, loose=0)
    run.train(*range(3, 9))
    assert (before in order.snapshots_of(run.view, STREAM)) == is_kept


def test_a_snapshot_stays_whole_if_its_parts_are_too_scattered_for_a_retirement_to_list(monkeypatch):
    monkeypatch.setattr("protocol.streams.pruning.KEPT_CHARACTERS_MAX", 12)
    alpha = Writing()
    parts = range(1, 21)
    alpha.save(10_001, *parts)
    index = alpha.save(10_002, *parts[::2])
    alpha.apply(alpha.writer.prune(newest(1)))
    assert set(parts[1::2]).intersection(alpha.contents())  # the retirement has widened its ranges
    assert {*parts[::2], 10_002} <= set(alpha.contents())
    assert alpha.view.is_durable(index)
