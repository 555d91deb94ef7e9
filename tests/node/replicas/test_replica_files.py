"""Tests the plain file of a database on a holder, while programs in other processes read and edit it."""

import fcntl
import json
import os
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from node.base.files.stability import log_identity
from node.ingest.root.log_source import LogSource
from node.replicas.live import marks, occupied_paths, plain_file, replacements, replica_files, transactions, wal_writer
from node.replicas.live.noted_files import NoUpdate
from node.replicas.live.queries import open_snapshot
from node.replicas.live.replica_files import ReplicaFiles
from node.sqlite import locks
from node.sqlite.snapshot import SnapshotStoppedError, connect_at_rest
from node.sqlite.source import DatabaseSource
from protocol.composites import Position, index_name
from protocol.fleet import Fleet, Kind
from protocol.values import MODIFIED, SNAPSHOT_MARK, Record
from storage.blobstore import member_locks
from storage.blobstore.blobs import InlineBlob
from storage.blobstore.store import open_store
from storage.errors import FileChangingError
from storage.files import FileLayer
from storage.mounts import Mount
from storage.segments.format import Segment
from tests.support.components.live_files import Replicator, dump_of, program

STREAM = "game/a/live.db"
PATH = "peers/a/live.db"
PLAY = "INSERT INTO games(moves) VALUES (randomblob(900))"
EDIT = "UPDATE games SET moves = randomblob(900) WHERE id = 1"
WAL = "PRAGMA journal_mode=WAL; SELECT count(*) FROM games"
SCAN = "BEGIN; SELECT count(*) FROM games"
WRITTEN_NS = 1_700_000_000_123_456_789


def fill(rows):
    numbers = f"WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < {rows})"
    return f"{numbers} INSERT INTO games(moves) SELECT randomblob(900) FROM n"


class Holder:
    """A writer's database, its plain file on a holder, and a program that uses that file."""

    def __init__(self, writer, reader, root, page_bytes):
        self.writer = writer
        self.reader = reader
        self.path = root / PATH
        self.number = 0
        self.epoch = 0
        self.files = None
        self.deleted = []
        self.fleet = Fleet("test")
        (root / ".spore").mkdir(parents=True)
        writer.run(f"PRAGMA page_size={page_bytes}; PRAGMA journal_mode=WAL")
        writer.run(f"CREATE TABLE games(id INTEGER PRIMARY KEY, moves); {fill(200)}")
        self.copy = Replicator(DatabaseSource(str(writer.path)), root.parent)
        self.blobstore = self.copy.store
        self.blobstore.store = SimpleNamespace(root=root, own=root / ".spore", shared=False, present=lambda files: True)
        self.blobstore.store.spare_notes = None
        self.blobstore.store.lock_tests = {}
        self.blobstore.store.mount = Mount()
        self.blobstore.space.can_spare = lambda size: True
        self.blobstore.space.make_room_for_file = lambda size: True
        self.blobstore.place_at = lambda path: None
        self.restart()

    def restart(self):
        if self.files:
            self.files._wal_guards.release(STREAM)  # as the end of its process does
        self.files = ReplicaFiles(self.blobstore, lambda: False, lambda: self.fleet, self.deleted.append)
        self.files.load()

    def records(self, *, whole=False):
        self.copy.snapshot()
        self.number += 1
        modified = (MODIFIED, WRITTEN_NS + self.number)
        if whole:
            version = self.blobstore.accept_bytes(self.copy.content())
            return [Record(STREAM, self.number, "a", version.digest, b"", version.size, meta=(SNAPSHOT_MARK, modified))]
        name = index_name(STREAM, Position(f"{self.epoch:016x}", self.number))
        checksum = Segment(self.blobstore.open_blob(self.copy.digests[-1])).description.checksum
        meta = ((marks.CONTENT, "sqlite"), (marks.CHECKSUM, f"{checksum:x}"), modified)
        return [Record(name, self.number, "a", digest, digest, 1, meta=meta) for digest in self.copy.digests]

    def begin_epoch(self, digests=None):
        """Restart the writer's agent, which continues from these segments or else from its last snapshot."""
        self.copy.close()
        self.copy.digests = digests or self.copy.digests
        self.copy = Replicator(DatabaseSource(str(self.writer.path)), self.copy.folder, self.copy)
        self.epoch += 1

    def update(self, sql=PLAY, *, whole=False):
        self.writer.run(sql)
        return self.files.update(self.records(whole=whole), [PATH])

    def is_current(self, connection=9):
        """Whether a connection of the reader gets all of the writer's rows from a sound file."""
        assert self.reader.run("PRAGMA integrity_check", connection) == [["ok"]]
        dump = self.reader.run("dump", connection)
        self.reader.run("close", 9)
        return dump == self.writer.run("dump")

    def commit_as_user(self):
        self.reader.run(EDIT, 9)
        dump = self.reader.run("dump", 9)
        self.reader.run("close", 9)
        return dump


