"""Tests on real agents which history of a live database or a directory artifact is kept, and which expires."""

from __future__ import annotations

from pathlib import Path

import pytest

from node.demo.local_fleet import LocalFleet
from tests.e2e.test_live_streams import CREATE, FILL, NAME, PATH, PLAY, acknowledged, fetched
from tests.support.agents import GENEROUS_SECONDS, lines, logged, running, started
from tests.support.live_files import dump_of, program

pytestmark = pytest.mark.processes
# Shifts an agent's clock, and lets it check its streams twice a second.
CLOCK = """
import os, sys, time
if "agent" in sys.orig_argv:
    sys.path.insert(0, os.getcwd())
    now, now_ns, ahead = time.time, time.time_ns, int(os.environ.get("AHEAD_SECONDS", 0))
    time.time = lambda: now() + ahead
    time.time_ns = lambda: now_ns() + ahead * 10**9
    import node.streams.assembler as assembler
    assembler.SWEEP_SECONDS, assembler.HELD_SECONDS = 0.5, 0.25
"""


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
            restart_two_hours_later("a", "c")
            assert idle_name in logged(fleet, "a", " expired: ")
            fleet.until(lambda: fleet.where("c", idle_name) is None, "the idle database expires", GENEROUS_SECONDS)
            acknowledged(fleet)
            assert not [line for line in lines(fleet, "a") if f"expired: {NAME}" in line]
            assert dump_of(fetched(fleet, "c", NAME)) == busy.run("dump")
            assert idle_path.exists()
            assert not [line for node in "abc" for line in lines(fleet, node) if "Traceback" in line]
