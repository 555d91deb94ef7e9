"""Tests that deletions do not spread while `rm -r` is on its way through a root."""

import asyncio
import os
import shutil
import subprocess
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.capture.root import vacancies
from node.capture.root.inotify import Change, FileEvent


def spreads(root, monkeypatch, freed_inodes=0):
    """Delete `chunks/x` now and the rest of the root a simulated minute later. Return whether the deletion spreads."""
    ingestor = MagicMock(root=root, committed=AsyncMock())
    ingestor.manifest = MagicMock(fact=lambda _: "", set_fact=AsyncMock())
    ingestor.blobstore.revalidator.places.own_removals.by_this_agent.return_value = False
    ingestor.watcher.is_watched = {"", "chunks"}.__contains__
    ingestor.spawn.side_effect = lambda report: report.close()
    seconds = count()
    free_inodes = count(0, freed_inodes)

    def monotonic():
        now = next(seconds)
        if now == 60:
            shutil.rmtree(root)
        return now

    def statvfs(path):
        os.stat(path)
        return SimpleNamespace(f_ffree=next(free_inodes))

    monkeypatch.setattr(vacancies, "time", SimpleNamespace(monotonic=monotonic))
    monkeypatch.setattr(vacancies, "POLL_SECONDS", 0)
    monkeypatch.setattr(os, "statvfs", statvfs)
    collected = vacancies.Vacancies(ingestor, MagicMock(prefixes=lambda: [("chunks/", "")], waiting={}), lambda: 0)
    collected.on_event(FileEvent(Change.GONE, "chunks/x"))
    asyncio.run(collected._end_burst())
    return ingestor.spawn.called


@pytest.mark.parametrize(
    ("folders", "expected"),
    [(["venv/lib"], False), (["chunks/unwatched"], False), (["venv/lib", "chunks"], True), (["chunks"], True)],
)
def test_a_deletion_waits_for_a_program_in_a_nearby_unwatched_directory(tmp_path, monkeypatch, folders, expected):
    root = tmp_path / "root"
    for folder in folders:
        (root / folder).mkdir(parents=True)
    fd = os.open(root / folders[0], os.O_RDONLY)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, pass_fds=[fd]):
        os.close(fd)
        assert spreads(root, monkeypatch) is expected


@pytest.mark.parametrize("freed_inodes", [0, 5_000])
def test_a_deleted_top_directory_waits_while_an_invisible_program_deletes_files(tmp_path, monkeypatch, freed_inodes):
    (tmp_path / "root/venv").mkdir(parents=True)
    assert spreads(tmp_path / "root", monkeypatch, freed_inodes) is (not freed_inodes)
