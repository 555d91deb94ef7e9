"""Tests on real agents which history of a live database or a directory artifact is kept, and which expires."""

import time
from functools import partial
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.scan import MANY_FILES
from tests.support.clusters.agents import GENEROUS_SECONDS, lines, logged, running, started
from tests.support.clusters.live_databases import CREATE, FILL, NAME, PATH, PLAY, acknowledged, fetched, no_faults
from tests.support.clusters.many_files import archive_of, hash_of
from tests.support.components.live_files import dump_of, program
from tests.support.disks.folders import write_folder

pytestmark = [pytest.mark.main, pytest.mark.processes]
# Shifts an agent's clock, lets it check its streams twice a second, and can delay its snapshots of one database.
CLOCK = """
import os, sys, time
if "agent" in sys.orig_argv:
    sys.path.insert(0, os.getcwd())
    now, now_ns, ahead = time.time, time.time_ns, int(os.environ.get("AHEAD_SECONDS", 0))
    time.time = lambda: now() + ahead
    time.time_ns = lambda: now_ns() + ahead * 10**9
    import node.replicas.assembler as assembler
    assembler.SWEEP_SECONDS, assembler.HELD_SECONDS = 0.5, 0.25
    from node.capture.live.tracker import Tracker
    def take(self, *arguments, take=Tracker.take):
        while self._path.with_suffix(".delayed").exists():
            time.sleep(0.05)
        return take(self, *arguments)
    Tracker.take = take
"""


def becomes_known(fleet: LocalFleet, name: str) -> None:
    fleet.until(lambda: fleet.where("a", name), f"{name} is known", GENEROUS_SECONDS)


def becomes_stream(fleet: LocalFleet, name: str) -> None:
    fleet.until(lambda: (fleet.where("a", name) or {}).get("stream"), f"{name} is a stream", GENEROUS_SECONDS)


def test_a_database_expires_only_when_it_is_unchanged_and_two_clocks_agree(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(CLOCK)
    env = {"PYTHONPATH": str(tmp_path)}
    kinds = {"kinds": {"game": {"expire_after": "1h"}}}
    with running(sections=kinds, env=env, copy_max="1 MiB") as fleet:

        def restart_two_hours_later(*nodes: str) -> None:
            fleet.env = {**env, "AHEAD_SECONDS": "7200"}
            for node in nodes:
                fleet.kill(node)
            started(fleet, *nodes)

        idle_name, idle_path = "game/a/games/idle.db", fleet.nodes["a"].root / "games/idle.db"
        idle_path.parent.mkdir()
        with program(fleet.nodes["a"].root / PATH) as busy, program(idle_path) as idle:
            for writer, name in ((busy, NAME), (idle, idle_name)):
                writer.run(f"{CREATE}; {FILL}")
                becomes_stream(fleet, name)
                acknowledged(fleet, name)

            restart_two_hours_later("b")  # one holder's clock is wrong
            assert dump_of(fetched(fleet, "b", idle_name)) == idle.run("dump")

            fleet.kill("a")
            busy.run(PLAY)  # while its agent is down
            busy.path.with_suffix(".delayed").touch()
            restart_two_hours_later("a", "c")
            logged(fleet, "a", f"expired: {idle_name} has not changed")
            fleet.until(lambda: fleet.where("c", idle_name) is None, "the idle database expires", GENEROUS_SECONDS)
            busy.path.with_suffix(".delayed").unlink()
            acknowledged(fleet)
            assert not [line for line in lines(fleet, "a") if f"expired: {NAME} has not changed" in line]
            assert dump_of(fetched(fleet, "c", NAME)) == busy.run("dump")
            assert idle_path.exists()
            assert not [line for node in "abc" for line in lines(fleet, node) if "Traceback" in line]


def protected(fleet: LocalFleet, node: str, name: str) -> str:
    """Wait until a node lists one protected version of a name, and return its digest."""

    def rows() -> list[dict]:
        return [row for row in fleet.ask(node, "versions", name=name) if "protected_until" in row]

    (row,) = fleet.until(rows, f"{node} lists a protected version of {name}", GENEROUS_SECONDS)
    assert round((row["protected_until"] - time.time()) / 86_400) == 7
    return row["digest"]


def test_a_database_can_be_fetched_as_it_was_before_most_rows_were_deleted() -> None:
    with running(copy_max="2 MiB") as fleet:
        games = fleet.nodes["a"].root / "games"
        games.mkdir()
        cases = {"large": (f"{FILL}; {FILL}", ""), "small": (FILL, "; VACUUM"), "closed": (FILL, "")}
        for case, (fill, vacuum) in cases.items():
            name = f"game/a/games/{case}.db"
            with program(fleet.folder / case if case == "closed" else games / f"{case}.db") as writer:
                writer.run(f"{CREATE}; {fill}")
                before = writer.run("dump")
                if case == "closed":  # its first change is the mistake, so its stream never has the rows
                    writer.run("close")
                    writer.path = writer.path.rename(games / "closed.db")
                becomes_known(fleet, name)
                acknowledged(fleet, name)
                writer.run(f"DELETE FROM games WHERE id > 200{vacuum}")
                version = protected(fleet, "b", name)
                assert f"--version {version[:12]}" in logged(fleet, "a", "snapshot_protected", name)
                assert dump_of(fetched(fleet, "c", name, "--version", version[:12])) == before
        assert f"{version[:8]}" in fleet.spore("b", "versions", name).stdout.splitlines()[-1]
        no_faults(fleet)


@pytest.mark.slow
def test_a_directory_can_be_fetched_as_it_was_before_most_files_were_deleted(tmp_path: Path) -> None:
    with running(sections={"kinds": {"checkpoint": {"versions": 1}}}) as fleet:
        cases = {"snapshots": (2 * MANY_FILES + 2, MANY_FILES), "emptied": (MANY_FILES, 1), "archives": (20, 2)}
        for case, (count, left) in cases.items():
            source = write_folder(tmp_path / case, {f"{k}.txt": b"%d" % k for k in range(count)})
            name, before = f"checkpoint/{case}", hash_of(source)
            put = partial(spore.put, source, kind="checkpoint", name=case, wait=2, directory=fleet.nodes["a"].folder)
            first = put().digest
            for k in range(left, count):
                (source / f"{k}.txt").unlink()
            for content in (b"one", b"two", b"three"):
                (source / "0.txt").write_bytes(content)
                put()
            assert protected(fleet, "b", name) == first
            assert archive_of(fleet, "c", name, "--version", first) == before
            assert archive_of(fleet, "a", name) == hash_of(source)
        logged(fleet, "a", "snapshot_retired", "checkpoint/snapshots", "beyond the kind's `versions`")
        no_faults(fleet)
