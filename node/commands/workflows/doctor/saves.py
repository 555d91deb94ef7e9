"""Asks the agent whether the saves of the running runs fit the cluster."""

from __future__ import annotations

from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.base.ipc.runs import RUNNING
from protocol.errors import Code

RUNS_MAX = 20  # those with the largest saves


def running_saves(client: Client) -> list[dict[str, Any]]:
    """Return the rows of the running runs that have saved, each with its `fit`. An older agent has none."""
    try:
        rows = [row for row in client.ask("runs") if row["state"] == RUNNING and row.get("save_bytes")]
        rows.sort(key=lambda row: -row["save_bytes"])
        return [{**row, "fit": client.ask("run_fit", run=row["name"])} for row in rows[:RUNS_MAX]]
    except CommandError as error:
        if error.code is not Code.UNSUPPORTED_REQUEST:
            raise
    return []
