"""The disk use of a run's history stays flat over many saves and attempts. Run it with `-s` to see the figures."""

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import FOREIGN, LocalFleet
from node.reader.catalog import CATALOG
from tests.stress.blackbox import trainer
from tests.stress.blackbox.attempts import Attempt
from tests.stress.blackbox.oracle import KEEP
from tests.stress.blackbox.run_history import EXTRA_MAX
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.lengths import scaled

pytestmark = pytest.mark.processes
RUN = "long"
HOSTS = {name: {"provider": name} for name in ("keeper", "first", "second")}
WRITERS = ("first", "second")
SAVE_BYTES = 400_000
# Each kept snapshot has the checkpoints that were in the directory. The last saves overlap, and the others may not.
CHECKPOINTS_MAX = KEEP + trainer.FOLDERS_KEPT - 1 + EXTRA_MAX * trainer.FOLDERS_KEPT
OVERHEAD_BYTES = 300_000  # for tar headers, indexes and logs; less than a save, so one checkpoint too many shows
BYTES_MAX = CHECKPOINTS_MAX * SAVE_BYTES + OVERHEAD_BYTES
ROWS_PER_ATTEMPT_MAX = 3  # the retirements of its snapshots and of its output, and a protection; they outlive it
BEGINNINGS = ("resume", "resume", "from zero")
ENDINGS = ("preempt", "lose power", "crash", "tear", "preempt")  # a stage ends with one that lets the agent prune
ROWS_QUERY = "SELECT count(*), sum(name GLOB 'spore-index/*' OR name GLOB 'spore-part/*') FROM records"


@dataclass(frozen=True, slots=True)
class Use:
    """The largest figures among the nodes."""

    stored_bytes: int
    snapshot_rows: int  # in the manifest
    other_rows: int
    metadata_bytes: int  # the manifest, its log and the root's catalog
    saves: int


def bytes_below(*tops: Path) -> int:
    """Return the size of all files. Hard links count once."""
    sizes = {}
    for folder, _, names in (entry for top in tops for entry in os.walk(top)):
        for name in names:
            with suppress(FileNotFoundError):
                status = os.lstat(os.path.join(folder, name))
                sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def use_of(fleet: LocalFleet) -> Use:
    figures = []
    for name, node in fleet.nodes.items():
        with closing(sqlite3.connect(f"file:{node.folder}/manifest.db?mode=ro", uri=True)) as manifest:
            rows, snapshot_rows = manifest.execute(ROWS_QUERY).fetchone()
        saves = {(row["line"], row["save"]) for row in fleet.ask(name, "snapshots", name=RUN) if row["checkpoint"]}
        stored = bytes_below(node.root) - bytes_below(node.root / CATALOG)
        metadata = bytes_below(node.folder) - stored - node.log.stat().st_size
        figures.append((stored, snapshot_rows, rows - snapshot_rows, metadata, len(saves)))
    return Use(*map(max, zip(*figures, strict=True)))


def settled_use(fleet: LocalFleet) -> Use:
    """Return the use once it is within the bound. Pruning and deletion follow a save by some seconds."""
    seen = []

    def is_bounded() -> bool:
        seen.append(use_of(fleet))
        return seen[-1].saves <= KEEP + EXTRA_MAX and seen[-1].stored_bytes <= BYTES_MAX

    try:
        fleet.until(is_bounded, "the history is within its bound", GENEROUS_SECONDS)
    finally:
        print(seen[-1], [row["rule"] for row in fleet.ask("keeper", "snapshots", name=RUN)], flush=True)
    return seen[-1]


def attempts(fleet: LocalFleet, folder: Path, saves: int) -> Iterator[int]:
    """Make one attempt after another, each on the other machine with an empty directory. Yields the best step."""
    env = {key: value for key, value in os.environ.items() if not key.startswith(FOREIGN)}
    outputs, best = folder / "outputs", 0
    for writer, beginning, ending in zip(cycle(WRITERS), cycle(BEGINNINGS), cycle(ENDINGS), strict=False):
        options = ["--name", RUN, "--data-dir", fleet.nodes[writer].folder]
        if beginning == "from zero":
            options.append("--no-require-resume")
        with Attempt(options, outputs, trainer.FOLDERS, folder / "run.log", env) as attempt:
            if beginning == "resume":
                attempt.ask("resume")
            for _ in range(saves):
                best = max(best, attempt.ask(f"save {SAVE_BYTES}")["step"])
                attempt.ask("log")
                # Without this request, saves that follow each other so closely would share a snapshot.
                assert fleet.ask(writer, "snapshot", name=RUN, timeout_seconds=GENEROUS_SECONDS)["durable"]
            end(fleet, writer, attempt, ending)
        shutil.rmtree(outputs)
        yield best


def end(fleet: LocalFleet, writer: str, attempt: Attempt, ending: str) -> None:
    if ending == "preempt":
        assert attempt.preempt() == 75, attempt.said()
    elif ending == "crash":
        assert attempt.end("exit 9") == 9, attempt.said()
    elif ending == "tear":
        assert attempt.end(f"tear {SAVE_BYTES}") == 137, attempt.said()
    else:
        fleet.kill(writer)
        attempt.kill()
        started(fleet, writer)


def train(folder: Path, stages: int, attempts_per_stage: int, saves: int) -> list[Use]:
    """Return the use after each stage, and check that the best step is still listed."""
    uses = []
    # The trash would keep all these small saves. tests/storage/blobstore/test_retired_snapshots.py checks its own
    # bound.
    with running(HOSTS, settle_seconds=0, snapshot_seconds_min=0, trash_percent=0) as fleet:
        made = attempts(fleet, folder, saves)
        for stage in range(1, stages + 1):
            best = max(next(made) for _ in range(attempts_per_stage))
            print(f"after {stage * attempts_per_stage} attempts of {saves} saves, with best step {best}:")
            uses.append(settled_use(fleet))
            assert best in [row["step"] for row in fleet.ask("keeper", "snapshots", name=RUN) if row["available"]]
    return uses


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_disk_use_is_bounded_after_fifteen_saves_and_five_attempts(tmp_path: Path) -> None:
    train(tmp_path, stages=1, attempts_per_stage=5, saves=3)


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_disk_use_is_flat_over_a_thousand_saves_and_fifty_attempts(tmp_path: Path) -> None:
    _, full, *_, last = train(
        tmp_path, stages=5, attempts_per_stage=len(ENDINGS) * scaled(2), saves=scaled(20, least=4)
    )
    assert last.snapshot_rows <= 1.5 * full.snapshot_rows
    assert last.other_rows <= full.other_rows + 30 * ROWS_PER_ATTEMPT_MAX
    assert last.metadata_bytes <= 1.5 * full.metadata_bytes
