"""Tests queries on one database: key matching, files that must not be opened, and untrusted requests."""

import asyncio
import json
import os
import sqlite3
import threading
import uuid
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, cast

import psutil
import pytest

from node.agent.api.handlers.find import _question
from node.agent.dbsearch.queries import QueryFailedError, _read, answer
from node.sqlite.copies import ANY_SIZE, COUNTED_BYTES_MAX, TIME_IS_UP, Copies, QueryResult, RowQuery
from protocol.errors import Code
from storage.blobstore.blobs import Blob, FileBlob, InlineBlob
from storage.blobstore.safe_paths import place_of, signature_of
from storage.files import FileLayer

DIGEST = bytes(32)
KEY = uuid.UUID(int=1 << 100)


def database(path: Path, *statements: str, rows: tuple[Any, ...] = (), into: str = "games") -> Path:
    with closing(sqlite3.connect(path)) as connection, connection:
        for statement in statements:
            connection.execute(statement)
        for row in rows:
            connection.execute(f"INSERT INTO {into} VALUES (?)", (row,))
    return path


def blob_of(path: Path) -> Blob:
    descriptor = os.open(path, os.O_RDONLY)
    stamp = signature_of(os.fstat(descriptor))
    return FileBlob(FileLayer(), descriptor, place_of(path.name, DIGEST, stamp), stamp, lambda place, why: None)


def copies_of(path: Path, opening: Any = blob_of) -> Copies:
    blobstore = SimpleNamespace(store=SimpleNamespace(root=path.parent), open_blob=lambda digest: opening(path))
    return Copies(cast(Any, blobstore), lambda: False, lambda digest: asyncio.sleep(0))


def look(path: Path, key: str | None, table: str = "games", column: str = "id", opening: Any = blob_of) -> QueryResult:
    return asyncio.run(copies_of(path, opening).look([DIGEST], RowQuery(table, column, key), 60))[0]


@pytest.mark.parametrize(
    ("declared", "stored", "typed", "another"),
    [
        ("TEXT PRIMARY KEY", "game-123", "game-123", "game-12"),
        ("TEXT", "007", "007", "7"),
        ("TEXT", "7", "7", "007"),
        ("TEXT", "棋'; --", "棋'; --", "' OR 1 --"),
        ("TEXT", "abc", "abc", "a%"),
        ("INTEGER PRIMARY KEY", 123, "123", "123x"),
        ("", -5, "-5", "9" * 19),
        ("BLOB", KEY.bytes, str(KEY), str(uuid.UUID(int=2))),
    ],
)
def test_a_key_is_found_as_programs_store_it(
    tmp_path: Path, declared: str, stored: Any, typed: str, another: str
) -> None:
    path = database(tmp_path / "a.db", f"CREATE TABLE Games (ID {declared})", rows=(stored, 99))
    assert look(path, typed) == QueryResult("done", True, 2)
    assert look(path, another) == QueryResult("done", False, None)
    assert look(path, None) == QueryResult("done", False, 2)


