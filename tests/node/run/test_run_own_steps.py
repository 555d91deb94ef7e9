"""Tests the step from which hosts resume if each of them writes its own checkpoints."""

import os
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from blake3 import blake3

from node.base.ipc.errors import CommandError
from node.run.hosts.agreement import _later_paths
from node.run.hosts.own_steps import step_ids_of
from node.run.hosts.plain_checkpoints import steps_of
from node.run.hosts.rendezvous import Note
from node.run.hosts.resume_point import BEFORE_FIRST_STEP, Chooser, ResumePoint
from node.run.hosts.saves import Saves
from node.run.restoring.resume import Resumption
from node.saves.checkpoints import Found
from protocol.errors import Code
from protocol.steps import newest_of, step_of
from storage.snapshots.listing import Listing
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import write
from tests.support.error_codes import raises_code


def saved(names, host):
    """Return the checkpoints of a host that has saved these names in this order. `{}` is its rank."""
    paths = [name.format(host) for name in names.split()]
    return [Found(path, step_of(path), True, 10**9 * second) for second, path in enumerate(paths, 1)]


def choice_of(hosts, tmp_path):
    offers = [Note(steps=steps_of(checkpoints), step_ids=step_ids_of(checkpoints)) for checkpoints in hosts]
    error = Resumption(tmp_path, "run7", tmp_path, 0, False, print).unavailable_error
    resumption = SimpleNamespace(force=False, seconds=0, complete_snapshots=list, unavailable_error=error)
    point = Chooser(resumption, SimpleNamespace(rows=list)).choose([Note.parse(offer.encode()) for offer in offers])
    return ResumePoint.parse(point.as_fields())


@pytest.mark.parametrize("lagging", [0, 1])
@pytest.mark.parametrize(
    ("shared", "ahead"),
    [
        ("step100.pt", "step200.pt"),
        ("rank{}/step100.pt rank{}/step200.pt", "rank{}/step300.pt rank{}/step400.pt"),
        ("optim_100.pt model_100.pt", "optim_200.pt model_200.pt"),
        ("model_step100.pt optim_100.pt", "model_step200.pt optim_200.pt"),
        ("stage{}/step100.pt", "stage{}/step200.pt"),
        ("init_step0.pt stage{}/step100.pt", "stage{}/step200.pt"),
        ("stage1/step5000.pt stage2/step100.pt", "stage2/step200.pt"),
        ("stage1/step100.pt stage1/step5000.pt", "stage2/step100.pt"),
        ("pretrain/step200.pt pretrain/step4000.pt pretrain/step5000.pt finetune/step100.pt", "finetune/step200.pt"),
        ("epoch0_batch900.pt epoch1_batch100.pt", "epoch1_batch200.pt"),
        ("epoch0_batch100.pt epoch0_batch200.pt epoch0_batch300.pt", "epoch1_batch100.pt epoch1_batch200.pt"),
    ],
)
def test_all_hosts_resume_from_the_last_save_that_they_share(tmp_path, shared, ahead, lagging):
    hosts = [saved(shared if host == lagging else f"{shared} {ahead}", host) for host in (0, 1)]
    point = choice_of(hosts, tmp_path)
    for host, checkpoints in enumerate(hosts):
        later = _later_paths(checkpoints, point)
        assert later == (set() if host == lagging else {found.path for found in saved(ahead, host)})
        left = {found.path: found.saved_ns for found in checkpoints if found.path not in later}
        models = [found.path for found in saved(shared, host) if "optim" not in found.path]
        assert newest_of(left) == models[-1]


@pytest.mark.parametrize(
    ("ahead", "lagging", "later"),
    [
        ("step1000.pt step1100.pt step900.pt", "step1000.pt step900.pt", {"step1100.pt"}),
        ("optim_300.pt model_200.pt optim_200.pt optim_100.pt", "model_200.pt", {"optim_300.pt"}),
        ("step200.pt best_step100.pt", "step200.pt", set()),
    ],
)
def test_the_step_decides_if_the_modification_times_are_out_of_order(tmp_path, ahead, lagging, later):
    hosts = [saved(ahead, 0), saved(lagging, 1)]
    point = choice_of(hosts, tmp_path)
    assert [_later_paths(checkpoints, point) for checkpoints in hosts] == [later, set()]


def test_hosts_without_a_step_in_common_are_refused(tmp_path):
    with pytest.raises(CommandError, match="no step in common"):
        choice_of([saved("step200.pt", 0), saved("step100.pt", 1)], tmp_path)


def test_hosts_whose_names_have_different_counters_agree_on_a_number(tmp_path):
    hosts = [saved("init_step0.pt epoch1-step100.pt epoch1-step200.pt", 0), saved("init_step0.pt step100.pt", 1)]
    assert choice_of(hosts, tmp_path) == ResumePoint(step=100)


def test_a_job_that_died_in_its_first_save_starts_over():
    chooser = Chooser(SimpleNamespace(force=False), None)
    checkpoints = saved("step100-rank{}.pt", 0)
    assert chooser._common_point([Note(steps=[100], step_ids=step_ids_of(checkpoints)), Note()]) == BEFORE_FIRST_STEP


@pytest.mark.parametrize("force", [False, True])
def test_a_save_that_keeps_failing_is_skipped_only_with_force(tmp_path, monkeypatch, force):
    clock = SimpleNamespace(monotonic=lambda: 0, sleep=lambda seconds: None)
    monkeypatch.setattr("node.run.hosts.resume_point.time", clock)
    monkeypatch.setattr(Resumption, "absent_nodes", lambda self: [])
    facts = {"whole": True, "available": True, "job": "1", "abandoned": False, "continued": False}
    rows = [{"id": path, "path": path} | facts for path in ("step-2", "step-1")]
    chooser = Chooser(Resumption(tmp_path, "run7", tmp_path, 60, force, print), SimpleNamespace(rows=lambda: rows))
    chooser.note_failure(["step-2"], "its holder is down")
    assert chooser.choose_saves(Listing()) == rows[:1]
    clock.monotonic = lambda: 61
    with nullcontext() if force else raises_code(CommandError, Code.UNAVAILABLE):
        chooser.note_failure(["step-2"], "its holder is down")
    assert chooser.choose_saves(Listing()) == (rows[1:] if force else rows[:1])


@pytest.mark.parametrize("is_saved_again", [False, True])
def test_a_sparse_copy_of_a_save_is_no_new_checkpoint(tmp_path, monkeypatch, is_saved_again):
    watched = Watched(tmp_path)
    path = write(watched.top / "last/buffer", b"first")
    os.truncate(path, 1 << 20)
    os.utime(path, ns=(0, 10**9))
    file = {"path": "buffer", "size": 1 << 20, "mtime_ns": 10**9, "blake3": blake3(path.read_bytes()).hexdigest()}
    monkeypatch.setattr(Saves, "_files_of", lambda *_: [file])
    if is_saved_again:
        os.truncate(write(path, b"later"), 1 << 20)
    assert not watched.snapshot().pending
    assert Saves(tmp_path, "run7", watched.top).is_copied_in({"path": "last"}, watched.listing) != is_saved_again
