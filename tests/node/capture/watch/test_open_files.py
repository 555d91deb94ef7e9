"""Tests snapshots of files that are open or mapped for writing."""

import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from node.capture.watch import content
from node.capture.watch.settings import Settings
from node.capture.watch.snapshotter import Snapshotter, store_no_share
from protocol.errors import Code
from storage.snapshots.index import parse_index
from tests.support.components.snapshots import Watched
from tests.support.disks.mapped_files import Mapping, folder_in_memory, write_through_mapping
from tests.support.disks.trees import write

LINE = b"step 1, loss 0.5\n"


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


@pytest.fixture
def in_memory() -> Iterator[Watched]:
    with folder_in_memory() as folder:
        watched = Watched(folder)
        watched.snapshotter.rechecks.has_events = True
        write(watched.top / "values", bytes(10))
        watched.snapshot()
        yield watched


@pytest.fixture
def copied_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.ingest.files.pacing.BUSY_SECONDS", 0)
    monkeypatch.setattr("node.ingest.files.pacing.PAUSE_FACTOR", 0)


def restored(watched: Watched) -> dict[str, bytes]:
    target = watched.top.with_name(f"back-{time.monotonic_ns()}")
    watched.warnings.clear()
    watched.restore(target)
    return {str(path.relative_to(target)): path.read_bytes() for path in target.rglob("*") if path.is_file()}


def restart(watched: Watched) -> None:
    watched.listing.index.open_files = parse_index(watched.indexes[-1]).open_files
    watched.snapshotter = Snapshotter(
        watched.access, watched.listing, watched.snapshotter.parts, (), lambda _: None, lambda: None, store_no_share
    )


@pytest.mark.parametrize("sign", ["close event", "lost events", "restart", "no inotify", "hard link"])
def test_a_hidden_write_between_two_scans_is_found(in_memory: Watched, sign: str) -> None:
    rechecks = in_memory.snapshotter.rechecks
    if sign == "hard link":
        os.link(in_memory.top / "values", in_memory.top.with_name("link"))
        in_memory.snapshot()
    write_through_mapping(in_memory.top / "values")
    if sign == "restart":
        restart(in_memory)
    elif sign == "no inotify":
        rechecks.has_events = False
    elif sign != "hard link":
        rechecks.note_event("values" if sign == "close event" else "")
    assert not in_memory.snapshot(urgent=sign in ("no inotify", "hard link")).pending
    assert restored(in_memory)["values"][0] == 1


def test_a_hidden_write_is_pending_while_its_mapping_exists(in_memory: Watched) -> None:
    with closing(Mapping(in_memory.top / "values")) as mapping:
        mapping.increment()
        assert in_memory.snapshot().pending["values"].code is Code.FILE_IN_USE
    assert not in_memory.snapshot().pending
    assert restored(in_memory)["values"][0] == 1


