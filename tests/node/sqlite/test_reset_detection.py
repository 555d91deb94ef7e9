"""Tests how a sample of 16 rows distinguishes a continued database from a recreated one."""

import itertools
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.sqlite.reset_detection import RESETS_MAX, RESETS_SECONDS, ResetCheck, ResetDetector
from node.sqlite.row_sample import SAMPLED, Sample, continues, sample
from protocol.names import NAME_BYTES_MAX
from protocol.retention.versions.protected_copies import HALVED_MARK
from protocol.values import Record
from protocol.wire.fields import META_BYTES_MAX, as_meta
from tests.support.known_faults import known_fault

TABLE = "CREATE TABLE games(n INTEGER PRIMARY KEY, moves BLOB)"


def made(path: Path, *statements: str, rows: int = 0, seed: int = 1) -> Path:
    """A database with these tables; the rows go into `games`."""
    path.unlink(missing_ok=True)
    chance = Random(seed)
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        for statement in statements or (TABLE,):
            database.execute(statement)
        database.execute("BEGIN")
        for _ in range(rows):
            database.execute("INSERT INTO games(moves) VALUES (?)", (chance.randbytes(20),))
        database.execute("COMMIT")
    return path


def changed(path: Path, *statements: str) -> Path:
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        for statement in statements:
            database.execute(statement)
    return path


def still_running(path: Path, *statements: str) -> bool:
    """Return whether the database is still recognized after a change."""
    noted = sample(path)
    assert noted is not None
    return continues(changed(path, *statements), noted)


NUMBERED = "CREATE TABLE games(moves BLOB)"  # no explicit key, so VACUUM renumbers its rows
KEYED = "CREATE TABLE games(moves BLOB PRIMARY KEY, n) WITHOUT ROWID"
NAMED = "CREATE TABLE games(rowid TEXT, _rowid_ TEXT, moves BLOB)"
HIDDEN = "CREATE TABLE games(rowid TEXT, _rowid_ TEXT, oid TEXT, moves BLOB)"


@pytest.mark.parametrize("table", [TABLE, NUMBERED, KEYED, NAMED, HIDDEN])
@pytest.mark.parametrize(
    "statements",
    [
        ("VACUUM",),
        ("DELETE FROM games WHERE unicode(hex(moves)) % 2", "VACUUM"),
        ("DELETE FROM games WHERE moves < (SELECT moves FROM games ORDER BY moves LIMIT 1 OFFSET 200)", "VACUUM"),
        ("ALTER TABLE games ADD COLUMN score INTEGER DEFAULT 7",),
        ("ALTER TABLE games RENAME TO played",),
        ("CREATE TABLE more(a)", "INSERT INTO more SELECT moves FROM games", "INSERT INTO more SELECT a FROM more"),
    ],
)
def test_a_modified_database_is_recognized(tmp_path: Path, table: str, statements: tuple[str, ...]) -> None:
    assert still_running(made(tmp_path / "a", table, rows=400), *statements)


def test_a_database_replaced_by_its_vacuumed_copy_is_recognized(tmp_path: Path) -> None:
    made(tmp_path / "a", NUMBERED, rows=400)
    noted = sample(tmp_path / "a")
    assert noted is not None
    changed(tmp_path / "a", "DELETE FROM games WHERE rowid < 390", f"VACUUM INTO '{tmp_path / 'b'}'")
    assert continues(tmp_path / "b", noted)


@pytest.mark.parametrize("table", [TABLE, NUMBERED, KEYED, NAMED, HIDDEN])
def test_a_recreated_database_is_not_recognized(tmp_path: Path, table: str) -> None:
    noted = sample(made(tmp_path / "a", table, rows=400))
    assert noted is not None
    for rows in (0, 3, 5000):
        assert not continues(made(tmp_path / "a", table, rows=rows, seed=2), noted)


