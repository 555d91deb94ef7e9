"""Tests the client's local file handling: archives, downloads, snapshots of open databases, and comparisons."""

import hashlib
import io
import os
import sqlite3
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

import spore
from node.commands.workflows.put.sources import Source, opened
from protocol.chunks import CHUNK_BYTES
from protocol.values import Place
from spore import databases
from spore.errors import converted
from spore.portable import tar_format
from spore.portable.destination import save_file
from spore.portable.errors import ArchiveError, DamagedError, DestinationError
from spore.portable.extract import extract_blocks
from spore.portable.sources import Archive
from spore.queries import _fits
from storage.archive import layout
from storage.archive.tree import read_tree
from storage.blobstore.folder_blob import FolderBlob
from tests.support.disks.folders import write_folder
from tests.support.error_codes import raises_code

NAMES = ["a", "a.b", "a b", "é", "x" * 99, "y" * 101, os.fsdecode(b"\xff"), "new\nline", ".hidden", "-"]
SIZES = [0, 1, 511, 512, 513, 70_000]
WRITE = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=0).execute('BEGIN IMMEDIATE')"


def any_folder(folder: Path, random: Random, depth: int = 0) -> Path:
    folder.mkdir(random.choice([0o700, 0o755]))
    for name in random.sample(NAMES, random.randrange(6)):
        what = random.randrange(6)
        if what == 0 and depth < 3:
            any_folder(folder / name, random, depth + 1)
        elif what == 1:
            (folder / name).symlink_to("../" * random.randint(0, depth) + random.choice(NAMES))
        else:
            (folder / name).write_bytes(random.randbytes(random.choice(SIZES)))
            (folder / name).chmod(random.choice([0o600, 0o644, 0o755]))
    return folder


def archived(folder: Path) -> bytes:
    """Return the client's archive, after checking that the CLI and the agent produce the same bytes."""
    archive, tree = Archive(folder), read_tree(folder)
    ours = b"".join(archive.blocks())
    with opened(Source(folder, "kind", "name")) as theirs:
        assert (ours == b"".join(theirs.pieces(False)), archive.size, archive.mode) == (True, theirs.size, theirs.mode)
    blob = FolderBlob(Place("x/", bytes(32), 0, 0, 0, 0), folder, tree, layout.Layout(tree.listing), print)
    served = bytearray(blob.size)
    blob.read_into(memoryview(served), 0)
    assert (ours == served, len(ours)) == (True, archive.size)
    return ours


def unpacked(content: bytes, folder: Path, step: int = 1000) -> Path:
    folder.mkdir()
    extract_blocks((bytearray(content[at : at + step]) for at in range(0, len(content), step)), folder)
    return folder


@pytest.mark.parametrize("seed", range(40))
def test_a_random_directory_has_the_agents_archive_and_round_trips(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    folder = any_folder(tmp_path / "folder", random)
    assert spore.compare(folder, unpacked(archived(folder), tmp_path / "back", random.randint(1, 5000))).problems == ()


@pytest.mark.costly
@pytest.mark.parametrize("before", [1, (1 << 20) - 1536, (1 << 20) - 1024], ids=["any", "one block short", "at it"])
def test_large_files_begin_where_the_agent_expects_them(tmp_path: Path, before: int) -> None:
    folder = write_folder(tmp_path / "folder", {"a": bytes(before), "b": b"\1" * layout.ALIGNED_BYTES, "c": b"c"})
    assert spore.compare(folder, unpacked(archived(folder), tmp_path / "back", 1 << 20))
    assert (tar_format.ENTRIES_MAX, tar_format.CHUNK_BYTES) == (layout.ENTRIES_MAX, CHUNK_BYTES)


@pytest.mark.parametrize(("name", "target"), [("../out", ""), ("/out", ""), ("link", "../out"), ("a/link", "b/../..")])
def test_no_archive_member_escapes_the_directory(tmp_path: Path, name: str, target: str) -> None:
    member, content = tarfile.TarInfo(name.replace("/out", f"{tmp_path}/out") if name == "/out" else name), io.BytesIO()
    member.type, member.linkname = tarfile.SYMTYPE if target else tarfile.REGTYPE, target
    with tarfile.open(fileobj=content, mode="w") as archive:
        archive.addfile(member)
    with pytest.raises(ArchiveError, match="link out of the folder" if target else "does not stay in the") as raised:
        unpacked(content.getvalue(), tmp_path / "back")
    assert isinstance(converted(raised.value), spore.Damaged)
    assert [path.name for path in tmp_path.rglob("*")] == ["back"]


@pytest.mark.parametrize("length", [1024, 1700, 2048], ids=["between members", "inside a file", "before the listing"])
def test_a_truncated_archive_is_rejected(tmp_path: Path, length: int) -> None:
    content = archived(write_folder(tmp_path / "folder", {"a": b"1", "b": bytes(500)}))
    with pytest.raises(ArchiveError, match="not a complete tar archive"):
        unpacked(content[:length], tmp_path / "back")


@pytest.mark.parametrize("change", ["write", "add", "delete", "fifo"])
def test_a_directory_that_changes_never_yields_its_last_block(tmp_path: Path, change: str) -> None:
    folder = write_folder(tmp_path / "folder", {"a": b"1", "b": bytes(3 << 20)})
    archive, sent = Archive(folder), []
    blocks = archive.blocks()
    sent.append(next(blocks))
    {
        "write": lambda: (folder / "a").write_bytes(b"22"),
        "add": (folder / "c").touch,
        "delete": (folder / "a").unlink,
        "fifo": lambda: os.mkfifo(folder / "c"),
    }[change]()
    with raises_code(DamagedError, "file_changing"):
        sent.extend(blocks)
    assert sum(map(len, sent)) < archive.size


def test_a_download_keeps_leading_and_trailing_zeros(tmp_path: Path) -> None:
    blocks = [bytes(1 << 20), b"x", bytes(8192), b"\0" * 8191 + b"y", bytes(1 << 20)]
    save_file(tmp_path / "file", iter(blocks), 0o444)
    assert (tmp_path / "file").read_bytes() == b"".join(blocks)


def test_a_database_that_is_opened_during_a_download_is_not_replaced(tmp_path: Path) -> None:
    def blocks() -> Iterator[bytes]:
        yield b"not even a database"
        (tmp_path / "games.db-wal").touch()

    write_folder(tmp_path, {"games.db": b"old"})
    with pytest.raises(DestinationError, match="log of a database"):
        save_file(tmp_path / "games.db", blocks(), 0o644)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"games.db": b"old", "games.db-wal": b""}


