"""The rows of the card for watched directories."""

from node.base.ipc.interface import JsonObject

ROWS_MAX = 12  # the card is above the cluster map, and must not push it off the screen
_SHOWN = ("name", "watched", "node", "step", "time", "bytes", "copies", "durable", "why")


def without_runs(watches: list[JsonObject], runs: list[JsonObject]) -> JsonObject:
    """Return the watches that belong to no run: active ones first, then the most recent."""
    names = {run["name"] for run in runs}
    plain = [watch for watch in watches if watch["name"].partition("/")[0] not in names]
    plain.sort(key=lambda watch: (watch["watched"], watch["time"] or 0), reverse=True)
    return {"rows": [{key: watch[key] for key in _SHOWN} for watch in plain[:ROWS_MAX]], "count": len(plain)}
