"""Tests spore's drop-in beside those of other programs, with a stand-in for logind."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.commands.workflows import shutdown_delay

UBUNTU = "unattended-upgrades-logind-maxdelay.conf"


def limit_seconds(folder: Path) -> int:
    """Apply the rule of logind.conf(5): the last name wins."""
    files = sorted(folder.iterdir())
    return int(files[-1].read_text().rpartition("=")[2]) if files else 5


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("DROP_IN", "OVERRIDE"):
        monkeypatch.setattr(shutdown_delay, name, tmp_path / getattr(shutdown_delay, name).name)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(shutdown_delay, "is_online", lambda: True)
    monkeypatch.setattr(
        shutdown_delay, "run", lambda *_: SimpleNamespace(stdout=f"t {limit_seconds(tmp_path)}000000\n")
    )
    return tmp_path


def test_a_later_programs_higher_limit_applies(folder: Path) -> None:
    shutdown_delay.raise_limit()
    assert limit_seconds(folder) == 90
    (folder / "99-kubelet.conf").write_text("InhibitDelayMaxSec=300")
    assert limit_seconds(folder) == 300


@pytest.mark.parametrize(("seconds", "is_installed_later"), [(30, False), (30, True), (5, True)])
def test_a_lower_limit_is_overridden_until_the_removal(folder: Path, seconds: int, is_installed_later: bool) -> None:
    if is_installed_later:
        shutdown_delay.raise_limit()
    (folder / UBUNTU).write_text(f"InhibitDelayMaxSec={seconds}")
    shutdown_delay.raise_limit()
    assert limit_seconds(folder) == 90
    shutdown_delay.restore_limit()
    assert os.listdir(folder) == [UBUNTU]
