"""Tests how a deleted run is hidden, restored and finally retired."""

from dataclasses import replace
from random import Random

import pytest

from protocol import events as e
from protocol import messages as m
from protocol.holds import Cause
from protocol.retention import deleting
from protocol.streams import holding, order
from protocol.streams.trash import KEPT_MS, Deletion, line_deletion_name
from tests.support.core.cores import member, record
from tests.support.core.histories import STREAM, Run


def deleted(*steps: int) -> Run:
    run = Run()
    for step in steps:
        run.save(step, "beta", generation=5)
    run.post(deleting.delete(run.view, STREAM, ()))
    return run


def purge_expired(run: Run) -> None:
    run.post(event for each in deleting.expired(run.view) for event in deleting.purge(run.view, each))
    run.wait()


def test_a_deleted_run_is_hidden_and_comes_back_whole() -> None:
    run = deleted(1, 2)
    assert (run.steps(), run.view.names()) == ([], [])
    run.wait(KEPT_MS - 60_000)
    purge_expired(run)
    (found,) = deleting.deleted_runs(run.view)
    run.post(deleting.undelete(found))
    run.wait(KEPT_MS)
    purge_expired(run)
    assert run.steps() == [2, 1]


def test_a_deleted_run_is_retired_after_a_day_with_its_protections_and_without_its_successor() -> None:
    run = Run()
    run.post([holding.declared(holding.protection(run.save(1, "beta"), Cause.STEP_FELL, run.alpha.now_ms))])
    run.post(deleting.delete(run.view, STREAM, ()))
    run.save(7, "gamma", line="second")
    run.wait(KEPT_MS)
    purge_expired(run)
    assert (run.steps(), run.records(), deleting.deleted_runs(run.view)) == ([7], 2, [])


def test_a_node_that_may_have_missed_an_undelete_retires_nothing() -> None:
    run = deleted(1)
    run.alpha.tick(KEPT_MS)
    assert deleting.expired(run.view) == []


def test_snapshots_that_nobody_knew_stay_deleted_and_a_new_run_starts_above_them() -> None:
    run = deleted(1)
    run.wait(KEPT_MS)
    purge_expired(run)
    assert order.next_generation(run.view, STREAM) == 6
    run.save(2, "beta", generation=9, epoch="later")
    assert run.steps() == []
    purge_expired(run)
    assert run.records() == 0


def test_what_an_older_release_writes_after_the_deletion_is_kept() -> None:
    run = deleted(1)
    run.save(2, "beta", obeys=False, age_ms=5_000)
    run.wait()
    run.save(3, "beta", obeys=False)
    run.wait(KEPT_MS)
    purge_expired(run)
    assert (run.steps(), run.records()) == ([3], 2)


def test_the_saves_of_a_deleted_job_are_hidden_unless_the_job_goes_on() -> None:
    run = Run()
    run.save(0, "beta")
    run.shared_save(1, "beta")
    run.post(deleting.delete(run.view, STREAM, [f"{STREAM}/step-1"]))
    run.wait()
    run.shared_save(2, "beta")
    assert run.view.names() == [save.name for save in run.view.saves_below(STREAM)] == [f"{STREAM}/step-2"]
    run.wait(KEPT_MS)
    purge_expired(run)
    assert run.records() == 2


def test_a_copy_under_another_name_outlives_the_deleted_run() -> None:
    run = deleted(1, 2)
    run.save(7, "gamma", line="second")
    for events in deleting.copy(run.view, deleting.deleted_runs(run.view)[0], f"{STREAM}~restored"):
        run.post(events)
    run.wait(KEPT_MS)
    purge_expired(run)
    assert (run.steps(), run.steps(f"{STREAM}~restored"), run.records()) == ([7], [2, 1], 6)


def test_a_deleted_run_gives_way_only_when_a_disk_that_has_it_is_full() -> None:
    run = deleted(1)
    core = run.alpha.core
    run.alpha.accepted("model/new.pth", 900)
    assert deleting.in_the_way(run.view, core.rotation) == []
    for node in ("gamma", "delta"):
        offer = run.alpha.offer_of(node, core.ctx.versions("model/new.pth")[0])
        assert offer is not None
        run.alpha.done(e.Received(node, m.Take(offer.transfer, ("it holds its limit of 1 GB",), ((),))))
    assert [each.stream for each in deleting.in_the_way(run.view, core.rotation)] == [STREAM]


@pytest.mark.parametrize(("used_percent", "gives_way"), [(68, True), (75, False), (99, True)])
def test_a_deleted_run_stays_if_other_files_keep_the_disk_above_its_cap(used_percent: int, gives_way: bool) -> None:
    run = deleted(1)
    for node in ("gamma", "delta"):
        row = member(node, accepting=False, capacity_bytes=100 << 40, used_bytes=used_percent << 40)
        run.alpha.told(node, replace(row, seq=row.seq + 1))
    made = run.alpha.accepted("model/new.pth", 900)
    for node in ("delta", "gamma"):
        offer = run.alpha.offer_of(node, made)
        assert offer is not None
        run.alpha.hears(node, m.take_of(offer.transfer, [f"the disk of {node} is at its cap"]))
    assert bool(deleting.in_the_way(run.view, run.alpha.core.rotation)) == gives_way


def test_any_metadata_parses_as_a_deletion_or_as_none() -> None:
    random, name = Random(1), line_deletion_name(STREAM, "first")
    for _ in range(300):
        stated = Deletion(STREAM, *(random.getrandbits(random.choice((1, 63))) for _ in range(5)))
        assert Deletion.of(record(name, 0, meta=stated.meta())) == stated
        meta = dict(stated.meta())
        key = random.choice(sorted(meta))
        meta[key] = 1 if key == "run" else "1"
        assert Deletion.of(record(name, 0, meta=tuple(meta.items()))) is None
