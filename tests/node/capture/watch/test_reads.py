"""Whether a command has read the files that were restored for it, and what it has done to them."""

import json
import mmap
import os
import shutil
import subprocess
from contextlib import closing
from dataclasses import asdict

import pytest

from node.base.host import inotify
from node.base.ipc import runs
from node.capture.watch import reads as reads_module
from node.capture.watch.observation import Expectation, Observation
from node.capture.watch.read_probe import STARTED_OVER, SUSPECTED
from node.capture.watch.reads import Access, Reads
from protocol.runs.resuming import Offence
from storage.portable.descriptors import open_descriptor
from tests.support.components.observed import observed, restore, state_of
from tests.support.disks.trees import write


def was_read(reads):
    return any(access is Access.READ for access, _ in reads.take())


@pytest.mark.parametrize("how", ["renamed", "recreated"])
def test_reading_a_new_save_is_not_reading_the_restored_one(tmp_path, how):
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads([str(checkpoint)])) as reads:
        new = write(tmp_path / "new", b"new")
        if how == "renamed":
            new.replace(checkpoint)
        else:
            checkpoint.unlink()
            checkpoint.hardlink_to(new)
        write(tmp_path / "best.pt", checkpoint.read_bytes())
        assert not was_read(reads)
        assert not reads.is_blind


@pytest.mark.parametrize("then", ["is replaced", "another save is written", "time passes"])
def test_a_checkpoint_that_is_still_mapped_was_read(tmp_path, monkeypatch, then):
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with (
        closing(Reads([str(checkpoint)])) as reads,
        checkpoint.open("rb") as file,
        mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ),
    ):
        if then == "time passes":
            monkeypatch.setattr(reads_module, "MAPPED_SECONDS", 0)
        elif then == "is replaced":
            write(tmp_path / "elsewhere/new", b"new").replace(checkpoint)
        else:
            write(tmp_path / "best.pt", b"new")
        assert reads.take()[0] == (Access.READ, str(checkpoint))


@pytest.mark.parametrize("is_read", [False, True])
def test_a_descriptor_of_the_agent_neither_counts_as_a_read_nor_hides_one(tmp_path, is_read):
    checkpoint = write(tmp_path / "ckpt.pt", b"restored")
    with closing(Reads([str(checkpoint)])) as reads:
        with open_descriptor(checkpoint, os.O_RDONLY) as fd:
            os.read(fd, 1)
            if is_read:
                checkpoint.read_bytes()
            with checkpoint.open("r+b") as file:
                os.read(fd, 1)
                file.write(b"new")
        assert was_read(reads) == is_read


@pytest.mark.parametrize(
    ("restored", "script", "state"),
    [
        ("a.pt", "echo new >a.pt", runs.STARTED_OVER),
        ("a.pt", "echo new >>a.pt", runs.UNREAD),
        ("a.pt", "echo restores >a.pt; echo more >>a.pt", runs.STARTED_OVER),
        ("a.pt", "mv a.pt a.bak; cat a.bak; echo new >a.pt", runs.READ),
        ("a.pt", "mv a.pt a.bak; echo new >a.pt", runs.STARTED_OVER),
        ("a.pt", "mv a.pt ../a.pt; cat ../a.pt; echo new >a.pt", runs.READ),
        ("a.pt old/a.log", "mv a.pt old; cat old/a.pt; echo new >a.pt", runs.READ),
        ("a.h5", "true 3<>a.h5; echo new >a.h5", runs.STARTED_OVER),  # as h5py.File(path, "w") does
        ("a.pt a.json a.log", "cat a.json a.log; echo new >a.pt", runs.STARTED_OVER),
        ("a.pt a.json a.log", "echo new | tee a.json >a.log; cat a.pt", runs.READ),
        ("s/a.pkl", "mv s s.old; cat s.old/a.pkl; mkdir s; echo new >s/a.pkl", runs.READ),
        ("s/a.pkl", "mkdir s.tmp; echo new >s.tmp/a.pkl; mv s s.old; mv s.tmp s", runs.STARTED_OVER),
        ("s/t/a.msgpack", "rm -r s; mkdir -p s/t; echo new >s/t/a.msgpack", runs.STARTED_OVER),
        ("a.npz", "cd ..; rm -r out; mkdir out; echo new >out/a.npz", runs.STARTED_OVER),
        ("s_1/a.pt s_2/a.pt", "mkdir -p v2/s_1; echo new >v2/s_1/a.pt", runs.UNREAD),
        ("a.db a.pt", "cat a.db; echo new >a.pt", runs.READ),
    ],
)
def test_a_command_is_judged_by_what_it_does_to_the_saves(tmp_path, restored, script, state):
    restore(tmp_path / "out", *restored.split())
    with closing(observed(tmp_path / "out")) as probe:
        subprocess.run(["sh", "-c", script], cwd=tmp_path / "out", check=True, stdout=subprocess.DEVNULL)
        assert state_of(probe) == state


