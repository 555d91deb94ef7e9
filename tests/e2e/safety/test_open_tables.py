"""A rental's open HDF5, LMDB and DuckDB files reach the trainer after a notice, with default settings."""

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.clusters.default_pairs import RENTAL, TORN, TRAINER, DefaultPair, default_pair
from tests.support.programs.open_tables import TABLES, row

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.system, pytest.mark.ci]

ROWS = 30
NOTICE_SECONDS = 15  # as on a spot node of GKE


def add_rows(tables: list, numbers: range) -> None:
    for number in numbers:
        for table in tables:
            table.add(number)


def download_games(fleet: DefaultPair, target: Path) -> None:
    for listed in fleet.rows(TRAINER, "ls", glob="game/*"):
        name = listed["name"]
        assert fleet.download(name, target / name.removeprefix(f"game/{RENTAL}/games/")), name


def use_torn_copies(folder: Path) -> None:
    """Give each copy of an open file its ordinary name, as the user must."""
    torn = list(folder.glob(f"*{TORN}*"))
    assert torn, f"{folder} has no copy that is named as torn: {list(folder.glob('*'))}"
    for path in torn:
        path.replace(path.with_name(path.name.replace(TORN, "")))


def test_each_library_finds_every_flushed_row_in_the_trainers_copy(tmp_path: Path) -> None:
    with default_pair(tmp_path / "fleet") as fleet, ExitStack() as stack:
        watched = fleet.disk(RENTAL) / "results"
        tables = []
        for top in (fleet.nodes[RENTAL].root / "games", watched):
            for library, table in TABLES.items():
                (top / library).mkdir(parents=True)
                tables.append(stack.enter_context(closing(table(top / library))))
        fleet.spore(RENTAL, "watch", str(watched))

        add_rows(tables, range(ROWS // 2))
        assert not fleet.ask(RENTAL, "safe", deadline_seconds=2)["safe"]
        fleet.give_notice(NOTICE_SECONDS)
        add_rows(tables, range(ROWS // 2, ROWS))
        assert fleet.wait_for_rental() == 1  # no copy of an open file counts as safe

        download_games(fleet, tmp_path / "root")
        fleet.spore(TRAINER, "restore", "results", str(tmp_path / "watch"))
    for place in ("root", "watch"):
        for library, table in TABLES.items():
            use_torn_copies(tmp_path / place / library)
            assert table.read(tmp_path / place / library) == [row(number) for number in range(ROWS)], (place, library)