@pytest.fixture
def holder(request, tmp_path, monkeypatch):
    monkeypatch.setattr(transactions, "READERS_SECONDS", 0.01)
    monkeypatch.setattr(transactions, "BRIEF_SECONDS", 0.002)
    with program(tmp_path / "live.db") as writer, program(tmp_path / "root" / PATH) as reader:
        made = Holder(writer, reader, tmp_path / "root", getattr(request, "param", 4096))
        try:
            assert made.update() == made.path
            yield made
        finally:
            made.copy.close()


def crash(*_, **__):
    raise SnapshotStoppedError("killed")


@pytest.mark.costly
@pytest.mark.parametrize("private", [(marks.MODE, 0o600), ("umask", "077")])
def test_a_replica_and_its_wal_become_private_with_the_original(holder, private):
    holder.reader.run(WAL)
    holder.writer.run(PLAY)
    records = [replace(record, meta=(*record.meta, private)) for record in holder.records()]
    assert holder.files.update(records, [PATH]) == holder.path
    assert [os.stat(f"{holder.path}{suffix}").st_mode & 0o777 for suffix in ("", "-wal")] == [0o600, 0o600]
    assert holder.is_current(0)


@pytest.mark.costly
@pytest.mark.parametrize(("holder", "seed"), [(512, 1), (4096, 2), (4096, 3), (65536, 4)], indirect=["holder"])
def test_readers_in_wal_mode_get_every_update_and_scans_keep_their_snapshot(holder, seed):
    random = Random(seed)
    holder.reader.run(WAL)
    scans = {}
    for step in range(40):
        changes = [PLAY, PLAY, EDIT, fill(90), f"CREATE TABLE t{step}(x)", "DELETE FROM games WHERE id > 9; VACUUM"]
        assert holder.update(random.choice(changes), whole=random.random() < 0.2) == holder.path
        assert holder.path.stat().st_mtime_ns == WRITTEN_NS + holder.number
        assert holder.is_current(random.choice([0, 9]))
        with closing(connect_at_rest(holder.path)) as without_wal:  # as `cp` sees it
            assert without_wal.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        connection = random.choice([1, 2, 3])
        if connection in scans:
            assert holder.reader.run("PRAGMA shrink_memory", connection) == []
            assert holder.reader.run("dump", connection) == scans.pop(connection)
            holder.reader.run("COMMIT", connection)
        elif random.random() < 0.5:
            holder.reader.run(SCAN, connection)
            scans[connection] = holder.writer.run("dump")
        event = random.randrange(10)
        if event == 0:
            holder.restart()
        elif event == 1:
            holder.reader.crash()  # the next connection rebuilds the wal-index from our frames
            scans.clear()
        elif event == 2:
            holder.reader.run("close", None)
            scans.clear()
        elif event in (3, 4):
            holder.begin_epoch()
    holder.reader.run("close", None)
    assert holder.update() == holder.path
    assert os.listdir(holder.path.parent) == ["live.db"]


@pytest.mark.costly
def test_the_wal_is_deleted_if_the_last_reader_leaves_during_an_update(holder, monkeypatch):
    finish = transactions.WalTransaction.finish

    def finish_without_reader(transaction, mtime_ns):
        holder.reader.run("close", None)
        finish(transaction, mtime_ns)

    monkeypatch.setattr(transactions.WalTransaction, "finish", finish_without_reader)
    holder.reader.run(WAL)
    assert holder.update() == holder.path
    assert os.listdir(holder.path.parent) == ["live.db"]


@pytest.mark.costly
@pytest.mark.parametrize("holder", [512], indirect=True)
def test_a_long_scan_lets_the_wal_outgrow_the_first_blocks_of_its_index(holder):
    holder.reader.run(f"{WAL}; {SCAN}")
    before = holder.writer.run("dump")
    for _ in range(3):
        assert holder.update(fill(1_500)) == holder.path
        assert holder.is_current()
    assert Path(f"{holder.path}-shm").stat().st_size == 3 * wal_writer.BLOCK_BYTES
    assert holder.reader.run("dump") == before
    holder.reader.run("COMMIT")
    assert holder.files.needing_attention() == [STREAM]
    assert holder.files.verify(STREAM) == holder.path
    assert Path(f"{holder.path}-wal").stat().st_size == 0
    assert holder.files.needing_attention() == []


