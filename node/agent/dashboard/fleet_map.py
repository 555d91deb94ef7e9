"""Summarizes a cluster of any size for one screen: nodes by provider and failure domain, unhealthy ones first."""

from collections import Counter
from collections.abc import Mapping

from node.agent.dashboard.paging import page_of
from node.base.ipc.interface import JsonObject
from protocol.multimap import grouped
from protocol.scope import GUEST_ROLE

NAMED_MAX = 48  # in a larger cluster, a domain shows totals and names only its unreachable nodes
TROUBLED_MAX = 3  # unreachable nodes named per domain in that case
DOMAINS_MAX = 24  # the other domains are in the node list
ALARMS_MAX = 5
UNREACHABLE = ("silent", "suspect", "down")  # most recent first: a lost machine stays down until it is removed
STATES = (*UNREACHABLE, "alive", "gone", "left", "removed")  # worst first
WORDS = {"alive": "up", "silent": "no answer", "suspect": "suspected"}  # as fleet.js shows them, for the search
SHOWN = (
    "node",
    "state",
    "role",
    "ephemeral",
    "accepting",
    "used_percent",
    "at_risk_bytes",
)  # any change resends the map


def nodes(status: JsonObject, peers: list[JsonObject]) -> list[JsonObject]:
    """Return the rows of `AgentApi.peers` plus one for this node, each with the state to display."""
    disk = status["disk"]
    own = {
        **{key: status[key] for key in ("node", "role", "provider", "domain", "ephemeral")},
        "state": "alive",
        "unreachable": "",
        "accepting": disk["accepting"],
        "capacity_bytes": disk["capacity_bytes"],
        "used_bytes": round(disk["capacity_bytes"] * disk["used_percent"] / 100),
        "at_risk_bytes": 0 if status["only_copy"] else status["at_risk"]["bytes"],
    }
    rows = [own, *peers]
    for row in rows:
        if row["role"].startswith(GUEST_ROLE):  # the rest is its token's id
            row["role"] = "guest"
        row["state"] = _state(row)
        row["used_percent"] = _percent(row["used_bytes"], row["capacity_bytes"])
        row["word"] = WORDS.get(row["state"], "")
    return rows


def _state(row: JsonObject) -> str:
    """Return the state to display. An absent node is down exactly if the list of problems misses it."""
    state: str = row["state"]
    # A failed dial without a session shows up seconds before the cluster declares the node down. Nobody dials a guest.
    if state == "alive" and row["role"] != "guest" and row["unreachable"] and row["rtt_ms"] is None:
        return "silent"
    if state == "left" and row["expected"]:
        return "down"
    if state == "down" and not row["expected"]:  # a spot node, with nothing at risk
        return "gone"
    return state


def drawn(rows: list[JsonObject]) -> JsonObject:
    """Return the cluster map. Its size is bounded, whatever the number of nodes."""
    rows = sorted((row for row in rows if row["state"] != "removed"), key=_worst_first)
    places = grouped(rows, lambda row: (row["provider"], row["domain"]))
    shown = sorted(list(places)[:DOMAINS_MAX])
    away = [row for row in rows if row["state"] in UNREACHABLE]
    return {
        "count": len(rows),
        "states": Counter(row["state"] for row in rows),
        "domains": [_domain(*place, places[place], named=len(rows) <= NAMED_MAX) for place in shown],
        "domains_count": len(places),
        "away": [{"node": row["node"], "state": row["state"]} for row in away[:ALARMS_MAX]],
    }


def _domain(provider: str, domain: str, rows: list[JsonObject], named: bool) -> JsonObject:
    troubled = [row for row in rows if row["state"] in UNREACHABLE][:TROUBLED_MAX]
    tiles = sorted(rows, key=lambda row: row["node"]) if named else troubled
    there = [row for row in rows if row["state"] == "alive"]
    return {
        "provider": provider,
        "domain": domain,
        "count": len(rows),
        "states": Counter(row["state"] for row in rows),
        "used_percent": _percent(sum(row["used_bytes"] for row in there), sum(row["capacity_bytes"] for row in there)),
        "nodes": [{key: row[key] for key in SHOWN} for row in tiles],
    }


def listed(rows: list[JsonObject], query: Mapping[str, str]) -> JsonObject:
    """Return one page of the nodes that match the query's filters, from offset `first`. Raises ApiError."""
    exact = {key: query[key] for key in ("node", "provider", "domain") if key in query}
    found = [row for row in rows if exact.items() <= row.items()]
    return page_of(sorted(found, key=_worst_first), query, ("node", "provider", "domain", "role", "state", "word"))


def _worst_first(row: JsonObject) -> tuple[int, bool, str]:
    return STATES.index(row["state"]), not row["at_risk_bytes"], row["node"]


def _percent(used: int, capacity: int) -> int | None:
    return round(100 * used / capacity) if capacity else None
