"""Tests `spore restore` into a directory that an earlier one has written."""

import os
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from node.commands.restore import Restored, workflow
from node.commands.restore.publication import Aside
from node.commands.restore.refresh import Refresh
from node.commands.restore.selection import Selection
from node.run.hosts.save_download import compare_with_save
from protocol.errors import Code
from storage.portable.shares import needs_of
from storage.snapshots import listing as listing_module
from storage.snapshots.entries import Entry
from tests.support.calls import counted
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import contents, files_of, save_checkpoint, write

LOG = "logs/events.out.tfevents.1"


class Copied(Watched):
    def __init__(self, base: Path) -> None:
        super().__init__(base)
        self.back = base / "back"

    def refresh(self, **options: Any) -> Restored:
        self.snapshot()
        return self.restore(self.back, records=self.back.parent, salvage=True, **options)

    def advance(self) -> None:
        shutil.rmtree(self.top / "checkpoint-1")
        save_checkpoint(self.top, 2)
        write(self.top / "state.json", "two")
        with (self.top / LOG).open("ab") as log:
            log.write(b"a point")


@pytest.fixture
def run(tmp_path: Path) -> Copied:
    made = Copied(tmp_path)
    save_checkpoint(made.top, 1)
    write(made.top / "state.json", "one")
    write(made.top / LOG, os.urandom(500_000))
    made.refresh()
    made.advance()
    return made


@pytest.mark.costly
def test_earlier_files_are_replaced_and_a_log_grows_in_place(run: Copied) -> None:
    with (run.back / LOG).open("rb") as reader:
        reader.read()
        assert run.refresh().fetched_bytes < 100_000
        assert reader.read() == b"a point"
    assert contents(run.back) == contents(run.top)
    run.refresh(snapshot="0")
    assert sorted(os.listdir(run.back)) == ["checkpoint-1", "logs", "state.json"]


@pytest.mark.costly
def test_only_the_users_changes_are_set_aside(run: Copied) -> None:
    before = (run.back / "state.json").stat()
    os.utime(write(run.back / "state.json", "own"), ns=(before.st_atime_ns, before.st_mtime_ns))
    for path in ("checkpoint-1/notes", LOG, "mine/tfevents", "mine/tf-events"):
        write(run.back / path, "own")
    aside = files_of(Path(run.refresh().aside))
    assert list(aside.values()) == [b"own"] * 5
    assert list(run.back.rglob("*tfevents*")) == [run.back / LOG]
    assert contents(run.back) == contents(run.top)


