"""One of two ranks that save sharded checkpoints through `spore.hooks.Run`, without the cost of importing PyTorch.

Its argument is a JSON object with the fields of `Options`. It prints one JSON object for each save.
"""

from __future__ import annotations

import json
import logging
import os
import pickle
import shutil
import sys
import time
import zipfile
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from spore.hooks import Run

SHARD_BYTES = 70_000  # too large to travel inside a message


@dataclass(frozen=True)
class Options:
    run: str
    rank: int
    link: int  # a socket to the other rank
    node: str  # the data directory of its agent
    out: str
    saves: int
    required: bool
    timeout: float
    shard_bytes: int = SHARD_BYTES


class Distributed:
    """Provides the part of `torch.distributed` that the hooks use."""

    group = SimpleNamespace(WORLD="world")

    def __init__(self, rank: int, link: Connection) -> None:
        self._rank = rank
        self._link = link

    def is_available(self) -> bool:
        return True

    def is_initialized(self) -> bool:
        return True

    def get_world_size(self) -> int:
        return 2

    def get_rank(self) -> int:
        return self._rank

    def new_group(self, **_: Any) -> None:
        return None

    def all_gather_object(self, values: list[Any], value: Any, group: None = None) -> None:
        self._link.send(value)
        values[self._rank] = value
        values[1 - self._rank] = self._link.recv()

    def barrier(self) -> None:
        self.all_gather_object([None, None], None)


class Errors(logging.Handler):
    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.messages: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())


def save(folder: Path, options: Options, ranks: Distributed) -> None:
    """Write this rank's shard under the name that verl uses, and in the ZIP format of `torch.save`.

    Each host's directory is incomplete by that name alone. A `.metadata` would cost the agent a subprocess each time.
    """
    folder.mkdir(parents=True, exist_ok=True)
    ranks.barrier()
    with zipfile.ZipFile(folder / f"model_world_size_2_rank_{options.rank}.pt", "w") as shard:
        shard.writestr("archive/data.pkl", pickle.dumps(None, protocol=2))
        shard.writestr("archive/data/0", os.urandom(options.shard_bytes))


def train(options: Options) -> None:
    ranks = Distributed(options.rank, Connection(options.link))
    sys.modules["torch.distributed"] = ranks
    errors = Errors()
    logging.getLogger("spore").addHandler(errors)
    run = Run(options.run, wait=2, timeout=options.timeout, required=options.required, directory=options.node)
    for step in range(1, options.saves + 1):
        folder = Path(options.out, f"step-{step}")
        save(folder, options, ranks)
        began = time.monotonic()
        run.after_save(folder)
        seconds = time.monotonic() - began
        print(json.dumps({"step": step, "seconds": seconds, "errors": errors.messages}), flush=True)
        errors.messages.clear()
        shutil.rmtree(Path(options.out, f"step-{step - 3}"), ignore_errors=True)


if __name__ == "__main__":
    train(Options(**json.loads(sys.argv[1])))