@pytest.mark.costly
def test_a_search_by_primary_key_reads_at_most_twice_as_much_at_ten_times_the_size(tmp_path: Path) -> None:
    request = {**asdict(_question("games.id", "7")), "digests": [DIGEST.hex()], "seconds": 60}
    costs = []
    for rows in (COUNTED_BYTES_MAX // 4_000, COUNTED_BYTES_MAX // 400):
        numbers = f"WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < {rows})"
        fill = f"{numbers} INSERT INTO games SELECT k, zeroblob(4000) FROM n"
        copies = copies_of(database(tmp_path / f"{rows}.db", "CREATE TABLE games(id INTEGER PRIMARY KEY, moves)", fill))
        before = psutil.Process().io_counters().read_chars
        assert asyncio.run(answer(copies, json.dumps(request).encode())) == [QueryResult("done", True)]
        costs.append(psutil.Process().io_counters().read_chars - before)
    assert costs[1] <= 2 * costs[0]
    request["counted_bytes_max"] = ANY_SIZE
    assert asyncio.run(answer(copies, json.dumps(request).encode())) == [QueryResult("done", True, rows)]


def test_table_and_column_names_cannot_inject_sql(tmp_path: Path) -> None:
    path = database(tmp_path / "a.db", 'CREATE TABLE "a"" b;" ("order")', rows=("x",), into='"a"" b;"')
    assert look(path, "x", 'a" b;', "order") == QueryResult("done", True, 1)
    assert look(path, "x", "sqlite_schema --", "name").state == "skipped"
    # SQLite treats an unknown quoted name as a string, which would equal the key.
    assert look(path, "id", 'a" b;', "id") == QueryResult("skipped", why='its table a" b; has no column id')


def test_views_and_non_databases_are_skipped(tmp_path: Path) -> None:
    endless = "CREATE VIEW games AS WITH RECURSIVE n(id) AS (SELECT 1 UNION SELECT id + 1 FROM n) SELECT id FROM n"
    assert look(database(tmp_path / "a.db", endless), "x") == QueryResult("skipped", why="it has no table games")
    (tmp_path / "b.db").write_text("{}")
    assert look(tmp_path / "b.db", "x") == QueryResult("skipped", why="it is not a SQLite database")
    assert look(tmp_path / "b.db", "x").why.code is Code.UNSUPPORTED_FILE


def test_a_damaged_copy_fails_instead_of_reporting_the_key_as_absent(tmp_path: Path) -> None:
    path = database(tmp_path / "a.db", "CREATE TABLE games (id)", rows=("x",))
    path.write_bytes(path.read_bytes()[:4096] + b"\xff" * 4096)
    assert look(path, "x").state == "failed"


def test_a_database_in_use_is_not_opened_and_one_at_rest_gets_no_sidecars(tmp_path: Path) -> None:
    path = database(tmp_path / "a.db", "PRAGMA journal_mode=WAL", "CREATE TABLE games (id)", rows=("x",))
    assert look(path, "x").has_key
    assert look(path, "x", opening=lambda path: InlineBlob(path.read_bytes())).has_key
    assert [each.name for each in tmp_path.iterdir()] == ["a.db"]
    with closing(sqlite3.connect(path, isolation_level=None)) as writer:
        writer.execute("INSERT INTO games VALUES ('y')")
        assert look(path, "y") == QueryResult("failed", why="its copy cannot be read: a program has it open")


def test_a_replaced_file_is_not_queried_under_the_old_digest(tmp_path: Path) -> None:
    path = database(tmp_path / "a.db", "CREATE TABLE games (id)", rows=("x",))

    def replaced(path: Path) -> Blob:
        blob = blob_of(path)
        database(tmp_path / "b.db", "CREATE TABLE games (id)").rename(path)
        return blob

    assert look(path, "x", opening=replaced).state == "failed"


def test_row_counts_are_cached_and_failures_are_not(tmp_path: Path) -> None:
    path = database(tmp_path / "a.db", "CREATE TABLE games (id)", rows=("x",))
    may_open = threading.Event()

    def opening(path: Path) -> Blob:
        may_open.wait()
        return blob_of(path)

    copies, question = copies_of(path, opening), RowQuery("games", "id")
    try:
        assert asyncio.run(copies.look([DIGEST], question, -1)) == [QueryResult("failed", why=TIME_IS_UP)]
    finally:
        may_open.set()
    assert asyncio.run(copies.look([DIGEST], question, 60)) == [QueryResult("done", False, 1)]
    path.unlink()
    assert asyncio.run(copies.look([DIGEST], question, 60)) == [QueryResult("done", False, 1)]


@pytest.mark.costly
def test_any_message_from_a_peer_is_parsed_or_refused(tmp_path: Path) -> None:
    copies = copies_of(database(tmp_path / "a.db", "CREATE TABLE games (id)", rows=("x",)))
    good = {"table": "games", "column": "id", "key": "x", "digests": [DIGEST.hex()], "seconds": 60}
    good["counted_bytes_max"] = COUNTED_BYTES_MAX
    odd = [None, True, -1, 1e99, float("nan"), "", "\0", "\ud800", "x" * 300, [], [1], ["00"], {}, [DIGEST.hex()] * 65]
    assert asyncio.run(answer(copies, json.dumps(good).encode())) == [QueryResult("done", True, 1)]
    random, refused = Random(1), 0
    for _ in range(200):
        try:
            asyncio.run(answer(copies, json.dumps({**good, random.choice([*good]): random.choice(odd)}).encode()))
        except ValueError:
            refused += 1
        row = [random.choice([each, random.choice(odd)]) for each in ("done", True, 1, "")]
        (looked,) = _read(json.dumps([row]).encode(), 1)
        assert looked.state == "failed" or list(looked) == row
    assert refused > 150
    for answered in (b"", b"[]", b"{}", b"\xff", b"[" * 100_000):
        with pytest.raises(QueryFailedError):
            _read(answered, 1)
