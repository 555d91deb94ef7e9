"""Half an hour of play on real agents with shipped intervals: memory, the manifest and the store's files level off.

`TEST_LENGTH` scales the time. A shorter run prints all series, and checks those that have had time to level off.
"""

import os
import sqlite3
import subprocess
from collections import defaultdict
from collections.abc import Sequence
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path
from statistics import median

import psutil
import pytest

from node.cli.demo.local_fleet import LocalFleet
from protocol.chunks import CHUNK_BYTES
from tests.support.clusters import busy_fleet as busy
from tests.support.clusters.agents import GENEROUS_SECONDS, process_id
from tests.support.lengths import scaled

pytestmark = [pytest.mark.processes, pytest.mark.soak]

MINUTES = scaled(30, least=6)
SAMPLES_PER_MINUTE = 6
SHAPE = busy.Shape.of(hosts=4, players=2, trainers=1, game_seconds=0.5)
WORKERS = ("a", "b", "c", "d")  # databases per player: 11 snapshots a second fill the largest caches in 12 minutes
DATABASE_MIB = 12
MEMORY = "memory, kB"
RECORDS_PER_STREAM = "records per stream"
TRASH = "files in the trash"
SETTLED_MINUTES = 15  # by then the caches are full, and retracted holdings expire as fast as they appear
EARLY_SERIES = ("records", "places", "present holdings", "stored files")  # level once the writers prune
# Steady growth adds a third in the last quarter. History adds a few percent: one snapshot a minute for an hour.
GROWTH_MAX = 1.15
SLACK = 32  # for small counts
TRASH_SLACK = 1_000  # at each full hour, the trash keeps one more snapshot of each database, with its parts
MEMORY_GROWTH_KB_MAX = 4_000  # the trash's index is still filling, and the cached snapshots name more parts
MEMORY_KB_MAX = (180 << 20) // 1000
SECOND_HOUR_GROWTH_MAX = 1.05  # compares the peaks of memory, with TEST_LENGTH=4
HOUR_SAMPLES = 60 * SAMPLES_PER_MINUTE
RECORDS_PER_STREAM_MAX = 600  # within two hours: 300 parts, the snapshots of 90 seconds, and those of the history


def count_files(folder: Path) -> int:
    return sum(len(names) for _, _, names in os.walk(folder))


def sample(fleet: LocalFleet, host: str) -> dict[str, int]:
    node = fleet.nodes[host]
    process = psutil.Process(process_id(fleet, host))
    manifest = node.folder / "manifest.db"
    trashed = count_files(node.root / ".spore/trash")
    values = {
        MEMORY: process.memory_info().rss // 1000,
        "open files": process.num_fds(),
        "stored files": count_files(node.root / ".spore") - trashed,
        TRASH: trashed,
        "manifest's log, kB": manifest.with_suffix(".db-wal").stat().st_size // 1000,
    }
    with closing(sqlite3.connect(f"{manifest.as_uri()}?mode=ro", uri=True, timeout=GENEROUS_SECONDS)) as database:
        queries = {
            # The size of the file after a checkpoint, which may be rare.
            "manifest, kB": "SELECT page_count * page_size / 1000 FROM pragma_page_count, pragma_page_size",
            "present holdings": "SELECT count(*) FROM holdings WHERE present",
            RECORDS_PER_STREAM: (  # a name ends with 26 characters for its epoch and number
                "SELECT coalesce(max(records), 0) FROM (SELECT count(*) AS records FROM records "
                "WHERE name GLOB 'spore-index/*' OR name GLOB 'spore-part/*' "
                "GROUP BY substr(name, instr(name, '/'), length(name) - instr(name, '/') - 25))"
            ),
        }
        for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'"):
            queries[table] = f"SELECT count(*) FROM {table}"
        # Each merged segment of the growing databases needs a chunk list, for as long as it is stored.
        queries["chunks"] += f" WHERE digest NOT IN (SELECT digest FROM places WHERE size > {CHUNK_BYTES})"
        # This log is emptied at a number of hashes. Each row has some, but how many depends on the size of the commits.
        queries["unsketched"] = "SELECT coalesce(sum(length(added) + length(removed)), 0) / 8 FROM unsketched"
        return values | {name: database.execute(query).fetchone()[0] for name, query in queries.items()}


