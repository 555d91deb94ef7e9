"""Runs jobs whose two ranks save on the nodes a and b, and wait for two copies of each save."""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.paths import ROOT

RANK = ROOT / "tests/support/programs/saving_rank.py"


def train(
    fleet: LocalFleet, run: str, saves: int, required: bool, in_root: bool = True, **more: Any
) -> list[dict[str, Any]]:
    """Run a job to its end, and return rank 0's report of each save."""
    env = {**os.environ, "PYTHONPATH": str(ROOT / "client")}
    with ExitStack() as stack:
        ranks = []
        for rank, link in enumerate(socket.socketpair()):
            node = fleet.nodes["ab"[rank]]
            disk = node.root if in_root else Path(f"{node.folder}-disk")
            options = {"run": run, "rank": rank, "link": link.fileno(), "node": str(node.folder), "saves": saves}
            options |= {"out": f"{disk}/checkpoints/{run}", "required": required, "timeout": GENEROUS_SECONDS, **more}
            command = [sys.executable, "-P", RANK, json.dumps(options)]
            output = subprocess.DEVNULL if rank else subprocess.PIPE
            with link:
                process = subprocess.Popen(
                    command, env=env, pass_fds=[link.fileno()], stdout=output, stderr=subprocess.STDOUT
                )
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        printed = ranks[0].communicate()[0].decode()
        assert ranks[0].returncode == 0, f"{run}: {printed[-3000:]}"
    return [json.loads(line) for line in printed.splitlines()]