@pytest.mark.parametrize("table", [TABLE, NUMBERED, KEYED])
@pytest.mark.parametrize("rows", [3, 399, 1000])
def test_one_repeated_row_does_not_hide_a_reset(tmp_path: Path, table: str, rows: int) -> None:
    repeated = f"INSERT INTO games(moves) VALUES (x'{'ff' * 20}')"
    noted = sample(changed(made(tmp_path / "a", table, rows=399), repeated))
    assert not continues(changed(made(tmp_path / "b", table, rows=rows, seed=2), repeated), noted)


def test_rows_with_little_content_can_match_by_chance(tmp_path: Path) -> None:
    table = "CREATE TABLE games(id INTEGER PRIMARY KEY, moves INTEGER)"
    won = "UPDATE games SET moves = id % 2"
    noted = sample(changed(made(tmp_path / "a", table, rows=5000), won))
    assert noted is not None
    assert not continues(changed(made(tmp_path / "b", table, rows=50), "UPDATE games SET moves = id % 3 % 2"), noted)
    assert continues(changed(made(tmp_path / "c", table, rows=5001), won), noted)
    assert continues(changed(made(tmp_path / "d", table, rows=5001), won, "DELETE FROM games WHERE id > 5"), noted)


def test_the_largest_table_is_sampled(tmp_path: Path) -> None:
    openings = ("CREATE TABLE openings(name TEXT)", "INSERT INTO openings VALUES ('Sicilian'), ('French')")
    noted = sample(made(tmp_path / "a", TABLE, *openings, rows=5000))
    assert noted is not None
    assert not continues(made(tmp_path / "a", TABLE, *openings, rows=100, seed=2), noted)


def test_a_database_without_rows_has_no_sample(tmp_path: Path) -> None:
    assert sample(made(tmp_path / "a")) is None
    assert sample(changed(tmp_path / "a", "DROP TABLE games")) is None


def test_long_blobs_are_distinguished_without_reading_them_whole(tmp_path: Path) -> None:
    checkpoint = "INSERT INTO games(moves) VALUES (randomblob(300000))"
    noted = sample(changed(made(tmp_path / "a"), *[checkpoint] * 3))
    assert noted is not None
    assert continues(changed(tmp_path / "a", "DELETE FROM games WHERE n < 3", "VACUUM"), noted)
    assert not continues(changed(made(tmp_path / "b"), *[checkpoint] * 3), noted)


@pytest.mark.parametrize(
    ("table", "rowid"),
    [
        (TABLE, 2**31),
        (TABLE, -(2**31) - 1),
        ("CREATE TABLE games(n INTEGER PRIMARY KEY, next AS (n + 1), moves BLOB)", 1),
    ],
)
def test_a_long_blob_that_cannot_be_opened_has_the_same_hash(tmp_path: Path, table: str, rowid: int) -> None:
    moves = Random(1).randbytes(70_000)
    insert = f"INSERT INTO games(n, moves) VALUES ({rowid}, x'{moves.hex()}')"
    noted = sample(made(tmp_path / "a", table, insert))
    assert noted is not None
    assert continues(tmp_path / "a", noted)
    # This table has the same values at rowid 1, where `blobopen` works.
    ordinary = sample(made(tmp_path / "b", "CREATE TABLE games(n, moves BLOB)", insert))
    assert ordinary is not None
    assert noted.rows == ((rowid, ordinary.rows[0][1]),)


@pytest.mark.costly
@pytest.mark.parametrize("columns", [999, 1000, 2000])
def test_a_reset_of_a_wide_table_is_detected(tmp_path: Path, columns: int) -> None:
    others = ", ".join(f"c{number}" for number in range(1, columns))
    table = f"CREATE TABLE games(moves, {others})"
    noted = sample(made(tmp_path / "a", table, rows=3))
    assert noted is not None
    assert noted.columns == 999
    assert continues(tmp_path / "a", noted)
    assert not continues(made(tmp_path / "b", table, rows=3, seed=2), noted)


