"""Estimates the duration and cost of a dry run's transfer, and finds a node that would be cheaper."""

from collections.abc import Mapping
from typing import Any

from node.copying.bucket_jobs.jobs import State, TransferJob
from node.copying.bucket_jobs.runner import files_at_once
from node.copying.mirror.endpoint.access import is_within
from node.copying.mirror.endpoint.channel import Head
from protocol.placement.prices import cost

ASSUMED_RATE = 125_000_000  # 1 Gbit/s, for a node without a rate limit
REQUEST_SECONDS = 0.05  # assumed latency per small object


def estimate(order: TransferJob, states: Mapping[str, State], facts: Head) -> dict[str, Any]:
    """Estimate a dry run's time and cost per node. `facts` has the agent's rates and prices, if it is running."""
    rows: list[dict[str, Any]] = []
    for node, state in sorted(states.items()):
        known = facts.get("nodes", {}).get(node, {})
        size_bytes = state.copied_bytes
        files = sum(each.files for each in state.chunks)
        limit = min(filter(None, (known.get("rate"), order.limit)), default=None)
        latency_seconds = files * REQUEST_SECONDS / files_at_once(order)
        seconds = max(size_bytes / (limit or ASSUMED_RATE), latency_seconds)
        row = {"node": node, "files": files, "bytes": size_bytes, "limit": limit, "seconds": round(seconds, 1)}
        rows.append({**row, "cost": cost(size_bytes, known.get("price"))})
    size_bytes, costs = sum(row["bytes"] for row in rows), [row["cost"] for row in rows if row["bytes"]]
    total = None if None in costs else sum(costs)
    return {
        "files": sum(row["files"] for row in rows),
        "bytes": size_bytes,
        "seconds": max((row["seconds"] for row in rows), default=0.0),
        "cost": total,
        "nodes": rows,
        "cheaper": _cheaper(order, states, facts, size_bytes, total) if total else None,
    }


def _cheaper(
    order: TransferJob, states: Mapping[str, State], facts: Head, size_bytes: int, total: float
) -> Head | None:
    """Return the cheapest node that could do the whole transfer from its own data, if it saves money."""
    nodes, able = facts["nodes"], set(states)
    if len({state.view for state in states.values() if state.view}) > 1:
        return None
    if order.artifacts:
        able = {node for state in states.values() for node in state.holders or ()}
    elif is_within(order.path, facts["root"]) and not order.down:
        able |= set(facts["mates"])
    elif order.down and not order.nodes:
        able = set(nodes)
    priced = [(nodes[node]["price"], node) for node in able & nodes.keys() if nodes[node]["alive"]]
    price, node = min((each for each in priced if each[0] is not None), default=(None, ""))
    amount = cost(size_bytes, price)
    return {"node": node, "cost": amount} if amount is not None and amount < total * 0.99 else None
