"""Repeatedly kills a trainer that keeps one checkpoint, its agent and two receivers with SIGKILL.

    python tests/support/clusters/checkpoint_kills.py --kills 1000 --seed 1

No ingested checkpoint may be lost, and no node may publish a partial checkpoint or a mixture of two. Some checkpoints
are large enough for a speculative upload, and the next one is then sent as a delta. Some kills target those transfers.
Only processes die, so data passed to the kernel survives. The exit code is 0 if all checks pass, and 1 otherwise.
"""

import argparse
import json
import multiprocessing
import os
import shutil
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from multiprocessing.context import ForkProcess
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleetError
from node.ingest.root.open_files import SIZE_BYTES_MIN
from tests.support.clusters.kills import left_behind
from tests.support.clusters.tallies import AIMED_CHUNKS_MAX, AIMS, SLOW_ENOUGH, TalliedFleet
from tests.support.disks.folders import read_folder
from tests.support.programs.checkpoints import safetensors
from tests.support.programs.weights import trained, weights

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}, "c": {"provider": "three"}}
ROUTING = {
    "auto_sync_interval_seconds": 2,
    "gossip_interval_seconds": 2,
    "settle_seconds": 0.3,
    "bandwidth_limit": SLOW_ENOUGH,
}
FORKED = multiprocessing.get_context("fork")  # starts quickly even on a busy machine
FOLDER, NAMES = "checkpoints/run", "checkpoint/checkpoints/run"
LAST = "trainer_state.json"
ROUND = 30  # steps per round; only the first two have large weights, because the disk must fit all checkpoints
LARGE, LARGE_BYTES = "ema.pt", SIZE_BYTES_MIN + (1 << 20)
PIECE_BYTES, PIECE_SECONDS = 1 << 15, 0.04  # the end of a large file is written slowly enough for a speculative upload
AIMED_SHARE = 0.5  # share of kills that are sent as soon as a speculative upload or a delta is in progress
SETTLE_SECONDS = 120.0  # reached only on a failure