def database(path: Path, journal: str, games: int = 2000) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None)
    connection.executescript(f"PRAGMA journal_mode={journal}; CREATE TABLE games(id PRIMARY KEY); BEGIN")
    connection.executemany("INSERT INTO games VALUES (?)", [(f"game-{n}",) for n in range(games)])
    connection.execute("COMMIT")
    return connection


def games_in(path: Path) -> int:
    with closing(sqlite3.connect(path)) as connection:
        return int(connection.execute("SELECT count(*) FROM games").fetchone()[0])


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["WAL", "DELETE"])
@pytest.mark.parametrize("name", ["games.db", "what? #1"])
def test_copying_a_database_keeps_the_callers_locks(tmp_path: Path, name: str, journal: str) -> None:
    path, copy = tmp_path / name, tmp_path / "copy"
    with closing(database(path, journal)) as ours:
        ours.executescript("BEGIN IMMEDIATE; INSERT INTO games VALUES ('not committed')")
        assert databases.call_safely(databases.is_database, path)
        databases.call_in_helper(databases.snapshot, path, copy)
        assert (games_in(copy), bool(spore.check_database(path)), len(spore.checksum(path))) == (2000, True, 64)
        assert f":{path.stat().st_ino} " in Path("/proc/locks").read_text()
        other = subprocess.run([sys.executable, "-c", WRITE, path], capture_output=True, text=True, check=False)
        assert "database is locked" in other.stderr


@pytest.mark.costly
@pytest.mark.parametrize("journal", ["WAL", "DELETE"])
def test_a_closed_database_is_copied_verbatim_and_gets_no_sidecar(tmp_path: Path, journal: str) -> None:
    database(tmp_path / "games.db", journal).close()
    assert databases.call_in_helper(databases.snapshot, tmp_path / "games.db", tmp_path / "copy") == "plain"
    assert spore.compare(tmp_path / "games.db", tmp_path / "copy")
    assert sorted(os.listdir(tmp_path)) == ["copy", "games.db"]


@pytest.mark.costly
def test_a_snapshot_includes_the_wal_of_a_crashed_program(tmp_path: Path) -> None:
    with closing(database(tmp_path / "live.db", "WAL")):
        for source, target in (("live.db", "left.db"), ("live.db-wal", "left.db-wal"), ("live.db", "plain.db")):
            subprocess.run(["cp", source, target], cwd=tmp_path, check=True)
    assert databases.call_in_helper(databases.snapshot, tmp_path / "left.db", tmp_path / "copy") == "snapshot"
    assert (games_in(tmp_path / "copy"), (tmp_path / "left.db-shm").exists()) == (2000, False)
    assert "rows" in spore.compare(tmp_path / "left.db", tmp_path / "plain.db").problems[0]


