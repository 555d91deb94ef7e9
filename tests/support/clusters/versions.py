"""Checks which release an agent runs."""

import os
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet


def runs(fleet: LocalFleet, node: str) -> Path:
    """Return the directory from which an agent loaded its packages."""
    process = fleet.nodes[node].process
    assert process is not None
    return Path(os.readlink(f"/proc/{process.pid}/cwd"))