@pytest.mark.costly
@pytest.mark.parametrize("is_other_user", [False, True])
def test_an_open_connection_sees_each_update_as_one_transaction(holder, monkeypatch, is_other_user):
    """Litestream's report 383: a read replica that was malformed for its readers."""
    if is_other_user:
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    inode = holder.path.stat().st_ino
    for count, sql in enumerate((EDIT, fill(200), "CREATE TABLE more(x)", "DELETE FROM games; VACUUM")):
        before = holder.reader.run("dump")
        holder.reader.run(SCAN)
        is_delayed = is_other_user or count == 0  # after that, the replica is in WAL mode
        assert holder.update(sql) == (NoUpdate.IN_USE if is_delayed else holder.path)
        assert holder.reader.run("dump") == before
        holder.reader.run("COMMIT")
        assert holder.update() == holder.path
        assert holder.is_current(0)
    holder.reader.run("close")
    assert holder.path.stat().st_ino == inode
    assert os.listdir(holder.path.parent) == ["live.db"]


@pytest.mark.costly
@pytest.mark.parametrize("reading", ["SELECT 1", WAL, f"{WAL}; {SCAN}"])
def test_an_update_reads_only_the_changed_pages(holder, monkeypatch, reading):
    holder.update(fill(2_000))
    holder.reader.run(reading)
    holder.update()
    pages = []
    read = transactions.Transaction.read
    monkeypatch.setattr(transactions.Transaction, "read", lambda self, page: pages.append(page) or read(self, page))
    assert holder.update() == holder.path
    assert len(pages) < 20
    assert holder.is_current()


def bytes_read_by_update(holder, monkeypatch, sql):
    """Count the bytes that one update reads from the replica and from stored segments."""
    holder.writer.run(sql)
    records = holder.records()
    sizes = []
    pread = os.pread
    read_into = InlineBlob.read_into
    with monkeypatch.context() as patch:
        patch.setattr(os, "pread", lambda fd, size, offset: sizes.append(size) or pread(fd, size, offset))
        patch.setattr(
            InlineBlob, "read_into", lambda blob, view, at: sizes.append(len(view)) or read_into(blob, view, at)
        )
        assert holder.files.update(records, [PATH]) == holder.path
    assert holder.is_current()
    return sum(sizes)


def end_long_query(holder):
    holder.reader.run(f"{WAL}; {SCAN}")
    assert holder.update() == holder.path
    holder.reader.run("close")


@pytest.mark.costly
@pytest.mark.parametrize("sql", [EDIT, fill(5)], ids=["same first page", "new first page"])
@pytest.mark.parametrize("event", [end_long_query, Holder.begin_epoch])
def test_an_update_reads_at_most_twice_as_much_at_ten_times_the_size(holder, monkeypatch, event, sql):
    costs = []
    for rows in (300, 4_500):
        holder.update(fill(rows))
        event(holder)
        costs.append(bytes_read_by_update(holder, monkeypatch, sql))
    assert 0 < costs[1] <= 2 * costs[0]


@pytest.mark.costly
def test_the_agent_checkpoints_after_a_long_query_and_releases_its_lock(holder):
    end_long_query(holder)
    assert holder.files.needing_attention() == [STREAM]
    assert holder.files.verify(STREAM) == holder.path
    assert os.listdir(holder.path.parent) == ["live.db"]
    assert holder.reader.run("PRAGMA journal_mode=DELETE") == [["delete"]]


@pytest.mark.costly
def test_an_edit_after_a_long_query_makes_the_file_the_users(holder):
    end_long_query(holder)
    edited = holder.commit_as_user()
    assert holder.update() == NoUpdate.CHANGED_BY_USER
    assert log_identity(str(holder.path)) is None, "the edit is in the main file"
    assert holder.reader.run("dump") == edited


@pytest.mark.costly
@pytest.mark.parametrize("sql", ["UPDATE games SET moves = randomblob(900) WHERE id = 99", fill(5)])
def test_an_epoch_that_continues_an_earlier_snapshot_leaves_no_later_page_in_the_replica(holder, sql):
    ((moves,),) = holder.writer.run("SELECT quote(moves) FROM games WHERE id = 1")
    earlier = holder.copy.digests
    holder.update(EDIT)
    holder.writer.run(f"UPDATE games SET moves = {moves} WHERE id = 1")
    holder.begin_epoch(earlier)
    assert holder.update(sql) == NoUpdate.IN_USE
    assert holder.files.update(holder.records(), [PATH]) == holder.path
    assert holder.is_current()