@pytest.mark.costly
@pytest.mark.parametrize("change", ["DELETE FROM games WHERE rowid = 7", "INSERT INTO games VALUES ('more')"])
def test_a_replica_equals_an_open_database_while_it_has_the_same_rows(tmp_path: Path, change: str) -> None:
    source = write_folder(tmp_path / "source", {"notes-wal": b"no sidecar"})
    replica = write_folder(tmp_path / "replica", {"notes-wal": b"no sidecar"})
    with closing(database(source / "games.db", "WAL")) as player:
        player.executescript("INSERT INTO games VALUES (CAST(x'ff' AS TEXT))")
        player.execute("VACUUM INTO ?", [str(replica / "games.db")])
        assert spore.compare(source / "games.db", replica / "games.db").problems == ()
        assert spore.compare(source, replica).problems == ()
        player.executescript(change)
        (replica / "notes-wal").unlink()
        missing, different = spore.compare(source, replica).problems
    assert missing.endswith("notes-wal is missing")
    assert different.startswith("the rows of")


@pytest.mark.costly
@pytest.mark.parametrize("storage", ["VIRTUAL", "STORED"])
def test_a_generated_column_may_use_its_programs_own_function(tmp_path: Path, storage: str) -> None:
    for name, moves in (("source", "e4"), ("same", "e4"), ("other", "d4")):
        with closing(sqlite3.connect(tmp_path / name)) as games, games:
            games.create_function("opening", 1, len, deterministic=True)
            games.execute(f"CREATE TABLE games (moves, kind AS (opening(moves)) {storage})")
            games.execute("INSERT INTO games VALUES (?)", [moves])
    assert spore.compare(tmp_path / "source", tmp_path / "same").problems == ()
    assert spore.compare(tmp_path / "source", tmp_path / "other").problems[0].startswith("the rows of")


@pytest.mark.costly
def test_a_corrupt_database_fails_the_check_and_the_comparison_with_itself(tmp_path: Path) -> None:
    path = tmp_path / "games.db"
    database(path, "DELETE").close()
    sound = path.read_bytes()
    for content in (sound.replace(b"game-1000", b"game-100x", 1), sound[: len(sound) // 2], b"", b"id,moves\n"):
        path.write_bytes(content)
        assert not spore.check_database(path)
    path.write_bytes(sound[:8192] + bytes(4096) + sound[12288:])
    assert not spore.compare(path, path)


def test_checksums_and_comparisons_say_what_differs(tmp_path: Path) -> None:
    first = write_folder(tmp_path / "first", {"same": b"x", "size": b"12", "bytes": b"ab", "gone": b"", "kind": b""})
    second = write_folder(tmp_path / "second", {"same": b"x", "size": b"1", "bytes": b"ba", "new": b"", "kind/a": b""})
    assert [line.replace(f"{tmp_path}/", "") for line in spore.compare(first, second).problems] == [
        "second/gone is missing",
        "second/kind/a is not in first",
        "second/new is not in first",
        "second/bytes differs from first/bytes",
        "second/kind is a directory, not a file",
        "second/size has 1 bytes, not 2",
    ]
    assert spore.checksum(first / "bytes") == hashlib.sha256(b"ab").hexdigest()
    assert spore.checksum(first / "bytes", "md5") == hashlib.md5(b"ab").hexdigest()
    with pytest.raises(spore.Refused, match="use one of"):
        spore.checksum(first / "bytes", "crc")
    with pytest.raises(FileNotFoundError):
        spore.check_database(tmp_path / "none.db")


@pytest.mark.parametrize(
    ("ephemeral", "notice", "rate", "ends_in", "fits"),
    [
        (False, 0, 1000, None, None),
        (True, 0, None, None, 0),
        (True, 100, None, None, None),
        (True, 100, 1000, None, 79_000),
        (True, 1, 1000, None, 0),
        (True, 100, 1000, 10, 7_000),
        (False, 0, 1000, 10, 7_000),
    ],
)
def test_fits_bytes_is_the_upload_capacity_of_the_notice_minus_the_bytes_at_risk(
    monkeypatch: pytest.MonkeyPatch, ephemeral: bool, notice: int, rate: int, ends_in: int, fits: int
) -> None:
    monkeypatch.setattr("time.time", lambda: 5000.0)
    meter = {"notice_seconds": notice, "uplink_bytes_per_second": rate, "lost_bytes": 1000}
    coming = [{"at": 5000 + ends_in}] if ends_in else []
    assert _fits({"ephemeral": ephemeral, "survival": meter, "notices": {"coming": coming}}) == fits


@pytest.mark.costly
@pytest.mark.parametrize("module", ["connection", "ranges", "integrity", "hooks.runs", "aio"])
def test_any_module_can_be_imported_first(module: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", f"import spore.{module}"], cwd=Path(spore.__file__).parents[1], check=False
    )
    assert done.returncode == 0
