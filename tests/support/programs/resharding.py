"""Drives `tests/trainers/resharded.py`, which saves and loads a torch.distributed.checkpoint with real ranks."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

Ranks = Callable[..., list[dict[str, Any]]]


@contextmanager
def ranks_of(layers: int, rows: int) -> Iterator[Ranks]:
    """Yield a function that runs a command on `world` ranks. The model has 12,000 bytes per layer and row."""
    env = {"PYTHONPATH": str(ROOT / "client"), "PATH": os.environ["PATH"]}
    env |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    command = [Path(sys.prefix, "trainers/bin/python"), ROOT / "tests/trainers/resharded.py"]
    with subprocess.Popen(command, env=env, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as program:

        def run(do: str, world: int, **arguments: Any) -> list[dict[str, Any]]:
            line = json.dumps({"do": do, "world": world, "layers": layers, "rows": rows, **arguments}, default=str)
            print(line, file=program.stdin, flush=True)
            results: list[dict[str, Any]] = json.loads(program.stdout.readline())
            return results

        yield run