def files_of(step: int, life: int) -> dict[str, bytes]:
    """Return the files that one run of the trainer saves at one step, in write order. Each run saves different
    content.
    """
    random = Random(f"{step} {life}")
    large = {LARGE: weights(LARGE_BYTES, step // ROUND)} if step % ROUND in (1, 2) else {}
    return {
        **{name: trained(content, 2 * life + step % 2) for name, content in large.items()},
        "model.safetensors": safetensors({"w": 100_000})[:-9] + random.randbytes(9),
        "optimizer.pt": random.randbytes(random.randrange(1000, 300_000)),
        "scheduler.pt": f"{step} {life}".encode(),
        "rng_state.pth": random.randbytes(500),
        LAST: json.dumps({"global_step": step, "life": life}).encode(),
    }


def train(folder: Path, life: int) -> None:
    """Save checkpoints and delete each predecessor, as Hugging Face's Trainer does with `save_total_limit=1`.

    Training resumes after the last complete checkpoint and overwrites any partial one. The first large checkpoint is
    kept one step longer, like a best checkpoint, because a delta needs its base.
    """
    random = Random(life)
    complete = [int(path.parent.name.rpartition("-")[2]) for path in folder.glob(f"checkpoint-*/{LAST}")]
    step, parent = max(complete, default=0), os.getppid()
    while os.getppid() == parent:
        step += 1
        here = folder / f"checkpoint-{step}"
        here.mkdir(parents=True, exist_ok=True)
        for name, content in files_of(step, life).items():
            _write(here / name, content)
            time.sleep(random.random() * 0.02)
        for older in folder.iterdir():
            if older != here and int(older.name.rpartition("-")[2]) < step - (step % ROUND == 2):
                shutil.rmtree(older, ignore_errors=True)
        time.sleep(random.random() + 2 * (step % ROUND in (1, 2)))


def _write(path: Path, content: bytes) -> None:
    with path.open("wb", buffering=0) as file:
        file.write(content[:SIZE_BYTES_MIN])
        for at in range(SIZE_BYTES_MIN, len(content), PIECE_BYTES):
            time.sleep(PIECE_SECONDS)
            file.write(content[at : at + PIECE_BYTES])


class KillRun:
    def __init__(self, fleet: TalliedFleet, random: Random, pause_seconds: float) -> None:
        """`pause_seconds` is the longest time between two kills."""
        self.fleet, self.random, self.pause_seconds = fleet, random, pause_seconds
        self.life = 0
        self.counts: Counter[str] = Counter()
        self.trainer = self._train()

    def _train(self) -> ForkProcess:
        self.life += 1
        trainer = FORKED.Process(target=train, args=(self.fleet.nodes["a"].root / FOLDER, self.life), daemon=True)
        trainer.start()
        return trainer

    def run(self, kills: int) -> None:
        for done in range(kills):
            if done and not done % 100:
                print(f"{done} of {kills} kills", flush=True)
            self._pause(self.random.random() * self.pause_seconds)
            self._restart(self.random.choice(["trainer", *HOSTS]))
        for letter, aim in AIMS.items():  # a short run may not hit each of them by chance
            if not self.counts[aim]:
                receiver = self.fleet.next_to_get(letter, 1, SETTLE_SECONDS)
                self.counts[aim] += bool(receiver)
                self._restart(receiver or "a")
        self.trainer.kill()
        self.trainer.join()

    def _restart(self, victim: str) -> None:
        if victim == "trainer":
            self.trainer.kill()
            self.trainer.join()
            self.trainer = self._train()
        else:
            self.fleet.kill(victim)
            self.fleet._launch(self.fleet.nodes[victim])

    def _pause(self, seconds: float) -> None:
        letter, count = self.random.choice(list(AIMS)), self.random.randint(1, AIMED_CHUNKS_MAX)
        if self.random.random() < AIMED_SHARE:
            self.counts[AIMS[letter]] += bool(self.fleet.next_to_get(letter, count, seconds))
        else:
            time.sleep(seconds)

    def settle(self) -> None:
        """Wait until all agents are running and no ingested checkpoint is at risk."""
        self.fleet.until(self._is_settled, "all ingested checkpoints are durable", SETTLE_SECONDS)

    def _is_settled(self) -> bool:
        for name, node in self.fleet.nodes.items():
            if not node.running:
                self.fleet.start(name)
        with suppress(CommandError):  # an agent is still starting
            return self.fleet.meshed() and not any(self.fleet.ask(name, "risk") for name in self.fleet.nodes)
        return False

    def broken(self) -> Iterator[str]:
        """Yield a message for each checkpoint that is lost or inconsistent."""
        there = set()
        for node in ("b", "c"):
            for folder in sorted((self.fleet.nodes[node].root / FOLDER).glob("checkpoint-*")):
                with suppress(FileNotFoundError):  # retention may be evicting extra copies of older checkpoints
                    if "~" in folder.name or is_whole(folder):
                        there.add(folder.name)
                    else:
                        yield f"{node} has the incomplete checkpoint {folder.name}: {sorted(os.listdir(folder))}"
        listed = [row["name"] for row in self.fleet.rows("b", "ls", glob=f"{NAMES}/*") if "~" not in row["name"]]
        if not listed:
            yield "no checkpoint was ingested"
        for name in listed:
            copy = self.fleet.folder / "copy"
            shutil.rmtree(copy, ignore_errors=True)
            called = name.rpartition("/")[2]
            if not called.startswith("checkpoint-"):
                yield f"{name} was replicated as a single file instead of with its checkpoint"
                continue
            if called in there:
                continue
            done = self.fleet.spore("b", "get", name, "-o", str(copy), check=False)
            if done.returncode and self._was_given_up(name):
                continue
            if done.returncode or not is_whole(copy, called):
                yield f"{name} is lost: {done.stderr.strip() or sorted(read_folder(copy))}"
        last = max((self.fleet.nodes["a"].root / FOLDER).glob(f"checkpoint-*/{LAST}"), key=_step, default=None)
        if last is not None and is_whole(last.parent) and f"{NAMES}/{last.parent.name}" not in listed:
            yield f"{last.parent.name} is complete but was not ingested"

    def _was_given_up(self, name: str) -> bool:
        """The trainer deletes two large saves at once. An agent keeps only one for its upload, and logs the other."""
        first_step = int(name.rpartition("-")[2]) // ROUND * ROUND + 1
        pair = [f"{NAMES}/checkpoint-{step}" for step in (first_step, first_step + 1)]
        log = self.fleet.nodes["a"].log.read_text()
        return [each for each in pair if f"save_given_up: gave up {each} " in log] == [name]


def _step(path: Path) -> int:
    return int(path.parent.name.rpartition("-")[2])


def is_whole(folder: Path, name: str = "") -> bool:
    """Return whether all files come from one run of the trainer and from the step in the directory's name."""
    files = read_folder(folder)
    try:
        life = json.loads(files[LAST])["life"]
    except KeyError, ValueError:
        return False
    return files == files_of(int((name or folder.name).rpartition("-")[2]), life)


def run_kills(folder: Path, kills: int, seed: int) -> tuple[list[str], dict[str, int]]:
    """Run the test. Return the violations, and counts of speculative uploads and deltas."""
    fleet = TalliedFleet(folder, HOSTS, ROUTING)
    with fleet:
        began = time.monotonic()
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        # on a busy machine, pauses shorter than this would kill agents before they do any work
        start_seconds = time.monotonic() - began
        trial = KillRun(fleet, Random(seed), max(1.5, start_seconds))
        try:
            trial.run(kills)
            trial.settle()
        except LocalFleetError as trouble:
            return [str(trouble)], {}
        finally:
            trial.trainer.kill()
        return [*trial.broken(), *left_behind(fleet)], {**trial.counts, **fleet.counts()}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    asked = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="spore-checkpoints-"))
    broken, counts = run_kills(folder, asked.kills, asked.seed)
    for what, count in counts.items():
        print(f"{what:36}{count:>10,}")
    for message in broken:
        print(f"BROKEN: {message}")
    print(
        f"{asked.kills} kills, seed {asked.seed}: {'see ' + str(folder) if broken else 'no checkpoint lost, none half'}"
    )
    if not broken:
        shutil.rmtree(folder)
    return bool(broken)


if __name__ == "__main__":
    sys.exit(main())