def test_reading_a_save_from_the_gap_is_not_reading_the_restored_one(tmp_path):
    restore(tmp_path, "a.pt", "b.pt")
    with closing(observed(tmp_path)) as probe:
        expected = probe.observation.expected
    write(tmp_path / "b.pt", b"new")
    with closing(Observation(expected, has_gap=True)) as observation:
        observation.begin()
        observation.has_gap = False
        (tmp_path / "b.pt").read_bytes()
        observation.poll()
        assert observation.verdict().state == runs.UNREAD


@pytest.mark.parametrize(
    ("script", "is_stopped"),
    [
        ("echo 1 >a_1.pt; rm a_8.pt a_9.pt", True),
        ("echo 1 >a_1.pt; rm a_*", False),
        ("echo 1 >a_10.pt; rm a_?.pt", False),
    ],
)
def test_a_command_that_succeeds_may_clean_up_but_not_rotate_to_a_lower_step(tmp_path, script, is_stopped):
    restore(tmp_path, "a_8.pt", "a_9.pt")
    with closing(observed(tmp_path)) as probe:
        subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True)
        probe.observation.end(has_succeeded=True)
        assert probe.observation.must_stop == is_stopped


def test_events_after_an_overflow_are_ignored(tmp_path, monkeypatch):
    restore(tmp_path, "a.pt")
    with closing(observed(tmp_path)) as probe:
        batch = [(-1, inotify.IN_Q_OVERFLOW, ""), (1, inotify.IN_MODIFY, "a.pt")]
        monkeypatch.setattr(inotify.Inotify, "read", lambda *_: batch)
        assert state_of(probe) == runs.UNOBSERVED


def test_a_save_from_another_host_stops_no_command(tmp_path):
    """A write through a hard link in another directory causes no event, like one by another host."""
    restore(tmp_path, "run/ckpt.pt")
    (tmp_path / "link").hardlink_to(tmp_path / "run/ckpt.pt")
    with closing(observed(tmp_path / "run")) as probe:
        (tmp_path / "link").write_bytes(b"new")
        assert not probe.objection()


@pytest.mark.parametrize(
    ("then", "objection"), [("reads", ""), ("saves", STARTED_OVER), ("fails", STARTED_OVER), ("succeeds", "")]
)
def test_an_overwritten_model_in_another_directory_waits_for_the_commands_next_step(tmp_path, then, objection):
    restore(tmp_path, "models/model.pt", "saves/step-9.pt")
    with closing(observed(tmp_path / "saves", tmp_path / "models")) as probe:
        write(tmp_path / "models/model.pt", b"worse")
        assert probe.objection() is SUSPECTED
        if then == "reads":
            (tmp_path / "saves/step-9.pt").read_bytes()
        elif then == "saves":
            write(tmp_path / "saves/step-9.pt", b"again")
        else:
            probe.observation.end(has_succeeded=then == "succeeds")
        assert probe.objection() == objection


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_restarted_agent_judges_the_writes_of_its_gap_once_that_is_closed(tmp_path, monkeypatch, is_shared):
    monkeypatch.setattr("node.capture.watch.read_probe.may_be_remote", lambda _: is_shared)
    restore(tmp_path, "step-1/model.pt", "step-9/model.pt")
    with closing(observed(tmp_path)) as probe:
        stored = json.loads(json.dumps(asdict(probe.observation.expected)))
    shutil.rmtree(tmp_path / "step-9")
    write(tmp_path / "step-1/model.pt", b"new")
    with closing(Observation(Expectation.parse(stored), has_gap=True)) as observation:
        observation.begin()
        (tmp_path / "step-1/model.pt").read_bytes()
        observation.poll()
        assert observation.verdict().state == runs.UNOBSERVED
        assert not observation.must_stop
        observation.has_gap = False
        assert observation.verdict().offence == (None if is_shared else Offence("step-1/model.pt"))


@pytest.mark.parametrize(
    ("script", "repeats_work"),
    [
        ("true", False),
        ("mkdir version_1; echo new >version_1/step_1.pt", True),
        ("mkdir version_1; echo new | tee version_1/step_1.pt >version_1/step_3.pt", False),
        ("mkdir version_1 version_2; echo new | tee version_1/step_1.pt >version_2/step_1.pt", False),
        ("cat version_0/step_2.pt; mkdir version_1; echo new >version_1/step_1.pt", False),
    ],
)
def test_a_command_repeats_work_if_it_reads_no_save_and_gets_no_further(tmp_path, script, repeats_work):
    restore(tmp_path, "version_0/step_1.pt", "version_0/step_2.pt")
    with closing(observed(tmp_path)) as probe:
        subprocess.run(["sh", "-c", script], cwd=tmp_path, check=True, stdout=subprocess.DEVNULL)
        assert not probe.objection()
        assert probe.observation.repeats_work == repeats_work
