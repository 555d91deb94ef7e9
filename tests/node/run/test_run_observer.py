"""Tests how `spore run` follows a command's saves, without an agent."""

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path

import pytest

from node.base.ipc import runs
from node.run.checkpoint import ranking
from node.run.checkpoint.environment import CommandFiles
from node.run.checkpoint.injected.spore_auto_resume import DECLINED
from node.run.checkpoint.inventory import Checkpoint, Inventory, Scan
from node.run.command import observer as observer_module
from node.run.command.coverage import Coverage
from node.run.command.observer import Observer
from node.run.command.writes import WriteEvents
from node.run.events import Events
from node.run.options import Options
from protocol.steps import newest_of
from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT


def observing(top: Path, state: str, said: list[str], *changed_at: Callable[[], float]) -> Observer:
    """Start to observe a command that must resume from `out/step_5.pt`. The agent answers `state`."""

    def ask(request: str, **arguments: object) -> dict[str, object]:
        if state == runs.UNREAD and (top / "out/step_1.pt").exists():
            return {"state": runs.STARTED_OVER, "rewritten": "step_1.pt"}
        checkpoint = "step_5.pt" if state == runs.READ else None
        return {
            "state": state,
            "checkpoint": checkpoint,
            "started_over_with": None,
            "continued_series": [],
            "files": [],
        }

    given = (top / "out", top / "more")
    for folder in given:
        folder.mkdir()
    (top / "out/step_5.pt").write_text("5")
    options = Options("r", given[0], top, ["a"], None, 0, None, None, 0.0, False, False, given=given)
    observer = Observer(options, True, said.append, Events(None))
    observer.choose(None)
    observer.expect_read(ask, top, starts_again=False)
    observer.start(*changed_at)
    return observer


@pytest.mark.parametrize(
    ("saved", "state", "is_stopped"),
    [
        ("out/step_1.pt", runs.UNREAD, True),
        ("out/step_1.pt", runs.DOUBTFUL, False),
        ("out/step_6.pt", runs.UNREAD, False),
    ],
)
def test_only_a_command_that_certainly_started_over_is_stopped(
    tmp_path: Path, saved: str, state: str, is_stopped: bool
) -> None:
    said: list[str] = []
    observer = observing(tmp_path, state, said)
    (tmp_path / saved).write_text("1")
    observer.finish()
    observer.close()
    assert (observer.stop is not None) == is_stopped
    assert any("wrote step_1.pt again without reading the restored step_5.pt" in line for line in said) == is_stopped
    assert any("cannot observe" in line for line in said) == (state == runs.DOUBTFUL)


def test_a_command_that_had_to_resume_is_stopped_if_automatic_resume_declines(tmp_path: Path) -> None:
    observer = observing(tmp_path, runs.UNREAD, [])
    assert observer.files.folder is not None
    (observer.files.folder / DECLINED).touch()
    observer.finish()
    observer.close()
    assert observer.stop is not None


def test_an_error_in_a_scan_is_only_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # other tests write files in the checkout, which the observer would name
    said: list[str] = []
    observer = observing(tmp_path, runs.UNREAD, said)
    monkeypatch.setattr(Inventory, "scan", lambda self: 1 / 0)
    observer.finish()
    observer.close()
    assert len(said) == 1


def test_many_checkpoints_are_compared_in_one_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []

    def counted(saved_ns: Mapping[str, int], depths: Mapping[str, int]) -> str | None:
        sizes.append(len(saved_ns))
        return newest_of(saved_ns, depths)

    monkeypatch.setattr(ranking, "newest_of", counted)
    monkeypatch.setattr(ranking, "CANDIDATES_MAX", 20)
    order = ranking.ranked([Checkpoint(Path("/p"), f"step_{step}.pt", step) for step in range(100)])
    assert [each.step for each in order] == list(range(99, -1, -1))
    assert max(sizes[1:]) == 20


@pytest.mark.costly
def test_only_the_temporary_directory_of_a_killed_attempt_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    (tmp_path / "spore-run-mine").mkdir()
    live = CommandFiles()
    killed = "import os; from node.run.checkpoint.environment import *; files = CommandFiles(); os._exit(0)"
    subprocess.run([sys.executable, "-c", killed], env=os.environ | {"TMPDIR": str(tmp_path)}, cwd=ROOT, check=True)
    assert len(list(tmp_path.iterdir())) == 3
    CommandFiles().close()
    assert set(tmp_path.iterdir()) == {tmp_path / "spore-run-mine", live.folder}
    live.close()


@pytest.mark.parametrize("has_event", [True, False])
def test_a_quiet_directory_is_not_scanned_and_a_save_is_found_even_without_an_event(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_event: bool
) -> None:
    monkeypatch.setattr(observer_module, "SCAN_SECONDS", 0.001)
    monkeypatch.setattr(observer_module, "IDLE_FACTOR", 0)
    monkeypatch.setattr(observer_module, "BLOCKED_FACTOR", 0)
    monkeypatch.setattr(observer_module, "QUIET_SECONDS", 3600)
    monkeypatch.setattr(observer_module, "QUIET_SECONDS_MAX", 3600)
    scans: list[Scan] = []
    monkeypatch.setattr(Coverage, "check", lambda _, scan: scans.append(scan))
    polls = []
    last_change = 0.0

    def changed_at() -> float:
        polls.append(last_change)
        return last_change

    with closing(observing(tmp_path, runs.UNREAD, [], changed_at)) as observer:
        Machine.until(lambda: len(polls) > 20, "the observer has polled")
        assert len(scans) == 2
        (tmp_path / "out/step_1.pt").write_text("1")
        if has_event:
            last_change = time.monotonic()
        else:
            monkeypatch.setattr(observer_module, "QUIET_SECONDS", 0)
        Machine.until(lambda: observer.stop, "the save is found")
        observer.finish()


@pytest.mark.parametrize(
    ("command", "is_change"),
    [
        ("echo 1 >> metrics.jsonl", False),
        ("echo 1 > latest_checkpointed_iteration.txt", True),
        ("echo 1 > last.pt", True),
        ("rm last.pt", True),
        ("mkdir checkpoint-1", True),
    ],
)
def test_every_change_but_logging_calls_for_a_scan(tmp_path: Path, command: str, is_change: bool) -> None:
    for name in ("metrics.jsonl", "latest_checkpointed_iteration.txt", "last.pt"):
        (tmp_path / name).touch()
    with closing(WriteEvents(str(tmp_path))) as events:
        before = events.changed_at
        subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
        list(events.read())
        assert (events.changed_at > before) == is_change
