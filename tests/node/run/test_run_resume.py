"""Tests which snapshot `spore run` continues from, and its error if it cannot learn whether the run exists."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.run.restoring import resume
from protocol.errors import Code
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import saved


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ({"listing": False}, "no peer has sent its records"),
        ({"listing": True}, "narrower token"),
        ({"listing": True, "absent": ["beta"]}, "beta cannot be reached"),
    ],
)
def test_the_error_names_why_the_agent_has_not_caught_up(tmp_path, monkeypatch, response, cause):
    state = {"caught_up": False, "absent": [], "state": "", "node": "", "here": False, "deleted_ms": 0} | response
    agent = SimpleNamespace(ask=lambda request, **arguments: state)
    monkeypatch.setattr(resume, "Client", lambda directory: nullcontext(agent))
    with pytest.raises(CommandError, match=cause) as raised:
        resume.Resumption(tmp_path, "run7", tmp_path, 0, False, print).await_records()
    assert raised.value.code is Code.PEER_UNREACHABLE


@pytest.mark.parametrize("has_complete", [False, True])
def test_a_run_never_continues_from_a_partial_snapshot(tmp_path, monkeypatch, has_complete):
    run = Run(tmp_path)
    for content in (OLD, NEW):
        write(run.top / "done.log", content)
        run.update(ended=True)
    run.facts = {0: {"partial": not has_complete}, 1: {"partial": True}}
    common = {"command": "", "checkpoint": "", "available": True, "node": "a", "save": 0}
    rows = [{"snapshot": str(at), **common, **run.facts[at]} for at in (1, 0)]
    monkeypatch.setattr(resume, "kept_snapshots", lambda *_: rows)
    monkeypatch.setattr(resume, "restore", lambda _, name, folder, **options: run.restore(folder, keep_newer=True))
    folder = tmp_path / "next"
    folder.mkdir()
    said = []
    assert resume.Resumption(tmp_path, "run", folder, 0, False, said.append).restore([], False) == has_complete
    assert [path.read_bytes() for path in folder.glob("*.log")] == [OLD] * has_complete
    (warning,) = said
    assert "spore restore run DIRECTORY --snapshot 1" in warning
    assert run.files() == {"done.log": NEW}


@pytest.mark.parametrize("has_complete", [False, True])
@pytest.mark.parametrize("remedy", ["restore", "force", "none is reachable"])
def test_a_run_does_not_start_over_if_only_a_partial_snapshot_has_a_checkpoint(
    tmp_path, monkeypatch, has_complete, remedy
):
    run = Run(tmp_path)
    for path, content in (("train.log", OLD), ("qzv.pt", saved(NEW))):
        write(run.top / path, content)
        run.update(ended=True)
    run.facts = {0: {"partial": not has_complete}, 1: {"partial": True, "checkpoint": "qzv.pt"}}
    common = {"command": "", "checkpoint": "", "available": True, "node": "a", "save": 0}
    rows = [{"snapshot": str(at), **common, **run.facts[at]} for at in (1, 0)]
    monkeypatch.setattr(resume, "kept_snapshots", lambda *_: rows)
    monkeypatch.setattr(resume, "restore", lambda _, name, folder, **options: run.restore(folder, keep_newer=True))
    folder = tmp_path / "next"
    folder.mkdir()
    with pytest.raises(CommandError, match=f"spore restore run {folder} --snapshot 1") as raised:
        resume.Resumption(tmp_path, "run", folder, 0, False, print).restore([], False)
    assert raised.value.code is Code.UNAVAILABLE
    assert not any(folder.iterdir())
    if remedy == "restore":
        run.restore(folder, snapshot="1")
    rows[0]["available"] = remedy != "none is reachable"
    resume.Resumption(tmp_path, "run", folder, 0, remedy == "force", print).restore([], False)
    assert (folder / "qzv.pt").exists() == (remedy == "restore")