@pytest.mark.costly
def test_a_copy_that_begins_during_an_update_is_sound(holder, monkeypatch, tmp_path):
    commit = transactions.JournalTransaction.commit
    copies = []

    def copying_halfway(pages):
        yield next(pages)
        copies.append(subprocess.Popen(["cp", holder.path, tmp_path / "copy.db"]))
        with pytest.raises(subprocess.TimeoutExpired):
            copies[0].wait(0.2)
        yield from pages

    def interrupted(self, numbers, pages, file_pages):
        commit(self, numbers, copying_halfway(pages), file_pages)

    monkeypatch.setattr(transactions.JournalTransaction, "commit", interrupted)
    holder.update(fill(50))
    assert copies[0].wait() == 0
    assert dump_of(tmp_path / "copy.db") == holder.writer.run("dump")


@pytest.mark.costly
@pytest.mark.parametrize("edit", [EDIT, "ALTER TABLE games ADD winner", "PRAGMA user_version=2"])
@pytest.mark.parametrize("reading", ["SELECT 1", WAL, f"{WAL}; {SCAN}"])
def test_an_edited_file_is_neither_updated_nor_removed(holder, reading, edit):
    holder.reader.run(reading)
    holder.update()
    holder.reader.run(edit, 1)
    theirs = holder.reader.run("dump", 1)
    assert holder.files.remove(STREAM, to_trash=False) is NoUpdate.CHANGED_BY_USER
    assert holder.update() is NoUpdate.NO_FREE_PATH
    holder.reader.run("close", None)
    assert holder.reader.run("dump") == theirs


@pytest.mark.costly
@pytest.mark.parametrize("upkeep", ["ANALYZE", "CREATE TABLE scratch(x); DROP TABLE scratch", "ANALYZE; VACUUM"])
@pytest.mark.parametrize("reading", ["SELECT 1", WAL])
def test_a_write_that_changes_no_data_is_no_edit(holder, reading, upkeep):
    holder.reader.run(f"{reading}; {upkeep}")
    assert holder.files.recognizes(PATH)
    assert holder.update() == holder.path
    assert holder.is_current(0)


@pytest.mark.costly
def test_an_open_transaction_is_no_edit_but_keeps_the_file_from_being_removed(holder):
    holder.reader.run(f"{WAL}; BEGIN IMMEDIATE")
    assert holder.files.recognizes(PATH)
    assert holder.files.remove(STREAM, to_trash=False) is NoUpdate.IN_USE
    holder.reader.run(f"{EDIT}; COMMIT")
    assert holder.files.remove(STREAM, to_trash=False) is NoUpdate.CHANGED_BY_USER


@pytest.mark.costly
def test_an_update_waits_a_while_for_a_program_that_takes_no_locks(holder, monkeypatch):
    with holder.path.open("rb"):
        assert holder.update() is NoUpdate.IN_USE
        monkeypatch.setattr(occupied_paths, "COPY_SECONDS_MAX", 0)
        assert holder.update() == holder.path


@pytest.mark.costly
def test_a_users_hard_link_keeps_its_rows(holder, tmp_path):
    (tmp_path / "frozen.db").hardlink_to(holder.path)
    before = holder.writer.run("dump")
    assert holder.update() == holder.path
    assert holder.is_current()
    assert dump_of(tmp_path / "frozen.db") == before


@pytest.mark.costly
def test_a_rolled_back_transaction_is_no_edit(holder):
    holder.reader.run(f"{WAL}; PRAGMA cache_size=5; BEGIN; {fill(300)}")
    assert holder.update() is NoUpdate.IN_USE
    holder.reader.run("ROLLBACK")
    assert holder.update() == holder.path
    assert holder.is_current(0)


@pytest.mark.costly
def test_a_commit_during_our_checkpoint_is_not_overwritten(holder, monkeypatch):
    holder.reader.run(WAL)
    unlock = transactions.locks.unlock
    theirs = []

    def unlock_and_edit(fd, lock):
        unlock(fd, lock)
        if not theirs:
            theirs.append(holder.commit_as_user())

    monkeypatch.setattr(transactions.locks, "unlock", unlock_and_edit)
    holder.update()
    assert holder.update() is NoUpdate.CHANGED_BY_USER
    assert [holder.reader.run("dump")] == theirs