NAMES = st.text(st.characters(exclude_characters="\0", exclude_categories=("Cs",)), min_size=1, max_size=12).filter(
    lambda name: not name.lower().startswith("sqlite_")
)
VALUES = st.one_of(st.none(), st.integers(-(2**63), 2**63 - 1), st.floats(allow_nan=False), st.text(), st.binary())
KEYS = st.integers(-(2**63), 2**63 - 1)
numbers = itertools.count()


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


@pytest.mark.slow
@pytest.mark.system
@given(NAMES, NAMES, st.dictionaries(KEYS, VALUES, max_size=40), st.randoms(use_true_random=False))
def test_any_remaining_sampled_row_is_found_whatever_its_names_and_values(
    tmp_path_factory: pytest.TempPathFactory, table: str, column: str, rows: dict[int, object], chance: Random
) -> None:
    path = tmp_path_factory.getbasetemp() / f"property-{next(numbers)}"
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute(f"CREATE TABLE {quoted(table)}({quoted(column)}, unlike)")
        insert = f"INSERT INTO {quoted(table)}(_rowid_, {quoted(column)}, unlike) VALUES (?, ?, ?)"
        database.executemany(insert, [(key, value, f"row {key}") for key, value in rows.items()])
        noted = sample(path)
        assert (noted is None) == (not rows)
        if noted is None:
            return
        assert 1 <= len(noted.rows) <= SAMPLED
        assert Sample.read(noted.text()) == noted
        left, _ = chance.choice(noted.rows)
        database.execute(f"DELETE FROM {quoted(table)} WHERE _rowid_ != ?", (left,))
        assert continues(path, noted)
        database.execute(f"UPDATE {quoted(table)} SET _rowid_ = 5, unlike = unlike || ''")
        assert continues(path, noted)  # under another rowid
        database.execute(f"UPDATE {quoted(table)} SET unlike = 'another'")
        assert not continues(path, noted)
    path.unlink()


@pytest.mark.costly
@given(st.text("0123456789abcdef.:,-/", max_size=80))
def test_a_sample_round_trips_and_invalid_text_is_rejected(text: str) -> None:
    read = Sample.read(text)
    assert read is None or read.text() == text


