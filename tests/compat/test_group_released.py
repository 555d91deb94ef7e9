"""Games in the root of an NFS group, while one member or the trainer still runs an older release."""

from contextlib import ExitStack, closing, suppress
from sqlite3 import OperationalError, connect

import pytest

from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, running, started
from tests.support.clusters.live_databases import CREATE, PLAY
from tests.support.components.live_files import program
from tests.support.known_faults import known_fault

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release("upgrades")]

KINDS = {"kinds": {"game": {"paths": ["games/*.db"], "namespace": "node", "snapshot": "sqlite", "roles": ["training"]}}}


def games_in(path):
    with suppress(OperationalError), closing(connect(f"file:{path}?mode=ro", uri=True)) as database:
        return database.execute("SELECT count(*) FROM games").fetchone()[0]
    return 0


@pytest.mark.parametrize("older", ["a", "b"], ids=["older trainer", "older member"])
def test_a_database_keeps_its_name_and_its_games_through_an_upgrade(tmp_path_factory, tmp_path, older):
    code = released.unpacked(tmp_path_factory.mktemp("released"), commit=released.BEFORE_AGES)
    shared = {"role": "selfplay", "root": str(tmp_path)}
    routing = {"min_copies": 1, "nfs_sharing_groups": [["b", "c"]], "snapshot_host": "c"}
    hosts = {"i": {}, "a": {"role": "training"}, "b": shared, "c": shared}
    with running(hosts, KINDS, only=("i",), **routing) as fleet, ExitStack() as stack:
        released.keep_released(fleet, code, older)
        started(fleet, "a", "b", "c")
        fleet.terminate("b")  # both agents see the writes of this one host, and c must be the first to record them
        (tmp_path / "games").mkdir()
        player = stack.enter_context(program(tmp_path / "games/x.db"))
        player.run(CREATE)
        replicas = fleet.nodes["a"].root / "peers"

        def play():
            player.run(PLAY)
            count = games_in(tmp_path / "games/x.db")
            fleet.until(lambda: games_in(replicas / "c/games/x.db") == count, "the game arrives", GENEROUS_SECONDS)

        play()
        started(fleet, "b")
        play()
        fleet.terminate(older)
        released.upgrade(fleet, older)
        started(fleet, older)
        play()
        fleet.terminate("c")
        play()
        assert [*replicas.glob("*/games/*.db")] == [replicas / "c/games/x.db"]


def test_an_older_trainer_that_joins_later_gets_the_files_of_every_member(tmp_path_factory, tmp_path):
    code = released.unpacked(tmp_path_factory.mktemp("released"), commit=released.BEFORE_SOURCE_SYNCS)
    kinds = {"kinds": {"game": {"paths": ["games/*"], "namespace": "node", "roles": ["training"]}}}
    shared = {"role": "selfplay", "root": str(tmp_path)}
    hosts = {"i": {}, "a": {"role": "training"}, "b": shared, "c": shared}
    with running(hosts, kinds, only=("i", "b", "c"), min_copies=1, nfs_sharing_groups=[["b", "c"]]) as fleet:
        fleet.terminate("b")
        (tmp_path / "games").mkdir()
        (tmp_path / "games/by-c").write_bytes(b"c")
        durable(fleet, "c", "game/b/games/by-c")
        fleet.terminate("c")
        started(fleet, "b")
        (tmp_path / "games/by-b").write_bytes(b"b")
        released.keep_released(fleet, code, "a")
        started(fleet, "a")
        holds(fleet, "a", "peers/b/games/by-b", b"b")
        fleet.until(lambda: fleet.where("a", "game/b/games/by-c"), "the record arrives", GENEROUS_SECONDS)
        fleet.spore("a", "sync", "--timeout", "5", check=False)
        with known_fault("Older agent beside a group"):
            assert (fleet.nodes["a"].root / "peers/b/games/by-c").exists()
        fleet.terminate("a")
        released.upgrade(fleet, "a")
        started(fleet, "a")
        holds(fleet, "a", "peers/b/games/by-c", b"c")