def test_files_in_memory_are_not_reread_without_a_reason(in_memory: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(content, "has_content", lambda *_: pytest.fail("the file was read again"))
    assert not in_memory.snapshot().pending


@pytest.mark.parametrize("ending", ["stays open", "closed", "closed during a restart"])
def test_a_log_that_had_a_writer_is_read_again(watched: Watched, ending: str) -> None:
    path = write(watched.top / "train.log", LINE)
    with ExitStack() as stack:
        mapping = stack.enter_context(closing(Mapping(path)))
        mapping.increment()
        watched.snapshot()
        mapping.increment()  # the page is dirty, so the times stay
        if ending != "stays open":
            stack.close()
        if ending == "closed during a restart":
            restart(watched)
        watched.snapshotter.capture.pacing.next_copy_at.clear()
        assert not watched.snapshot(urgent=ending == "stays open").pending
        assert restored(watched) == {"train.log": path.read_bytes()}
        assert bool(watched.warnings) == (ending == "stays open")


@pytest.mark.parametrize("name", ["stdout", "train.log.0", "progress", "slurm-7.o123"])
def test_growing_text_is_a_log_whatever_its_name(watched: Watched, name: str) -> None:
    with open(watched.top / name, "wb", 0) as log:
        log.write(LINE * 10_000)
        watched.snapshot()
        for _ in range(2):
            log.write(LINE)
            assert not watched.snapshot().pending
        assert watched.added_bytes < 5_000
        assert restored(watched) == {name: LINE * 10_002}


@pytest.mark.parametrize(
    ("name", "piece", "before"),
    [("results.h5", b"\0\n", b""), ("results.json", LINE, b""), ("table", LINE, b"closed\n"), ("model.pt", LINE, b"")],
)
def test_other_growing_files_are_no_logs(watched: Watched, name: str, piece: bytes, before: bytes) -> None:
    write(watched.top / name, before)
    watched.snapshot()
    with open(watched.top / name, "wb", 0) as file:
        for _ in range(3):
            file.write(piece)
            assert watched.snapshot().pending[name].code is Code.FILE_IN_USE


@pytest.mark.parametrize("name", ["job.lock", "LOCK", "state"])
def test_an_open_file_is_not_pending_while_it_stays_empty(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    with open(watched.top / name, "wb", 0) as file:
        monkeypatch.setattr("node.saves.growth.EMPTY_SECONDS", 3600)
        assert name in watched.snapshot().pending
        monkeypatch.setattr("node.saves.growth.EMPTY_SECONDS", 0)
        assert not watched.snapshot().pending
        assert not watched.snapshot(urgent=True).pending
        assert restored(watched) == {name: b""}
        file.write(b"\0")
        assert name in watched.snapshot(urgent=True).pending


def test_an_empty_open_file_replaces_no_content_and_is_no_save(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.saves.growth.EMPTY_SECONDS", 0)
    table = write(watched.top / "table", b"closed")
    watched.snapshot()
    with table.open("wb"), open(watched.top / "model.pkl", "wb"):
        assert set(watched.snapshot().pending) == {"table", "model.pkl"}
        assert restored(watched) == {"table": b"closed"}


def test_the_wait_of_an_open_file_outlasts_updates_that_read_nothing(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.ingest.files.pacing.BUSY_SECONDS", 0.01)
    with open(watched.top / "results.h5", "wb", 0) as file:
        file.write(b"\0")
        watched.snapshot()
        watched.snapshotter.update({"": False}, Settings(0, 0, 0), only_for_checkpoints=True)
        time.sleep(0.01)
        watched.snapshot()
        assert restored(watched) == {"results.h5~incomplete": b"\0"}
    assert watched.warnings == [
        "results.h5~incomplete was copied while it was open for writing, so it may be incomplete"
    ]


@pytest.mark.costly
@pytest.mark.usefixtures("copied_at_once")
def test_an_open_database_directory_keeps_its_closed_state(watched: Watched) -> None:
    closed = {"db/LOCK": b"", "db/CURRENT": b"1", "db/MANIFEST-000001": b"a", "db/000002.sst": b"b"}
    for name, data in closed.items():
        write(watched.top / name, data)
    watched.snapshot()
    with open(watched.top / "db/LOCK", "r+b"), open(watched.top / "db/000005.log", "wb", 0) as log:
        log.write(b"put")
        (watched.top / "db/MANIFEST-000001").rename(watched.top / "db/MANIFEST-000003")
        write(watched.top / "db/CURRENT", "3")
        write(watched.top / "db/notes", "other")
        for old, new in ((2, 4), (4, 6)):
            (watched.top / f"db/00000{old}.sst").rename(watched.top / f"db/00000{new}.sst")
            assert set(watched.snapshot().pending) == {"db/LOCK"}
            changed = {"CURRENT": b"3", "MANIFEST-000003": b"a", f"00000{new}.sst": b"b", "000005.log": b"put"}
            copies = {f"db/{name}~incomplete": data for name, data in changed.items()}
            assert restored(watched) == closed | copies | {"db/notes": b"other"}
            assert {warning.split()[0] for warning in watched.warnings} == {"db/000005.log~incomplete"}
            restart(watched)
    assert not watched.snapshot().pending
    assert restored(watched) == {f"db/{path.name}": path.read_bytes() for path in (watched.top / "db").iterdir()}
    assert not watched.warnings


@pytest.mark.usefixtures("copied_at_once")
@pytest.mark.parametrize("was_closed", [False, True])
def test_a_wal_is_never_restored_beside_another_state_of_its_database(watched: Watched, was_closed: bool) -> None:
    path = write(watched.top / "data.duckdb", b"\0")
    if was_closed:
        watched.snapshot()
    with open(path, "ab", 0) as database:
        for rows in (b"1", b"2"):
            database.write(rows)
            write(watched.top / "data.duckdb.wal", rows)
            assert set(watched.snapshot().pending) == {"data.duckdb"}
            now = {"data.duckdb": path.read_bytes(), "data.duckdb.wal": rows}
            closed = {"data.duckdb": b"\0"} if was_closed else {}
            assert restored(watched) == closed | {f"{name}~incomplete": data for name, data in now.items()}
        (watched.top / "data.duckdb.wal").unlink()
    assert not watched.snapshot().pending
    assert restored(watched) == {"data.duckdb": b"\x0012"}


def test_a_symlink_beside_a_wal_is_listed(watched: Watched) -> None:
    (watched.top / "data").symlink_to(write(watched.top / "data.wal").name)
    assert not watched.snapshot().pending
    assert watched.paths() == {"data", "data.wal"}
