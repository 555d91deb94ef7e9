"""Tests which files of an earlier run make `spore run` refuse a directory. The test plays the agent."""

from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.run.writer.other_runs import RunFiles
from node.saves.private_directory import make_private_directory
from node.saves.provenance import FINGERPRINTS_MAX, Provenance
from tests.support.disks.trees import write


def is_accepted(base, name, *writes, deleted_ms=0):
    folder = base / "outputs"
    folder.mkdir(exist_ok=True)
    make_private_directory(folder, base)
    options = SimpleNamespace(name=name, resume=SimpleNamespace(globs=()), restore_options=[])
    files = RunFiles(folder, options, SimpleNamespace(directory=base, ask=lambda _: []), deleted_ms)
    try:
        files.refuse_other_runs()
    except CommandError:
        return False
    with files.recording(name):
        for path in writes or ["model.pt"]:
            write(folder / path)
    return True


@pytest.mark.parametrize("path", ["results.json", "config.json", "predictions.csv", "preds.npy"])
def test_results_do_not_keep_another_run_out(tmp_path, path):
    assert is_accepted(tmp_path, "first", path)
    assert is_accepted(tmp_path, "second")


@pytest.mark.parametrize("path", ["state.json", "checkpoint-5/data.json", "walkers.xyz"])
def test_state_keeps_another_run_out(tmp_path, path):
    assert is_accepted(tmp_path, "first", path)
    assert not is_accepted(tmp_path, "second")


def test_an_earlier_deletion_that_only_an_upgraded_agent_states_does_not_disown_a_run(tmp_path):
    assert is_accepted(tmp_path, "run7")
    assert is_accepted(tmp_path, "run7", deleted_ms=5)
    assert not is_accepted(tmp_path, "run7", deleted_ms=6)


@pytest.mark.costly
def test_a_run_with_more_saves_than_its_record_lists_keeps_another_run_out(tmp_path):
    saves = [f"step-{step}.pt" for step in range(FINGERPRINTS_MAX + 10)]
    assert is_accepted(tmp_path, "first", *saves)
    assert len(Provenance.read(tmp_path / "outputs", tmp_path).fingerprints) == FINGERPRINTS_MAX
    assert not is_accepted(tmp_path, "second")