@pytest.mark.costly
@pytest.mark.parametrize(
    ("reading", "step"),
    [
        ("SELECT 1", (plain_file, "_with_new_counters")),
        ("SELECT 1", (os, "ftruncate")),  # the pages are written, so SQLite must roll them back
        ("SELECT 1", (replica_files, "_note_for")),
        (WAL, (wal_writer, "_add_to_block")),
        (WAL, (transactions.WalTransaction, "finish")),
    ],
)
@pytest.mark.parametrize("taken_over", [False, True])
def test_a_commit_after_an_interrupted_update_makes_the_file_the_users(holder, monkeypatch, reading, step, taken_over):
    holder.reader.run(reading)
    before = holder.writer.run("dump")
    holder.writer.run(f"{EDIT}; {fill(50)}")
    records = holder.records()
    with monkeypatch.context() as patched:
        patched.setattr(*step, crash)
        with pytest.raises(SnapshotStoppedError):
            holder.files.update(records, [PATH])
    assert not Path(f"{holder.path}-journal").exists()
    was_committed = step[1] in ("_note_for", "finish")
    assert holder.reader.run("dump") == (holder.writer.run("dump") if was_committed else before)
    theirs = holder.commit_as_user() if taken_over else None
    holder.restart()
    assert holder.files.owns(PATH, holder.path.stat()) != taken_over
    holder.update()
    assert holder.reader.run("dump") == (theirs or holder.writer.run("dump"))


@pytest.mark.costly
@pytest.mark.parametrize("updating", [False, True])
@pytest.mark.parametrize("edited", [False, True])
def test_the_note_of_an_earlier_release_still_identifies_its_file(holder, updating, edited):
    (file,) = holder.blobstore.store.own.glob("live/*.json")
    note = json.loads(file.read_text())
    released = {key: note[key] for key in ("stream", "path", "content", "origin", "hlc", "inode", "size", "mtime_ns")}
    counter = int.from_bytes(holder.path.read_bytes()[24:28])
    file.write_text(json.dumps({**released, "updating": updating, "counter": counter, "size_max": 0}))
    theirs = holder.commit_as_user() if edited else None
    holder.restart()
    holder.update()
    assert holder.reader.run("dump") == (theirs or holder.writer.run("dump"))


@pytest.mark.costly
def test_a_note_with_the_nested_fields_of_release_0_8_0_is_read_whole(holder):
    notes = dict(holder.files.notes)
    (file,) = holder.blobstore.store.own.glob("live/*.json")
    nested = json.loads(file.read_text())
    outer = ("stream", "path", "content", "origin", "hlc", "inode", "size", "mtime_ns", "updating")
    file.write_text(json.dumps({**{key: nested.pop(key) for key in outer}, "counter": nested}))
    holder.restart()
    assert holder.files.notes == notes


@pytest.mark.costly
def test_a_file_without_a_note_is_recognized_by_its_data(holder):
    (file,) = holder.blobstore.store.own.glob("live/*.json")
    file.unlink()
    holder.restart()
    holder.reader.run(WAL)
    assert holder.update("SELECT 1") == holder.path
    assert holder.update() == holder.path
    assert holder.is_current(0)


@pytest.mark.costly
def test_a_deleted_file_is_reported_once_and_its_leftover_wal_does_not_block_the_next(holder):
    holder.reader.run(f"{WAL}; {SCAN}")
    holder.update()
    holder.reader.crash()
    holder.path.unlink()
    had = holder.number
    assert holder.update() is NoUpdate.DELETED_BY_USER
    assert holder.update() == holder.path
    assert holder.is_current()
    assert [note.hlc for note in holder.deleted] == [had]


@pytest.mark.costly
def test_another_page_size_waits_until_the_file_is_closed(holder):
    holder.reader.run(WAL)
    assert holder.update("PRAGMA journal_mode=DELETE; PRAGMA page_size=1024; VACUUM") is NoUpdate.IN_USE
    holder.reader.run("close")
    assert holder.update() == holder.path
    assert holder.is_current()


@pytest.mark.costly
def test_a_migrated_file_in_a_replicas_directory_is_set_aside_once_it_is_closed(holder, monkeypatch, tmp_path):
    monkeypatch.setattr(occupied_paths, "KEPT_SECONDS_MAX", -1)
    holder.fleet = Fleet("test", kinds=(Kind("game", namespace="node", replicas="peers"),))
    holder.blobstore.set_aside = lambda path: holder.path.rename(tmp_path / "aside.db")
    holder.reader.run("ALTER TABLE games ADD winner")
    theirs = holder.reader.run("dump")
    assert holder.update() is NoUpdate.CHANGED_BY_USER
    assert holder.update() is NoUpdate.NO_FREE_PATH
    holder.reader.run("close")
    assert holder.update() == holder.path
    assert holder.is_current()
    assert dump_of(tmp_path / "aside.db") == theirs


