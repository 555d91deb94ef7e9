"""Tests snapshot sync on real agents: with kills, on a full disk, and after a week of downtime."""

import re
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from node.cli.demo.local_fleet import CLUSTER, LocalFleet
from protocol.clock import COUNTER_BITS
from storage.manifest.sketch_store import SketchStore
from tests.benchmarks.bench_million import FIRST_MS, fill
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.disks.loop_disks import loop_disk

pytestmark = pytest.mark.processes
HOSTS = {node: {"excluded": True, "provider": node} for node in "ab"}
ARTIFACTS = "FROM records WHERE name LIKE 'npz/%'"


@contextmanager
def pair(folder: Path, records: int) -> Iterator[LocalFleet]:
    """Yield a stopped cluster in which `a` has this many records, each with three holdings."""
    with LocalFleet(folder, HOSTS, {"gossip_interval_seconds": 2}) as fleet:
        fill(manifest(fleet, "a"), "a", records)
        yield fleet


def manifest(fleet: LocalFleet, node: str) -> Path:
    return fleet.nodes[node].folder / "manifest.db"


def read(fleet: LocalFleet, node: str, statement: str) -> list[Any]:
    with closing(sqlite3.connect(manifest(fleet, node), isolation_level=None)) as connection:
        return connection.execute(statement).fetchall()


def holdings(fleet: LocalFleet, node: str) -> int:
    return int(read(fleet, node, "SELECT COUNT(*) FROM holdings")[0][0])


def readings(fleet: LocalFleet, node: str) -> list[str]:
    return re.findall("reading its tables (.*)", fleet.nodes[node].log.read_text())


def end_equal(fleet: LocalFleet, records: int, node: str = "b") -> None:
    """Wait until the node has all rows, and check that its counts and its sketch match them."""
    fleet.until(lambda: fleet.ask(node, "status")["artifacts"] == records, "it has all records", 3 * GENEROUS_SECONDS)
    fleet.until(lambda: holdings(fleet, node) == 3 * records, "it has all holdings", GENEROUS_SECONDS)
    fleet.stop()
    for rows in (f"SELECT * {ARTIFACTS} ORDER BY name", "SELECT * FROM holdings", "SELECT * FROM totals WHERE bytes"):
        assert read(fleet, "a", rows) == read(fleet, "b", rows)
    kept = SketchStore.load(manifest(fleet, node), CLUSTER).sketch
    read(fleet, node, "DELETE FROM sketch")
    assert kept == SketchStore.load(manifest(fleet, node), CLUSTER).sketch
    assert " fault: " not in fleet.nodes["a"].log.read_text() + fleet.nodes["b"].log.read_text()


@pytest.mark.slow
def test_a_new_node_gets_all_rows_although_its_peer_and_then_the_node_are_killed(tmp_path: Path) -> None:
    with pair(tmp_path, 60_000) as fleet:
        fleet.start()
        for victim in "ab":
            had = holdings(fleet, "b")
            fleet.until(lambda had=had: had < holdings(fleet, "b") or had == 180_000, "rows arrive", GENEROUS_SECONDS)
            fleet.kill(victim)
            fleet.start(victim)
        end_equal(fleet, 60_000)
        assert "in full" in readings(fleet, "b")


@pytest.mark.main
def test_a_node_that_was_down_for_a_week_reads_only_newer_rows(tmp_path: Path) -> None:
    with pair(tmp_path, 12_000) as fleet:
        fill(manifest(fleet, "b"), "b", 9_000)
        went = FIRST_MS + 9_000 * 10 << COUNTER_BITS
        week = 7 * 86_400_000 << COUNTER_BITS
        read(fleet, "a", f"UPDATE records SET hlc = hlc + {week} WHERE hlc >= {went}")
        read(fleet, "a", f"UPDATE holdings SET seq = seq + {week} WHERE seq >= {went}")
        read(fleet, "b", f"INSERT INTO facts VALUES ('last_hlc', '{went + week // 7}')")
        fleet.start()
        end_equal(fleet, 12_000)
        assert set(readings(fleet, "b")) == {"for recent rows"}


@pytest.mark.slow
@pytest.mark.root
def test_a_new_node_whose_disk_fills_reports_it_and_resumes_once_there_is_space(tmp_path: Path) -> None:
    with loop_disk(tmp_path, 128 << 20) as disk, pair(tmp_path / "fleet", 20_000) as fleet:
        node = fleet.nodes["b"]
        node.folder = Path(shutil.move(node.folder, disk.at))
        node.log.symlink_to(tmp_path / "b.log")
        fleet.start("b")
        ballast = disk.at / "ballast"
        ballast.write_bytes(bytes(shutil.disk_usage(disk.at).free - (2 << 20)))
        fleet.start("a")
        fleet.until(lambda: "will be requested again" in node.log.read_text(), "b says it", GENEROUS_SECONDS)
        assert "the disk is full" in node.log.read_text()
        assert fleet.ask("b", "status")["artifacts"] < 20_000
        ballast.unlink()
        end_equal(fleet, 20_000)
        assert "in full" in readings(fleet, "b")
