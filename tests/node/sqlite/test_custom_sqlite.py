"""A database is not damaged because its program defines collations, functions or modules. Real damage is reported."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import spore
from node.agent.dbsearch.queries import QueryResult, RowQuery
from node.sqlite.checks import load_schema
from node.sqlite.copies import _answer
from node.sqlite.row_sample import continues, sample
from node.sqlite.snapshot import SourceDamagedError, connect_at_rest, quick_check, snapshot_database

PAGE_BYTES = 4096
EDIT = "PRAGMA writable_schema=ON;"
SCHEMAS = {
    "collation": "CREATE TABLE games(name TEXT COLLATE backwards); CREATE INDEX by_name ON games(name);",
    "collated key": "CREATE TABLE games(name TEXT COLLATE backwards PRIMARY KEY) WITHOUT ROWID;",
    "collated index": "CREATE TABLE games(name TEXT); CREATE UNIQUE INDEX by_name ON games(name COLLATE backwards);",
    "generated column": "CREATE TABLE games(name TEXT, key TEXT AS (fold(name)) NOT NULL);",
    "expression index": "CREATE TABLE games(name TEXT CHECK (fold(name) > '')); CREATE INDEX i ON games(fold(name));",
    "partial index": "CREATE TABLE games(name TEXT); CREATE INDEX i ON games(name) WHERE fold(name) > '';",
    "json column": "CREATE TABLE games(name TEXT, key AS (json_quote(name)) NOT NULL);",
    "overloaded function": "CREATE TABLE games(name TEXT, key AS (upper(name, 1)) NOT NULL);",
    "module": f"CREATE TABLE games(name TEXT); {EDIT} INSERT INTO sqlite_master "
    "VALUES ('table', 'vectors', 'vectors', 0, 'CREATE VIRTUAL TABLE vectors USING vec0(a)');",
    "tokenizer": "CREATE TABLE games(name TEXT); CREATE VIRTUAL TABLE words USING fts5(a, tokenize=porter);"
    f"{EDIT} UPDATE sqlite_master SET sql = replace(sql, 'porter', 'custom');",
}
each_schema = pytest.mark.parametrize("schema", SCHEMAS.values(), ids=SCHEMAS)


def database(path: Path, schema: str, afterwards: str = "") -> Path:
    with closing(sqlite3.connect(path)) as connection:
        connection.create_collation("backwards", lambda first, second: (first < second) - (first > second))
        connection.create_function("fold", 1, str.lower, deterministic=True)
        connection.create_function("upper", 2, lambda text, _: text, deterministic=True)
        connection.executescript(f"PRAGMA page_size={PAGE_BYTES}; {schema}")
        connection.executemany("INSERT INTO games(name) VALUES (?)", [(f"Game {n:040}",) for n in range(500)])
        connection.executescript(afterwards)
    return path


@pytest.mark.costly
@each_schema
def test_a_healthy_database_is_copied_checked_sampled_and_searched(tmp_path: Path, schema: str) -> None:
    source, copy = database(tmp_path / "games.db", schema), tmp_path / "copy.db"
    snapshot_database(source, copy)
    assert quick_check(copy) is None
    assert spore.check_database(source).problems == ()
    rows = sample(source)
    assert rows is not None
    assert continues(copy, rows)
    for key, found in ((f"Game {7:040}", True), (f"Game {493:040}", True), ("no such game", False)):
        with closing(connect_at_rest(copy)) as connection:
            expected = QueryResult("done", True, 500) if found else QueryResult("done")
            assert _answer(connection, RowQuery("games", "name", key)) == expected


@pytest.mark.costly
@each_schema
def test_a_damaged_page_is_reported(tmp_path: Path, schema: str) -> None:
    source = database(tmp_path / "games.db", schema)
    with source.open("r+b") as file:
        file.seek(-PAGE_BYTES, 2)
        file.write(b"\xff" * 64)
    with pytest.raises(SourceDamagedError):
        snapshot_database(source, tmp_path / "copy.db")
    assert spore.check_database(source).problems


def test_a_wrong_value_in_an_ordinary_column_is_reported_after_those_of_placeholders(tmp_path: Path) -> None:
    wrong = f"INSERT INTO games(name, score) VALUES ('last', NULL); {EDIT}"
    wrong += "UPDATE sqlite_master SET sql = replace(sql, 'DEFAULT 0', 'NOT NULL');"
    schema = "CREATE TABLE games(name TEXT, score DEFAULT 0, key AS (fold(name)) NOT NULL);"
    assert quick_check(database(tmp_path / "games.db", schema, wrong)) == "NULL value in games.score"


@pytest.mark.costly
def test_the_client_still_compares_ordinary_indexes_with_their_tables(tmp_path: Path) -> None:
    other = "CREATE TABLE other(a, b); CREATE INDEX by_a ON other(a); INSERT INTO other VALUES (1, 2);"
    wrong = f"{EDIT} UPDATE sqlite_master SET sql = replace(sql, 'other(a)', 'other(b)');"
    source = database(tmp_path / "games.db", SCHEMAS["collation"] + other, wrong)
    assert spore.check_database(source).problems == ("row 1 missing from index by_a",)


def test_a_stub_collation_compares_by_code_point(tmp_path: Path) -> None:
    with closing(connect_at_rest(database(tmp_path / "games.db", SCHEMAS["collation"]))) as connection:
        assert load_schema(connection) == ["backwards"]
        query = "SELECT 'a' < 'b' COLLATE backwards, 'a' = 'a' COLLATE backwards, 'a' = 'A' COLLATE backwards"
        assert connection.execute(query).fetchone() == (1, 1, 0)
