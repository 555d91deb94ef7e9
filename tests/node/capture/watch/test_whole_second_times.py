"""Tests that a run's saves stay whole on a volume whose times are whole seconds."""

import os

import pytest

from node.capture.watch import save_gate
from node.saves.unclosed import Mark
from storage.blobstore import mappings
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.network_volume import network_volume
from tests.support.disks.trees import write

pytestmark = pytest.mark.root
HOUR_NS = 3600 * 10**9


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Every read is in the tick of the last write, however slow the test is."""
    monkeypatch.setattr(mappings, "COARSE_TICK_NS", HOUR_NS)
    with network_volume(tmp_path, 10**8):
        yield Run(tmp_path)


def write_at(path, content, seconds):
    os.utime(write(path, content), (seconds, seconds))


@pytest.mark.main
def test_a_save_waits_until_the_next_one_would_get_another_time(run, monkeypatch):
    monkeypatch.setattr(save_gate, "COARSE_TICK_NS", HOUR_NS)
    write(run.top / "state.chk", NEW)
    assert set(run.update().pending) == {"state.chk"}
    assert not run.update(ended=True).pending


@pytest.mark.main
def test_a_file_that_is_rewritten_within_its_second_waits_for_the_rest_of_its_save(run):
    run.saved_earlier("actor.chk", "critic.chk")
    write_at(run.top / "actor.chk", NEW, 1000)
    with (run.top / "critic.chk").open("wb"):
        run.update()
        assert run.files() == {"actor.chk": OLD, "critic.chk": OLD}


def test_a_kill_does_not_discredit_a_save_that_was_read_within_its_second(run):
    run.saved_earlier("state.chk")
    write(run.top / "state.chk", b"half")
    run.mark("state.chk", Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files() == {"state.chk": OLD, "state.chk~incomplete": b"half"}


def test_files_that_were_written_in_adjacent_seconds_are_one_save(run):
    write_at(run.top / "actor.chk", OLD, 1000)
    write_at(run.top / "critic.chk", OLD * 2, 1001)
    run.update()
    write_at(run.top / "actor.chk", NEW, 1003)
    run.mark("actor.chk", Mark.LAST)
    run.update(ended=True)
    assert run.files() == {"actor.chk": OLD, "critic.chk": OLD * 2, "actor.chk~incomplete": NEW}


def test_a_deleted_save_stays_while_the_pointer_to_its_successor_waits(run, monkeypatch):
    monkeypatch.setattr(save_gate, "COARSE_TICK_NS", HOUR_NS)
    write_at(run.top / "latest", b"1", 1000)
    run.saved_earlier("state-1.chk")
    write_at(run.top / "state-2.chk", NEW, 2000)
    write(run.top / "latest", b"2")
    (run.top / "state-1.chk").unlink()
    run.update()
    assert run.files() == {"latest": b"1", "state-1.chk": OLD, "state-2.chk": NEW}
    run.update(ended=True)
    assert run.files() == {"latest": b"2", "state-2.chk": NEW}


def test_a_deleted_save_stays_while_its_pointer_is_several_saves_behind(run, monkeypatch):
    monkeypatch.setattr(save_gate, "COARSE_TICK_NS", HOUR_NS)
    write_at(run.top / "latest", b"1", 1000)
    run.saved_earlier("state-1.chk")
    for step in (2, 3):
        write_at(run.top / f"state-{step}.chk", NEW, step * 1000)
        write(run.top / "latest", b"%d" % step)
        (run.top / f"state-{step - 1}.chk").unlink()
        run.update()
    assert run.files() == {"latest": b"1", "state-1.chk": OLD, "state-3.chk": NEW}