@pytest.mark.costly
def test_a_commit_just_before_an_update_is_not_overwritten(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    assembled, theirs = replica_files.content_of, []

    def after_commit(*arguments: Any, **options: Any) -> Any:
        theirs.append(holder.commit_as_user())
        return assembled(*arguments, **options)

    monkeypatch.setattr(replica_files, "content_of", after_commit)
    assert holder.update() is NoUpdate.CHANGED_BY_USER
    monkeypatch.setattr(replica_files, "content_of", assembled)
    assert holder.update() is NoUpdate.NO_FREE_PATH
    assert [dump_of(holder.path)] == theirs


@pytest.mark.costly
def test_a_search_keeps_its_lock_while_updates_are_tried(holder: Holder) -> None:
    with open_snapshot(holder.blobstore, holder.records(), lambda: holder.path, lambda: False) as search:
        rows = search.execute("SELECT id FROM games")
        assert rows.fetchone() is not None
        assert holder.update() is NoUpdate.IN_USE
        assert holder.update() is NoUpdate.IN_USE
        rows.close()
    assert holder.update() == holder.path


@pytest.mark.costly
@pytest.mark.parametrize("reason", list(NoUpdate))
def test_a_search_reads_a_copy_if_the_replica_was_not_updated(holder: Holder, reason: NoUpdate) -> None:
    with open_snapshot(holder.blobstore, holder.records(), lambda: reason, lambda: False) as search:
        _, _, opened_file = search.execute("PRAGMA database_list").fetchone()
        assert Path(opened_file) != holder.path
        assert search.execute("SELECT id FROM games").fetchone() is not None


@pytest.mark.costly
def test_an_update_that_waits_during_a_removal_still_excludes_later_ones(holder: Holder) -> None:
    awaited = holder.files._lock_of(STREAM)
    holder.files.remove(STREAM, to_trash=False)
    with awaited:
        assert holder.files._lock_of(STREAM).locked()


@pytest.mark.parametrize("killed_at", [None, "move_into_place", "fsync_folder"])
@pytest.mark.parametrize("rotated", [b"new\n", b"new\n" * 9], ids=["shorter", "longer"])
def test_a_log_grows_in_place_until_it_is_rotated(tmp_path, monkeypatch, rotated, killed_at):
    root = tmp_path / "holder"
    (root / ".spore").mkdir(parents=True)
    source = tmp_path / "train.log"
    source.touch()
    copy = Replicator(LogSource(tmp_path, source.name), tmp_path)
    copy.store.store = SimpleNamespace(root=root, own=root / ".spore", shared=False, spare_notes=None)
    copy.store.space.can_spare = lambda size: True

    def restart_and_update(number, content):
        source.write_bytes(content)
        copy.snapshot()
        files = ReplicaFiles(copy.store, lambda: False, lambda: Fleet("test"), lambda note: None)
        files.load()
        name = index_name(STREAM, Position("0" * 16, number))
        meta = ((marks.CONTENT, "log"), (MODIFIED, WRITTEN_NS + number))
        records = [Record(name, number, "a", digest, digest, 1, meta=meta) for digest in copy.digests]
        assert files.update(records, [PATH]) == root / PATH
        assert (root / PATH).read_bytes() == content

    restart_and_update(1, b"one\n")
    with closing(copy), (root / PATH).open("rb") as reader:
        restart_and_update(2, b"one\ntwo\n")
        if killed_at:
            monkeypatch.setattr(replica_files, killed_at, lambda *arguments, **more: sys.exit())
            with pytest.raises(SystemExit):
                restart_and_update(3, rotated)
            monkeypatch.undo()
        restart_and_update(3, rotated)
        assert reader.read() == b"one\ntwo\n"


@pytest.mark.costly
@pytest.mark.parametrize(("seconds", "reason"), [(None, "deleted"), (60, "expired"), (10**11, "deleted")])
def test_an_expired_replica_stays_in_the_trash_as_long_as_other_expired_content(holder, seconds, reason):
    reasons = []
    holder.fleet = Fleet("test", kinds=(Kind("game", expire_after_seconds=seconds),))
    holder.blobstore.trash = SimpleNamespace(move_in=lambda dropped, path: reasons.append(dropped.reason))
    holder.files.remove(STREAM, to_trash=True)
    assert reasons == [reason]


# --- shared roots ---


@pytest.fixture
def shared(holder, monkeypatch):
    """A holder on a shared root, which replaces files without a pause and takes any lock for a long one."""
    monkeypatch.setattr(replacements, "BYTES_PER_SECOND", 1e18)
    monkeypatch.setattr(replacements, "DEAD_LOCK_SECONDS", 0)
    holder.blobstore.store = open_store(holder.blobstore.store.root, "d", FileLayer(), shared=True)
    holder.restart()
    return holder


@pytest.fixture
def lockless(shared):
    shared.blobstore.store.lock_tests["e"] = False
    return shared


def replaced_files(holder):
    return list((holder.blobstore.store.own / replacements.FOLDER).glob("*"))


def lock_from_another_host(holder, *ranges, is_reader=False):
    """Like another host's lock, that of an open file description has no process id."""
    file = holder.path.open("r+b")
    assert all(locks.try_lock(file.fileno(), each, shared=is_reader) for each in ranges)
    return file


@pytest.mark.costly
def test_a_change_that_the_ingestor_finds_asks_for_a_rebuild(holder):
    holder.reader.run(EDIT)
    assert not holder.files.recognizes(holder.files.notes[STREAM].path)
    assert holder.files.given_up == {STREAM}


@pytest.mark.costly
def test_a_replica_that_another_member_has_made_is_examined_once(shared):
    """That member may have started with the records of a database that has expired since."""
    other = ReplicaFiles(shared.blobstore, lambda: False, lambda: shared.fleet, lambda note: None)
    shared.update()
    shared.files.verify(STREAM)
    assert [other.needing_attention(), other.needing_attention()] == [[STREAM], []]


@pytest.mark.costly
def test_with_locks_a_shared_replica_is_updated_in_place(shared):
    shared.reader.run("dump")
    assert shared.update() == shared.path
    assert shared.is_current(0)
    assert replaced_files(shared) == []


@pytest.mark.costly
def test_without_locks_no_update_writes_to_a_file_that_a_program_reads(lockless):
    with lockless.path.open("rb") as reader:
        before = reader.read()
        assert lockless.update(fill(50)) == lockless.path
        assert os.pread(reader.fileno(), 2 * len(before), 0) == before
        assert os.fstat(reader.fileno()).st_nlink == 1  # an NFS server would otherwise delete it
    assert lockless.is_current()
    assert os.listdir(lockless.path.parent) == ["live.db"]


@pytest.mark.costly
def test_a_scan_does_not_delay_a_replacement(lockless):
    lockless.reader.run(SCAN)
    before = lockless.writer.run("dump")
    assert lockless.update() == lockless.path
    assert lockless.reader.run("dump") == before
    assert lockless.is_current()


@pytest.mark.costly
@pytest.mark.parametrize("use", [f"BEGIN; {EDIT}", WAL], ids=["writing", "wal"])
def test_a_replica_to_which_a_program_could_still_commit_is_not_replaced(lockless, use):
    lockless.reader.run(use)
    assert lockless.update() is NoUpdate.IN_USE
    lockless.reader.run("close")
    assert lockless.update() == lockless.path
    assert lockless.reader.run("PRAGMA journal_mode", 9) == [["wal" if use == WAL else "delete"]]
    assert lockless.is_current()


@pytest.mark.costly
def test_a_transaction_whose_locks_are_invisible_prevents_a_replacement(lockless, monkeypatch):
    monkeypatch.setattr(locks, "holder", lambda fd, lock: (fcntl.F_UNLCK, 0))
    lockless.reader.run(f"BEGIN; {EDIT}")
    assert lockless.update() is NoUpdate.IN_USE


@pytest.mark.costly
def test_an_invisible_connection_cannot_commit_to_the_new_files_wal(lockless, monkeypatch):
    monkeypatch.setattr(locks, "holder", lambda fd, lock: (fcntl.F_UNLCK, 0))
    lockless.reader.run(WAL)
    assert lockless.update(fill(50)) == lockless.path
    lockless.reader.run(EDIT)
    assert dump_of(lockless.path, "wal") == lockless.writer.run("dump")


@pytest.mark.costly
def test_a_replica_that_was_unlocked_after_a_node_had_gone_is_not_replaced(shared):
    shared.files.replacements.suspect([STREAM])
    shared.files.needing_attention()
    with lock_from_another_host(shared, locks.SHARED, is_reader=True):
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE] * 2


