"""The advice about a lag fits the way in which the database is used."""

from pathlib import Path

import pytest

from node.capture.live.advice import advice_for, journal_use
from tests.support.programs.self_play import create

PRAGMA, CONNECTION = "journal_mode=WAL", "keep one connection open"


@pytest.mark.parametrize(
    ("mode", "sightings_of_wal", "expected"),
    [
        ("DELETE", [False], [PRAGMA]),
        ("WAL", [True, False, True], [CONNECTION]),
        ("WAL", [True, True], []),
        ("DELETE", [], []),  # it is read in time, and only the link is slow
    ],
)
def test_only_a_remedy_that_helps_is_named(
    tmp_path: Path, mode: str, sightings_of_wal: list[bool], expected: list[str]
) -> None:
    create(tmp_path / "play.db", 0, mode)
    use = None
    for has_wal in sightings_of_wal:
        use = journal_use((tmp_path / "play.db").read_bytes(), has_wal, use)
    advice = advice_for(use)
    assert [remedy for remedy in (PRAGMA, CONNECTION) if remedy in advice] == expected
