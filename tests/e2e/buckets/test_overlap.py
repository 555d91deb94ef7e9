"""The order in which the files of a run's saves reach its bucket."""

import re
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.clusters.bucket_runs import Run
from tests.support.clusters.rented import SECONDS_MAX, Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Asked, Reply

pytestmark = pytest.mark.system

SHARD_BYTES = 5 << 20
# Runs each line of the file `orders` as it appears.
TRAINER = """
import os, pathlib, shutil, sys, time
os.chdir(sys.argv[1])
def shard(path, size):
    pathlib.Path(path).parent.mkdir(exist_ok=True)
    file = open(path, "wb", buffering=0)
    file.write(os.urandom(size))
    return file
orders = open("../orders")
while True:
    if line := orders.readline():
        exec(line)
        print("did", line, end="", flush=True)
    time.sleep(0.01)
"""


class Trainer:
    def __init__(self, machine: Machine, store: Store) -> None:
        self.machine, self.gate, self.url = machine, store.gate, store.new_bucket()
        self.orders = machine.outputs.parent / "orders"
        self.orders.touch()
        machine.start("solo", [sys.executable, "-c", TRAINER, machine.outputs], "--to", self.url)
        self.log("started")

    def do(self, line: str) -> None:
        with self.orders.open("a") as file:
            file.write(f"{line}\n")
        self.machine.heard(re.escape(f"did {line}"))

    def log(self, text: str) -> None:
        """Write a small file, and wait until the bucket has a snapshot with it."""
        self.do(f"pathlib.Path('{text}.json').write_text('[]')")
        self.machine.until(lambda: f"{text}.json" in self.restored(), "a snapshot is stored")

    def restored(self) -> dict[str, bytes]:
        target = self.machine.disk / f"restored-{time.monotonic_ns()}"
        self.machine.spore("restore", "solo", target, "--to", self.url)
        return files_in(target)

    def shards(self, method: str = "PUT") -> list[str]:
        """Return the keys of the requests for whole shards, or of their deletions."""
        seen = [asked for asked in [*self.gate.seen] if self.url.removeprefix("s3://") in asked.key]
        keys = [asked.key for asked in seen if is_shard(asked)]
        return keys if method == "PUT" else [each.key for each in seen if each.method == method and each.key in keys]


def is_shard(asked: Asked) -> bool:
    return asked.method == "PUT" and asked.size >= SHARD_BYTES


def files_in(top: Path) -> dict[str, bytes]:
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def test_each_shard_leaves_when_it_is_closed_and_the_save_counts_when_it_is_whole(store: Store, tmp_path: Path) -> None:
    may_answer = threading.Event()

    def held(asked: Asked, forward: Callable[[], Reply]) -> Reply:
        may_answer.wait(SECONDS_MAX)
        return forward()

    with Machine(tmp_path, store.env) as machine:
        trainer = Trainer(machine, store)
        store.gate.fail(1, held, is_shard)
        trainer.do(f"ranks = [shard(f'tmp-checkpoint-1/rank-{{rank}}.pt', {SHARD_BYTES}) for rank in range(4)]")
        for rank in range(3):  # the first upload has not ended when the others begin
            trainer.do(f"ranks[{rank}].close()")
            machine.until(lambda rank=rank: len(set(trainer.shards())) > rank, "the shard is uploaded")
        may_answer.set()
        trainer.log("between")
        assert not any(path.startswith(("checkpoint-1/", "tmp-checkpoint-1/")) for path in trainer.restored())
        sent = trainer.shards()
        trainer.do("ranks[3].close(); os.rename('tmp-checkpoint-1', 'checkpoint-1')")
        trainer.orders.write_text(trainer.orders.read_text() + "sys.exit()\n")
        assert machine.wait() == 0, machine.said()
        assert len(trainer.shards()) == len(sent) + 1
        assert trainer.restored() == files_in(machine.outputs)
        assert "warning" not in machine.said()


def test_the_shards_of_a_save_that_is_given_up_are_deleted(store: Store, tmp_path: Path) -> None:
    with Machine(tmp_path, store.env) as machine:
        trainer = Trainer(machine, store)
        trainer.do(f"ranks = [shard(f'checkpoint-1/rank-{{rank}}.pt', {SHARD_BYTES}) for rank in range(2)]")
        trainer.do("ranks[0].close()")
        machine.until(trainer.shards, "the shard is uploaded")
        trainer.do("shutil.rmtree('checkpoint-1')")
        trainer.log("later")
        with trainer.orders.open("a") as file:
            file.write("sys.exit()\n")
        assert machine.wait() == 0, machine.said()
        assert trainer.shards("DELETE") == trainer.shards()
        assert not any(row["checkpoint"] for row in Run(machine, trainer.url).listed())
