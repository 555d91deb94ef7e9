"""Kills writers, their agent and the holders at random, and checks every database that can be restored.

Each must pass `integrity_check` and equal its source at a commit that is no older than the last acknowledged one. The
oracle is a file in which each writer notes the fingerprint of every state before it commits.
`LIVE_SEED` changes the soak tests.
"""

import os
import time
from collections import Counter
from contextlib import ExitStack
from random import Random

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.workflows.get.download import fetch
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.lengths import scaled
from tests.support.programs.random_writer import MODES, WrittenDatabase

pytestmark = pytest.mark.system

KILLS, SEED = scaled(1000), int(os.environ.get("LIVE_SEED", "1"))


class Database(WrittenDatabase):
    """A database in the root of node a."""

    def __init__(self, fleet: LocalFleet, style: str, mode: str, ballast_mib: int) -> None:
        self.fleet, self.relative, self.name = fleet, f"games/{style}.db", f"game/a/games/{style}.db"
        super().__init__(fleet.nodes["a"].root / self.relative, fleet.folder, style, mode, ballast_mib, pause=0.2)
        self.acknowledged = -1
        self.is_huge = ballast_mib > 1000  # its first copy may time out on a busy machine

    def acknowledge(self) -> bool:
        committed = self.last_commit()
        try:
            self.fleet.ask("a", "wait", name=self.name, copies=2, timeout_seconds=GENEROUS_SECONDS)
        except CommandError as error:
            is_first_copy = error.code == "timeout" and self.acknowledged < 0 and self.is_huge
            if error.code not in ("file_in_use", "not_found") and not is_first_copy:  # the writer was in a transaction
                raise
            return False
        self.acknowledged = committed
        return True

    def check(self, holder: str) -> None:
        if self.acknowledged < 0:
            return
        restored = fetch({"name": self.name}, str(self.fleet.folder / "restored.db"), self.fleet.nodes[holder].folder)[
            1
        ]
        assert self.commit_in(restored) >= self.acknowledged, f"{self.name} on {holder}"
        if (replica := self.fleet.nodes[holder].root / "peers/a" / self.relative).exists():
            self.commit_in(replica)


def has_traceback(fleet: LocalFleet) -> bool:
    return any(b"Traceback" in node.log.read_bytes() for node in fleet.nodes.values())


def kill_at_random(kills: int, seed: int, modes: dict[str, str], ballast_mib: int = 1) -> Counter[str]:
    chance, done = Random(seed), Counter[str]()
    with running(copy_max="512 KiB") as fleet, ExitStack() as stack:
        databases = [Database(fleet, style, mode, ballast_mib) for style, mode in modes.items()]
        for database in databases:
            stack.callback(lambda database=database: (database.writer.kill(), database.writer.wait()))
        for database in databases:
            fleet.until(database.acknowledge, "the first copies", 20 * GENEROUS_SECONDS)
        for number in range(kills):
            database = chance.choice(databases)
            done["acknowledged"] += database.acknowledge()
            time.sleep(chance.choice((0, 0.05, 0.7)) * chance.random())
            victim = (
                ("writer", "a", "b")[number] if number < 3 else chance.choice(("writer", "writer", "a", "a", *"bc"))
            )
            database.kill_writer() if victim == "writer" else fleet.kill(victim)
            done[victim] += 1
            holder = chance.choice([node for node in "bc" if node != victim])
            for each in databases if victim == "a" else [database]:
                each.check(holder)
            database.restart_writer() if victim == "writer" else started(fleet, victim)
            assert not has_traceback(fleet), f"after kill {number}, of {victim}"
        for database in databases:
            database.kill_writer()
            last = database.commit_in(fleet.nodes["a"].root / database.relative)  # this also recovers it
            assert database.acknowledge()
            database.acknowledged = last
            database.check("b")
            done["largest"] = max(done["largest"], (fleet.folder / "restored.db").stat().st_size)
        assert not has_traceback(fleet)
    assert done["acknowledged"] > kills / 2
    return done


@pytest.mark.main
def test_databases_survive_a_kill_of_their_writer_its_agent_and_a_holder() -> None:
    kill_at_random(3, SEED, {style: MODES[style] for style in ("wal", "delete", "memory", "reopened")})


@pytest.mark.release("kills")
@pytest.mark.soak
@pytest.mark.timeout(4 * 3_600)
def test_databases_survive_a_thousand_kills() -> None:
    print(kill_at_random(KILLS, SEED, MODES))


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_a_database_survives_kills_while_it_grows_past_the_lock_page() -> None:
    """SQLite leaves out the page that contains the byte 2**30."""
    assert kill_at_random(max(3, KILLS // 50), SEED, {"growing": "WAL"}, ballast_mib=1022)["largest"] > 1 << 30
