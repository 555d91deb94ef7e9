"""Joins the runs and the watched directories of the cluster into the rows of one card."""

from __future__ import annotations

from node.ipc.interface import JsonObject
from protocol.fleet import WATCH_KIND

ROWS_MAX = 12  # the card is above the cluster map, and must not push it off the screen
DEFAULTS: JsonObject = {
    "state": "", "watched": False, "node": "", "step": None, "time": None, "bytes": 0, "copies": 0, "durable": False,
    "why": "",
}  # fmt: skip


def joined(watches: list[JsonObject], runs: list[JsonObject]) -> JsonObject:
    """Return one row for each name: active ones first, then the most recent. A run's directory is also a watch."""
    rows: dict[str, JsonObject] = {}
    for each in (*watches, *runs):
        name = each["name"].removeprefix(f"{WATCH_KIND}/")
        rows.setdefault(name, {"name": name, **DEFAULTS}).update({key: each[key] for key in DEFAULTS if key in each})
    ranked = sorted(rows.values(), key=lambda row: (row["watched"] or row["state"] == "running", row["time"] or 0))
    return {"rows": ranked[::-1][:ROWS_MAX], "count": len(rows)}