@pytest.mark.costly
def test_an_edit_during_the_copy_is_not_replaced(lockless, monkeypatch):
    dumps = []
    write_runs = plain_file.write_runs
    monkeypatch.setattr(
        plain_file, "write_runs", lambda *it: (write_runs(*it), dumps.append(lockless.commit_as_user()))
    )
    assert lockless.update() is NoUpdate.CHANGED_BY_USER
    assert [dump_of(lockless.path)] == dumps


@pytest.mark.costly
@pytest.mark.parametrize("step", ["move_into_place", "fsync_folder"])
def test_either_file_is_ours_after_a_crash_in_a_replacement(lockless, monkeypatch, step):
    with monkeypatch.context() as patch, pytest.raises(SnapshotStoppedError):  # noqa: PT012
        patch.setattr(replica_files, step, crash)
        lockless.update(fill(50))
    lockless.restart()
    assert lockless.files.recognizes(PATH)
    assert lockless.update() == lockless.path
    assert lockless.is_current()


@pytest.mark.costly
def test_replacements_pause_by_their_size_and_old_files_are_deleted_later(lockless, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: clock.now, time=lambda: clock.now, now=1000.0)
    monkeypatch.setattr(replacements, "time", clock)
    monkeypatch.setattr(replacements, "BYTES_PER_SECOND", 100)
    monkeypatch.setattr(marks, "file_bytes_of", lambda record: 5000)
    assert lockless.update() == lockless.path
    clock.now += 49
    assert lockless.update() is NoUpdate.TOO_SOON
    clock.now += 1
    assert lockless.update() == lockless.path
    clock.now += replacements.KEPT_SECONDS - 1
    lockless.files.needing_attention()
    assert len(replaced_files(lockless)) == 1
    lockless.blobstore.space.can_spare = lambda size: False
    clock.now += replacements.SWEEP_SECONDS
    monkeypatch.setattr(replacements, "KEPT_SECONDS", 1e9)
    lockless.files.needing_attention()
    assert replaced_files(lockless) == []


