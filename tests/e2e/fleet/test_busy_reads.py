"""Commands on a host that commits the fleet's games only in large batches."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.clusters.busy_fleet import DATABASE, GAMES, DatabasePlayer, Shape, busy_fleet

pytestmark = pytest.mark.processes
NAME = f"game/player0/{GAMES}/{DATABASE}"


@pytest.mark.main
def test_get_wait_and_rm_see_every_game_that_the_player_has_confirmed(tmp_path):
    with busy_fleet(Shape.of(4, 1, 2, 1)) as fleet:
        with closing(DatabasePlayer(fleet.nodes["player0"].root / GAMES, mib=0)) as player:
            for game in range(12):
                player.play()
                confirmed = fleet.ask("player0", "wait", name=NAME, copies=0, timeout_seconds=60.0)
                if game == 9:
                    assert fleet.ask("other0", "wait", name=NAME, copies=0, timeout_seconds=60.0)["durable"]
                    listed = fleet.ask("other0", "versions", name=NAME)
                    assert confirmed["digest"] in {row["digest"] for row in listed}
                    outdated = [NAME, confirmed["digest"], False]
                if game == 10:
                    assert fleet.ask("other0", "rm_listed", artifacts=[outdated])["removed"] == 0
            fleet.spore("other0", "get", NAME, "-o", str(tmp_path / DATABASE))
        with closing(sqlite3.connect(tmp_path / DATABASE)) as database:
            assert database.execute("SELECT count(*) FROM games").fetchone() == (12,)
