"""A rental's open HDF5, LMDB and DuckDB files reach the trainer after a notice, with default settings."""

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.clusters.default_pairs import RENTAL, TORN, TRAINER, DefaultPair, default_pair
from tests.support.clusters.rented import TRAINER_PYTHON
from tests.support.paths import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.system, pytest.mark.main]

PROGRAM = (TRAINER_PYTHON, "-P", ROOT / "tests/support/programs/open_tables.py")
LIBRARIES = ("hdf5", "lmdb", "duckdb")
ROWS = 30
NOTICE_SECONDS = 15  # as on a spot node of GKE


def add_rows(player: subprocess.Popen[str], count: int) -> None:
    print(count, file=player.stdin, flush=True)
    assert player.stdout.readline(), "the player has exited"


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
    with default_pair(tmp_path / "fleet") as fleet:
        watched = fleet.disk(RENTAL) / "results"
        command = [*PROGRAM, "write", fleet.nodes[RENTAL].root / "games", watched]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as player:
            add_rows(player, 0)
            fleet.spore(RENTAL, "watch", str(watched))

            add_rows(player, ROWS // 2)
            assert not fleet.ask(RENTAL, "safe", deadline_seconds=2)["safe"]
            fleet.give_notice(NOTICE_SECONDS)
            add_rows(player, ROWS // 2)
            assert fleet.wait_for_rental() == 1  # no copy of an open file counts as safe

            download_games(fleet, tmp_path / "root")
            fleet.spore(TRAINER, "restore", "results", str(tmp_path / "watch"))
    for place in ("root", "watch"):
        for library in LIBRARIES:
            use_torn_copies(tmp_path / place / library)
        found = json.loads(subprocess.check_output([*PROGRAM, "read", tmp_path / place]))
        assert found == dict.fromkeys(LIBRARIES, [True] * ROWS), place
