"""A running writer's journal stays closed on NFS. `tests/stress/kernels/test_nfs_journals.py` shows the harm."""

import os
import sqlite3
from contextlib import closing

import pytest

from node.base.host import inotify
from node.capture.root import source_sync
from node.sqlite import activity
from node.sqlite.offline_copy import copy_quiet
from node.sqlite.revalidation import revalidate_database, revalidate_tree
from node.sqlite.source import DatabaseSource
from storage.files import FileLayer
from storage.mounts import Mount
from storage.portable.sqlite_files import DatabaseFiles
from tests.support.known_faults import known_fault

IN_OPEN = 0x20  # inotify(7)


@pytest.fixture
def path(tmp_path, monkeypatch):
    """Return a database with an open transaction, whose journal is active."""
    monkeypatch.setattr(activity, "mount_at", lambda path: Mount(type="nfs4"))
    monkeypatch.setattr(source_sync, "is_on_nfs", lambda fd: True)
    path = tmp_path / "games/play.db"
    path.parent.mkdir()
    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.executescript("PRAGMA synchronous=OFF; CREATE TABLE games (moves); BEGIN; INSERT INTO games VALUES (1)")
        yield path


def opens_journal(path, action):
    with closing(inotify.Inotify()) as events:
        events.add_watch(f"{path}-journal", IN_OPEN)
        action(path)
        return bool(events.read(1))


def poll(path):
    with closing(DatabaseSource(str(path))) as source:
        assert source.poll()


def sync(path):
    with closing(source_sync.SourceSync(FileLayer(), lambda: False)) as sources:
        sources.sync(path.parent, [path.name])


def stat(path):
    assert list(DatabaseFiles(str(path)).stat()) == ["", "-journal"]


def revalidate_its_directory(path):
    revalidate_tree(str(path.parent))


@pytest.mark.parametrize("action", [poll, sync, stat, revalidate_database, revalidate_its_directory])
def test_the_routine_work_leaves_the_journal_closed(path, action):
    assert not opens_journal(path, action)


def test_a_direct_copy_leaves_the_journal_closed(path, tmp_path):
    was_opened = opens_journal(
        path, lambda path: copy_quiet(path, tmp_path / "raw", tmp_path / "copy", quiet_seconds=0)
    )
    with known_fault("Undone commit on NFS"):
        assert not was_opened


@pytest.mark.parametrize("wal_may_grow", [False, True])
def test_a_copy_is_refused_if_its_journal_ends_unnoticed_by_a_cached_stat(path, tmp_path, monkeypatch, wal_may_grow):
    files = DatabaseFiles(str(path))
    before = files.stat()
    assert files.copy(tmp_path / "copy", before, wal_may_grow=wal_may_grow)
    copy_file = DatabaseFiles._copy_file

    def copy_and_commit(self, suffix, copy, until):
        copy_file(self, suffix, copy, until)
        if suffix == "-journal":
            os.truncate(f"{path}-journal", 0)

    monkeypatch.setattr(DatabaseFiles, "_copy_file", copy_and_commit)
    monkeypatch.setattr(DatabaseFiles, "stat", lambda self: before)
    assert not files.copy(tmp_path / "copy", before, wal_may_grow=wal_may_grow)