@pytest.mark.costly
@pytest.mark.parametrize("is_reader", [True, False])
def test_a_replica_is_replaced_under_a_lock_only_after_a_node_has_gone(shared, is_reader):
    with lock_from_another_host(shared, locks.SHARED, is_reader=is_reader):
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE] * 2
        shared.files.replacements.suspect([STREAM])
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE, shared.path]
        assert shared.is_current()
    with lock_from_another_host(shared, locks.SHARED, is_reader=True):  # the dead host has never had this file
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE] * 2


@pytest.mark.costly
def test_a_live_program_keeps_its_file_after_a_node_has_gone(shared):
    shared.files.replacements.suspect([STREAM])
    shared.reader.run(SCAN)
    assert [shared.update(), shared.update()] == [NoUpdate.IN_USE] * 2
    shared.reader.run("COMMIT")
    with lock_from_another_host(shared, locks.RESERVED, locks.SHARED):
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE] * 2


@pytest.mark.costly
def test_a_dead_hosts_half_update_is_replaced_with_its_journal(shared, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(SnapshotStoppedError):  # noqa: PT012
        patch.setattr(transactions, "_recover", lambda path: True)
        patch.setattr(transactions.os, "ftruncate", crash)
        shared.update(f"{EDIT}; {fill(50)}")
    shared.restart()
    shared.files.replacements.suspect([STREAM])
    with lock_from_another_host(shared, locks.PENDING, locks.SHARED):
        shared.files.needing_attention()
        assert [shared.update(), shared.update()] == [NoUpdate.IN_USE, shared.path]
        assert os.listdir(shared.path.parent) == ["live.db"]
        assert shared.is_current()


@pytest.mark.costly
def test_a_dead_hosts_lock_does_not_keep_a_deleted_replica(shared):
    shared.files.replacements.suspect([STREAM])
    with lock_from_another_host(shared, locks.SHARED, is_reader=True):
        assert shared.files.remove(STREAM, to_trash=False) is NoUpdate.IN_USE
        assert shared.files.remove(STREAM, to_trash=False) is NoUpdate.NOT_KEPT
    assert not shared.path.exists()


@pytest.mark.costly
def test_a_node_that_has_lost_its_lock_replaces_nothing(lockless, monkeypatch):
    monkeypatch.setattr(member_locks, "WAIT_SECONDS_MAX", 0)
    monkeypatch.setattr(member_locks, "ABANDONED_SECONDS", 0)
    other = open_store(lockless.blobstore.store.root, "e", FileLayer(), shared=True)
    before = lockless.path.read_bytes()
    write_runs = plain_file.write_runs

    def write_while_frozen(*arguments):
        with other.locked(STREAM):
            write_runs(*arguments)

    monkeypatch.setattr(plain_file, "write_runs", write_while_frozen)
    with pytest.raises(FileChangingError):
        lockless.update()
    assert lockless.path.read_bytes() == before