class Story:
    """Creates versions of one name as an agent does. `kept` has the labels of those kept under separate names."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.seconds = 0.0
        self.versions: list[Record] = []
        self.kept: dict[str, str] = {}
        self.began()

    def began(self) -> None:
        """Simulate a restart of the agent."""
        self.detector = ResetDetector(lambda digest: self.folder / digest.hex(), lambda: self.seconds)

    def snapshot(self, database: Path, kept_here: bool = True, noted: bool = True) -> ResetCheck:
        self.seconds += 60
        reset = self.detector.check(database, self.versions)
        number = len(self.versions) + 1
        digest = number.to_bytes(32, "big")
        if kept_here:
            (self.folder / digest.hex()).write_bytes(database.read_bytes())
        hlc = (1_797_000_000_000 + number * 60_000) << 16
        record = Record("game/a/x.db", hlc, "a", digest, digest, 1, meta=reset.note if noted else ())
        self.versions.insert(0, record)
        self.kept |= {label: version.digest.hex().lstrip("0") for version, label in reset.apart}
        return reset


@pytest.fixture
def story(tmp_path: Path) -> Story:
    (tmp_path / "versions").mkdir()
    return Story(tmp_path / "versions")


def test_the_last_version_before_a_reset_is_kept_under_its_time(story: Story, tmp_path: Path) -> None:
    old, new = made(tmp_path / "old", rows=50), made(tmp_path / "new", rows=5, seed=2)
    for _ in range(2):
        assert story.snapshot(changed(old, "INSERT INTO games(moves) VALUES ('e4')")).apart == ()
    reset = story.snapshot(new)
    assert [(version.digest[-1], label) for version, label in reset.apart] == [(2, "20261211T144200Z")]
    assert "game/a/x.db~20261211T144200Z" in reset.message
    assert [story.snapshot(new).apart for _ in range(3)] == [(), (), ()]


@pytest.mark.parametrize("table", [TABLE, NUMBERED])
@pytest.mark.parametrize(
    ("change", "is_marked"),
    [
        ("UPDATE games SET moves = randomblob(20) WHERE rowid < 399", True),
        ("UPDATE games SET moves = randomblob(20) WHERE rowid BETWEEN 6 AND 395", True),
        ("UPDATE games SET moves = randomblob(20) WHERE rowid > 300", False),
        ("INSERT INTO games(moves) SELECT randomblob(20) FROM games", False),
        ("DELETE FROM games WHERE rowid < 200", False),
    ],
)
def test_a_whole_version_that_lacks_most_rows_is_marked(story: Story, tmp_path: Path, table, change, is_marked) -> None:
    story.snapshot(made(tmp_path / "a", table, rows=400), kept_here=False)
    check = story.snapshot(changed(tmp_path / "a", change, "VACUUM"))
    assert not check.apart
    assert (HALVED_MARK in check.note) is is_marked


def test_a_whole_version_that_repeats_only_its_first_keys_is_marked(story: Story, tmp_path: Path) -> None:
    story.snapshot(made(tmp_path / "a", KEYED, rows=400), kept_here=False)
    first_keys = "SELECT moves FROM games ORDER BY moves LIMIT 8"
    check = story.snapshot(changed(tmp_path / "a", f"UPDATE games SET n = 1 WHERE moves NOT IN ({first_keys})"))
    assert HALVED_MARK in check.note


def test_only_the_successor_of_a_kept_version_needs_no_comparison_after_a_crash(story: Story, tmp_path: Path) -> None:
    for _ in range(2):
        story.snapshot(made(tmp_path / "a", rows=5))
    successor, kept = story.versions
    needs_comparison = story.detector.needs_crash_comparison
    assert [needs_comparison(kept), needs_comparison(successor)] == [True, True]
    story.detector.note_crash_loss(kept)
    assert [needs_comparison(kept), needs_comparison(successor)] == [True, False]  # the copy may not get recorded
    story.detector.note_no_crash_loss()
    assert [needs_comparison(kept), needs_comparison(successor)] == [False, False]


def test_a_replacement_machine_detects_a_reset_from_the_records(story: Story, tmp_path: Path) -> None:
    old = made(tmp_path / "old", rows=50)
    for _ in range(2):
        story.snapshot(old, kept_here=False)
    story.began()
    story.snapshot(made(tmp_path / "new", rows=5, seed=2))
    assert list(story.kept.values()) == ["2"]


def test_versions_from_an_older_release_are_sampled_from_their_copies(story: Story, tmp_path: Path) -> None:
    old, new = made(tmp_path / "old", rows=50), made(tmp_path / "new", rows=5, seed=2)
    story.snapshot(old, noted=False)
    story.snapshot(new, noted=False)
    story.snapshot(new)
    assert list(story.kept.values()) == ["1"]


def test_an_older_releases_last_version_is_kept_if_it_has_no_local_copy(story: Story, tmp_path: Path) -> None:
    """It has no row sample and its bytes are on other nodes, so it cannot be compared."""
    old, new = made(tmp_path / "old", rows=50), made(tmp_path / "new", rows=5, seed=2)
    for _ in range(2):
        story.snapshot(old, kept_here=False, noted=False)
    story.began()
    story.kept.clear()
    for _ in range(2):
        story.snapshot(new)
    assert list(story.kept.values()) == ["2"]


def test_versions_that_arrive_late_are_still_compared(story: Story, tmp_path: Path) -> None:
    story.snapshot(made(tmp_path / "old", rows=50), kept_here=False)
    heard_late, story.versions = story.versions, []
    new = made(tmp_path / "new", rows=5, seed=2)
    story.snapshot(new)
    assert story.kept == {}
    story.versions += heard_late
    story.snapshot(new)
    assert len(story.kept) == 1


@pytest.mark.costly
def test_constantly_rewritten_rows_keep_only_three_versions_and_warn_once(story: Story, tmp_path: Path) -> None:
    database = made(tmp_path / "state", "CREATE TABLE games(moves)", rows=3)
    rewrite = "UPDATE games SET moves = randomblob(9)"
    reset = [story.snapshot(changed(database, rewrite)) for _ in range(200)]  # for hours
    assert len(story.kept) == RESETS_MAX
    assert [bool(one.message) for one in reset[:5]] == [False, True, True, True, False]
    assert sum("no more such copies" in one.message for one in reset) == 1
    story.snapshot(database)  # one continuation makes later resets count again
    story.snapshot(made(tmp_path / "new", rows=5, seed=2))
    assert len(story.kept) == RESETS_MAX + 1


@pytest.mark.parametrize(("between", "copies"), [("SELECT 1", RESETS_MAX), ("INSERT INTO games VALUES (9, 9)", 5)])
def test_frequent_checks_tell_rewritten_rows_from_a_growing_database(tmp_path: Path, between: str, copies: int) -> None:
    detector = ResetDetector(lambda digest: tmp_path / "absent", clock=lambda: 0.0)
    sampled: list[Record] = []
    kept = 0
    for seed in range(6):
        database = made(tmp_path / "state", rows=2, seed=seed)
        for statement in ("SELECT 1", between):
            check = detector.check(changed(database, statement), sampled, is_live=True)
            sampled = [Record("game/x", seed, "a", bytes(32), bytes(32), 1, meta=check.note)]
            kept += len(check.apart)
    assert kept == copies


@pytest.mark.costly
def test_a_worker_that_recreates_its_database_repeatedly_loses_nothing(story: Story, tmp_path: Path) -> None:
    for seed in range(9):
        for _ in range(2):
            story.snapshot(made(tmp_path / "games", rows=5, seed=seed))
    assert len(story.kept) == 8
    assert story.seconds < RESETS_SECONDS


@pytest.mark.costly
@given(st.integers(2**62, 2**63 - 1))
def test_a_sample_fits_into_a_record_with_its_other_meta_fields(seed: int) -> None:
    sampled = Sample("f" * 16, 32767, tuple((-(2**63) + n, "f" * 16) for n in range(SAMPLED)))
    known = ",".join(["f" * 12] * 16)
    others = (
        ("snapshot", "sqlite"),
        HALVED_MARK,
        ("copies", 16),
        ("file", "f" * 35),
        ("sibling_of", "n" * NAME_BYTES_MAX),
    )
    meta = [*map(list, others), ["rows", f"{sampled.text()}/{known}"]]
    assert as_meta(meta)
    assert sum(len(str(key)) + len(str(value)) for key, value in meta) <= META_BYTES_MAX


def short_moves(path: Path, seed: int, games: range) -> Path:
    """Add games whose rows are three small integers, so that a fifth of them recur in any other such database."""
    random = Random(seed)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE IF NOT EXISTS moves (game, ply, move)")
        rows = [(game, ply, random.randrange(5)) for game in games for ply in range(random.randint(7, 20))]
        connection.executemany("INSERT INTO moves VALUES (?, ?, ?)", rows)
    return path


@pytest.mark.costly
@pytest.mark.parametrize("games", [80, 350])
def test_short_rows_that_recur_by_chance_do_not_hide_a_reset(tmp_path: Path, games: int) -> None:
    earlier = sample(short_moves(tmp_path / "old.db", 0, range(400)))
    recreated = (short_moves(tmp_path / f"{seed}.db", seed, range(games)) for seed in range(1, 21))
    assert [path.name for path in recreated if continues(path, earlier)] == []


@pytest.mark.parametrize(
    "change",
    [
        "",
        "DELETE FROM moves WHERE game < 399",
        "DELETE FROM moves WHERE game < 399; VACUUM",
        "UPDATE moves SET move = 9 WHERE ply % 4",
    ],
)
def test_a_database_of_short_rows_continues_after_ordinary_changes(tmp_path: Path, change: str) -> None:
    earlier = sample(path := short_moves(tmp_path / "games.db", 0, range(400)))
    with closing(sqlite3.connect(short_moves(path, 1, range(400, 800)))) as connection:
        connection.executescript(change)
    assert continues(path, earlier)


@pytest.mark.parametrize("deleted", [1, 200])
def test_deleting_the_last_rows_does_not_turn_updates_into_a_reset(tmp_path: Path, deleted: int) -> None:
    earlier = sample(path := short_moves(tmp_path / "games.db", 0, range(400)))
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE moves SET move = 9 WHERE game < 280")
        connection.execute("DELETE FROM moves WHERE rowid > (SELECT max(rowid) FROM moves) - ?", (deleted,))
    assert continues(path, earlier)


def test_a_row_that_the_old_table_repeated_at_its_end_does_not_hide_a_reset(tmp_path: Path) -> None:
    old, new = short_moves(tmp_path / "old.db", 0, range(400)), short_moves(tmp_path / "new.db", 1, range(500, 700))
    for path, count in ((old, 5), (new, 1)):
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.executemany("INSERT INTO moves VALUES (?, 0, 0)", [("idle",)] * count)
    assert not continues(new, sample(old))


def integers(path: Path, values) -> Path:
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("CREATE TABLE numbers (value)")
        connection.executemany("INSERT INTO numbers VALUES (?)", zip(values))
    return path


@pytest.mark.parametrize(
    ("old", "new", "is_continued"),
    [
        pytest.param(range(8), [0, 20, 21], False, id="a small table is recreated"),
        pytest.param([*range(999), 998], [*range(900, 999), 998], True, id="the kept end has a duplicate"),
    ],
)
def test_a_shorter_table_continues_only_with_enough_rows(tmp_path: Path, old, new, is_continued: bool) -> None:
    assert continues(integers(tmp_path / "new.db", new), sample(integers(tmp_path / "old.db", old))) is is_continued


def test_a_failed_sample_does_not_hide_the_next_reset(story: Story, tmp_path: Path) -> None:
    old = made(tmp_path / "old", rows=50)
    story.snapshot(old, kept_here=False)
    with patch("node.sqlite.reset_detection.sample", side_effect=sqlite3.OperationalError):
        story.snapshot(old, kept_here=False)
    story.snapshot(made(tmp_path / "new", rows=5, seed=2))
    assert list(story.kept.values()) == ["2"]


def test_a_reset_of_a_live_file_during_a_check_is_found_by_the_next(story: Story, tmp_path: Path) -> None:
    live = made(tmp_path / "live", rows=50)
    story.snapshot(live, kept_here=False)

    def compare_and_reset(*arguments, **options):
        is_continued = continues(*arguments, **options)
        made(live, rows=50, seed=2)
        return is_continued

    with patch("node.sqlite.reset_detection.continues", compare_and_reset):
        story.snapshot(live, kept_here=False)
    story.snapshot(live)
    assert list(story.kept.values()) == ["2"]


def test_deleting_short_rows_and_updating_the_rest_is_no_reset(tmp_path: Path) -> None:
    path = changed(made(tmp_path / "a", rows=400), "UPDATE games SET moves = n")
    is_continued = still_running(path, "DELETE FROM games WHERE n > 300", "UPDATE games SET moves = 0 WHERE n < 150")
    with known_fault("A database gets a needless copy"):
        assert is_continued


def test_a_window_of_rows_that_moves_on_between_two_checks_is_no_reset(tmp_path: Path) -> None:
    insert = "INSERT INTO games(moves) SELECT randomblob(20) FROM games"
    is_continued = still_running(made(tmp_path / "a", rows=400), insert, "DELETE FROM games WHERE n <= 400")
    with known_fault("A database gets a needless copy"):
        assert is_continued