def is_level(name: str, values: Sequence[int]) -> bool:
    """Compare the last quarter with the time before: peaks, because pruning is periodic, but medians of memory."""
    quarter = len(values) // 4
    before = values[:-quarter]
    last = values[-quarter:]
    if name == MEMORY:
        return median(last) <= median(before[-quarter:]) + MEMORY_GROWTH_KB_MAX
    return max(last) <= max(before) * GROWTH_MAX + (TRASH_SLACK if name == TRASH else SLACK)


def exceeded_limits(memory: Sequence[int], records: Sequence[int]) -> list[str]:
    """Return the absolute limits that one host's series exceed."""
    first_hour = memory[:HOUR_SAMPLES]
    second_hour = memory[HOUR_SAMPLES : 2 * HOUR_SAMPLES]
    limits = {
        MEMORY: (max(memory), MEMORY_KB_MAX),
        "memory in the second hour, kB": (max(second_hour, default=0), max(first_hour) * SECOND_HOUR_GROWTH_MAX),
        RECORDS_PER_STREAM: (max(records[: 2 * HOUR_SAMPLES]), RECORDS_PER_STREAM_MAX),
    }
    return [f"{name}: {peak} > {limit:.0f}" for name, (peak, limit) in limits.items() if peak > limit]


@pytest.mark.timeout(MINUTES * 60 + 900)
def test_memory_and_the_manifest_level_off_during_play(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(LocalFleet, "popen", subprocess.Popen)  # a forked agent has 45 MB of other commands' imports
    series: dict[tuple[str, str], list[int]] = defaultdict(list)
    with capsys.disabled(), busy.busy_fleet(SHAPE) as fleet, ExitStack() as stack:
        players = {}  # by the directory of the trainer's copy
        for host, worker in product(SHAPE.players, WORKERS):
            player = busy.DatabasePlayer(fleet.nodes[host].root / busy.GAMES / worker, DATABASE_MIB)
            players[busy.copy_of(fleet, SHAPE.trainers[0], host) / worker] = stack.enter_context(closing(player))
        names = list(sample(fleet, SHAPE.hosts[0]))
        print("\nhost    ", "minute", *names, sep=" | ")
        for minute in range(1, MINUTES + 1):
            for _ in range(SAMPLES_PER_MINUTE):
                busy.play(list(players.values()), SHAPE.game_seconds, 60 / SAMPLES_PER_MINUTE)
                for host in SHAPE.hosts:
                    for name, value in sample(fleet, host).items():
                        series[host, name].append(value)
            for host in SHAPE.hosts:
                cells = [f"{series[host, name][-1]:{len(name)}}" for name in names]
                print(f"{host:8}", f"{minute:6}", *cells, sep=" | ", flush=True)

        def is_delivered() -> bool:
            return all(player.is_complete(copy) for copy, player in players.items())

        fleet.until(is_delivered, "the trainer has every game", GENEROUS_SECONDS)
        assert all(player.is_readable(copy) for copy, player in players.items())
        checked = names if MINUTES >= 2 * SETTLED_MINUTES else EARLY_SERIES
        print("checked:", "; ".join(checked))
    growing = [(host, name) for host, name in product(SHAPE.hosts, checked) if not is_level(name, series[host, name])]
    exceeded = {host: exceeded_limits(series[host, MEMORY], series[host, RECORDS_PER_STREAM]) for host in SHAPE.hosts}
    assert (growing, exceeded) == ([], {host: [] for host in SHAPE.hosts})