def test_staging_shows_no_event_file_and_an_edit_meanwhile_is_kept(
    run: Copied, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish = workflow.publish

    def checked(*arguments: Any) -> None:
        assert list(run.back.rglob("*tfevents*")) == [run.back / LOG]
        write(run.back / "state.json", "own")
        publish(*arguments)

    monkeypatch.setattr(workflow, "publish", checked)
    write(run.top / "new/deep/events.out.tfevents.2")
    assert run.refresh().set_aside == ["state.json"]
    assert contents(run.back) == contents(run.top)


@pytest.mark.parametrize("link", [os.link, os.symlink])
def test_a_log_does_not_grow_through_a_link(run: Copied, tmp_path: Path, link: Any) -> None:
    backup = (run.back / LOG).rename(tmp_path / "backup")
    link(backup, run.back / LOG)
    run.refresh()
    assert backup.stat().st_size == 500_000
    assert contents(run.back) == contents(run.top)


def test_a_database_stays_with_the_users_wal(run: Copied) -> None:
    write(run.back / "state.json-wal", "commits")
    assert run.refresh().set_aside == ["state.json", "state.json-wal"]


@pytest.mark.parametrize("cause", ["another run", "damaged record", "equal before", "spore run"])
def test_nothing_is_deleted_without_a_record_of_this_run(run: Copied, tmp_path: Path, cause: str) -> None:
    if cause == "another run":
        run.line = "other"
    elif cause != "spore run":
        next(tmp_path.glob("restored/*")).write_text("[1")
    if cause == "equal before":
        run.refresh(snapshot="0")
    run.snapshot()
    result = run.restore(run.back, keep_newer=True) if cause == "spore run" else run.refresh()
    assert {"checkpoint-1", "state.json"} <= set(result.set_aside)


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("now", [{"checkpoint": "checkpoint-2"}, {"checkpoint": ""}, {"files": 0}])
def test_the_last_copy_from_before_a_restart_or_a_wipe_is_kept(run: Copied, now: Any, is_stored: bool) -> None:
    before = run.facts[0] = {"checkpoint": "checkpoint-900"}
    run.refresh(snapshot="0")
    run.facts = {0: before | {"available": is_stored}, 1: before | now}
    assert ("checkpoint-1" in run.refresh().set_aside) != is_stored


def test_another_name_is_refused_but_a_users_file_does_not_make_the_copy_unrelated(run: Copied) -> None:
    for name in os.listdir(run.top):
        (run.top / name).rename(run.top / f"old-{name}")
    run.name = "mistyped"
    with pytest.raises(CommandError, match="nothing in common"):
        run.refresh()
    run.name = "run"
    write(run.back / "notes")
    assert run.refresh().set_aside == ["notes"]


@pytest.mark.parametrize("link", ["saves", "saves/step-1"])
@pytest.mark.parametrize("by_run", [False, True])
def test_a_multi_host_save_is_not_changed_behind_a_symlink(
    run: Copied, tmp_path: Path, link: str, by_run: bool
) -> None:
    save = "saves/step-1"
    write(run.back / save / "shard")
    Refresh(str(run.back), tmp_path).note([Entry(save, 0, "d", 0, 0)], [save], save)
    (run.back / link).symlink_to((run.back / link).rename(tmp_path / "archive"))
    refresh = Refresh(str(run.back), tmp_path)
    assert not refresh.record.saves
    aside = Aside(str(run.back)) if by_run else refresh
    assert not compare_with_save(run.back, save, [], needs_of([], 0, same_ranks=False), aside).different
    assert aside.paths == [link]
    assert files_of(tmp_path / "archive")


def test_the_copy_of_a_lost_snapshot_is_kept(run: Copied) -> None:
    run.refresh()
    run.refresh(snapshot="0", only=Selection(["state.json"]))
    run.indexes.pop()
    assert "checkpoint-2" in run.refresh().set_aside


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize("name", ["brain.xyz", "trees.txt", "gen{}.xyz", "round{}/brain"])
def test_the_last_copy_of_a_save_is_kept_whatever_its_name(tmp_path: Path, name: str, is_stored: bool) -> None:
    run = Copied(tmp_path)
    first = write(run.top / name.format(1), "good")
    run.refresh()
    first.unlink()
    write(run.top / name.format(2), "diverged")
    run.facts[0] = {"available": is_stored}
    aside = run.refresh().aside
    assert (list(files_of(Path(aside)).values()) if aside else []) == [b"good"] * (not is_stored)
    assert contents(run.back) == contents(run.top)


def test_growing_files_do_not_pile_up_when_their_snapshots_are_gone(tmp_path: Path) -> None:
    run = Copied(tmp_path)
    for count in range(3):
        for name in (LOG, "done.txt", "frames.dcd"):
            write(run.top / name, "item" * (count + 1))
        with closing(sqlite3.connect(run.top / "metrics")) as database:
            database.execute(f"CREATE TABLE t{count}(loss)")
        assert not run.refresh().set_aside
        run.facts[count] = {"available": False}
    run.facts.clear()
    (run.top / LOG).unlink()
    assert not run.refresh().set_aside


def test_a_damaged_snapshot_deletes_nothing(run: Copied) -> None:
    write(run.top / "new/events.out.tfevents.2")
    run.snapshot()
    run.remains = {part.digest: b"" for part in run.added}
    assert {LOG, "new/events.out.tfevents.2"} <= run.refresh().missing.keys()
    assert (run.back / "checkpoint-1/model.safetensors").exists()


def test_a_follower_deletes_rotated_matches_and_waits_for_new_ones(run: Copied) -> None:
    write(run.back / "checkpoint-mine")
    with pytest.raises(CommandError):
        run.refresh(only=Selection(["checkpoint-*", "final"]))
    run.refresh(only=Selection(["checkpoint-*", "final"]), follows=True)
    assert sorted(os.listdir(run.back)) == ["checkpoint-2", "checkpoint-mine", "logs", "state.json"]
    assert (run.back / "state.json").read_text() == "one"


def test_one_file_is_restored_and_replaced_without_the_other_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Copied(tmp_path)
    for number in range(30):
        write(run.top / f"games/{number}.txt", str(number))
    run.snapshot()
    parsed = counted(monkeypatch, listing_module, "parse")
    for path in ("games/7.txt", "games/8.txt"):
        run.restore(run.back, records=tmp_path, only=Selection([path]))
    assert len(parsed) == 2 + 3  # the second restore also looks up the file of the first
    write(run.top / "games/7.txt", "another")
    assert not run.refresh(only=Selection(["games/7.txt"])).set_aside
    assert (run.back / "games/7.txt").read_text() == "another"


def test_unchanged_files_are_not_read_again(run: Copied, monkeypatch: pytest.MonkeyPatch) -> None:
    run.refresh()
    monkeypatch.delattr("node.commands.restore.plan.has_content")
    assert run.refresh().fetched_bytes == 0


def test_a_directory_whose_only_file_has_rotated_is_not_unrelated(tmp_path: Path) -> None:
    run = Copied(tmp_path)
    first = write(run.top / "first")
    run.refresh()
    first.rename(run.top / "second")
    run.refresh()
    assert os.listdir(run.back) == ["second"]


@pytest.mark.parametrize(
    ("there", "here", "is_kept"),
    [
        ("INSERT INTO games VALUES (4); UPDATE games SET id = 0 WHERE id = 3", "", True),
        ("INSERT INTO games VALUES (4); CREATE INDEX by_id ON games(id DESC)", "", False),
        ("DELETE FROM games WHERE rowid = 4", "", True),
        ("DELETE FROM games; INSERT INTO games VALUES (1), (5), (6)", "", True),
        ("DROP TABLE games", "", True),
        ("INSERT INTO games VALUES (4)", "INSERT INTO games VALUES (9)", True),
    ],
)
def test_the_last_copy_of_a_database_is_kept_after_a_reset_or_an_edit(
    tmp_path: Path, there: str, here: str, is_kept: bool
) -> None:
    def execute(folder: Path, sql: str) -> None:
        with closing(sqlite3.connect(folder / "games.db")) as database:
            database.executescript(sql)

    run = Copied(tmp_path)
    execute(run.top, "PRAGMA journal_mode=WAL; CREATE TABLE games(id); INSERT INTO games VALUES (1), (2), (3), (1)")
    run.refresh()
    run.facts[0] = {"available": False}
    execute(run.top, there)
    execute(run.back, here)
    assert run.refresh().set_aside == ["games.db"] * is_kept


@pytest.mark.parametrize(("changed_bytes", "is_kept"), [(0, False), (100, True), (40_000, True)])
def test_the_last_copy_of_a_continuous_file_is_kept_if_any_of_its_data_was_overwritten(
    tmp_path: Path, changed_bytes: int, is_kept: bool
) -> None:
    run = Copied(tmp_path)
    content = os.urandom(40_000) + bytes(100_000)
    write(run.top / "buffer", content)
    run.refresh()
    run.facts[0] = {"available": False}
    write(run.top / "buffer", bytes(changed_bytes) + content[changed_bytes:] + b"more")
    run.snapshot()
    run.listing.index.continuous.add("buffer")
    write(run.top / "other")
    assert run.refresh().set_aside == ["buffer"] * is_kept


@pytest.mark.costly
def test_an_updated_database_leaves_every_copy_that_the_store_lacks(tmp_path: Path) -> None:
    def execute(folder: Path | str, sql: str) -> None:
        with closing(sqlite3.connect(Path(folder, "games.db"))) as database:
            database.executescript(sql)

    run = Copied(tmp_path)
    execute(run.top, "CREATE TABLE games(id); INSERT INTO games VALUES (0)")
    run.refresh()
    folders = []
    for number in range(8):
        run.facts[number] = {"available": False}
        execute(run.top, "UPDATE games SET id = id + 1")
        if number == 2:
            execute(run.back, "UPDATE games SET id = 50")
            execute(folders[1], "UPDATE games SET id = 60")
        folders.append(run.refresh().aside)
    assert len(list(tmp_path.rglob("games.db"))) == len(folders) + 2  # with the source and the restored file


def test_a_follower_waits_while_set_aside_copies_outgrow_the_free_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**6, free=50_000))
    run = Copied(tmp_path)
    for number in range(2):
        write(run.top / "buffer", os.urandom(60_000))
        run.refresh(follows=True)
        run.facts[number] = {"available": False}
    write(run.top / "buffer", b"third")
    with pytest.raises(CommandError) as refused:
        run.refresh(follows=True)
    assert refused.value.code is Code.DISK_FULL
    assert (run.back / "buffer").stat().st_size == 60_000
    assert run.refresh().set_aside == ["buffer"]
