"""`spore safe` finds the runs that a volume records, after their data directory is gone."""

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api.handlers import safety
from node.agent.safety import earlier_runs
from node.commands.restore.provenance import Provenance
from node.saves.private_directory import ALIVE, make_private_directory


def recorded(folder: Path, data: Path) -> Path:
    folder.mkdir(parents=True)
    private = make_private_directory(folder, data)
    Provenance("run7", "run7").write(folder, data)
    return private


def test_a_run_in_a_directory_of_runs_is_found_from_the_project(tmp_path: Path) -> None:
    recorded(tmp_path / "runs/first", tmp_path / "lost")
    assert earlier_runs.runs_near(str(tmp_path), [], tmp_path / "new")[f"{tmp_path}/runs/first"] == "run7"


@pytest.mark.parametrize("project", ["", "volume", "volume/code"])
def test_a_mount_point_is_found_by_its_attribute(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, project: str) -> None:
    attributes: dict[tuple[Path, str], bytes] = {}  # not every file system has them
    monkeypatch.setattr(os, "setxattr", lambda path, name, value: attributes.update({(path, name): value}))
    monkeypatch.setattr(os, "getxattr", lambda path, name: attributes.get((path, name), b""))
    (tmp_path / "volume/code").mkdir(parents=True)
    Provenance("run7", "run7").write(tmp_path / "volume", tmp_path / "lost")
    assert f"{tmp_path}/volume" in earlier_runs.runs_near(str(tmp_path / project), [], tmp_path / "new")


@pytest.mark.parametrize(
    ("is_shared", "silent_seconds", "is_found"),
    [(True, 1, False), (True, 60, True), (True, -60, True), (False, 1, True)],
)
def test_a_live_run_on_a_file_server_is_left_to_its_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_shared: bool, silent_seconds: int, is_found: bool
) -> None:
    alive = recorded(tmp_path / "other", tmp_path / "elsewhere") / ALIVE
    alive.touch()
    clock = SimpleNamespace(time=lambda: alive.stat().st_mtime + silent_seconds)
    monkeypatch.setattr(earlier_runs, "time", clock)
    monkeypatch.setattr(earlier_runs, "network_file_system", lambda path: is_shared)
    found = earlier_runs.runs_near(str(tmp_path), [], tmp_path / "data")
    assert (f"{tmp_path}/other" in found) == is_found


@pytest.mark.parametrize(("user", "searched"), [(0, "/project"), (1234, "/")])
def test_another_user_cannot_choose_where_the_agent_looks(
    monkeypatch: pytest.MonkeyPatch, user: int, searched: str
) -> None:
    inspection = MagicMock(run=AsyncMock(side_effect=InterruptedError))
    monkeypatch.setattr(safety, "Inspection", lambda *_: inspection)
    monkeypatch.setattr(safety, "ask_members", AsyncMock())
    arguments = {"deadline_seconds": 1, "ignore": [], "outside": False, "ending": [], "local": False, "brief": True}
    with pytest.raises(InterruptedError):
        asyncio.run(safety.SafetyHandler.safe(MagicMock(), **arguments, near="/project", user=user))
    assert inspection.files.near == searched
