"""The lower bound on the time to broadcast an artifact."""

from collections.abc import Mapping
from dataclasses import dataclass

from protocol.errors import NO_REASON, Code, Reason
from protocol.values import NodeId


@dataclass(frozen=True, slots=True)
class Bound:
    """The minimum duration of a broadcast, and the link that limits it."""

    seconds: float
    why: Reason


def bound(
    size: int,
    uplinks: Mapping[NodeId, int | None],
    source: NodeId,
    receivers: int,
    downlinks: Mapping[NodeId, int] | None = None,
) -> Bound:
    """Return the minimum time to send F bytes to N receivers: max(F/source uplink, F/slowest downlink, N·F/Σuplinks).

    `uplinks` has the bytes per second of the source and of each dialable receiver, or None for no limit. `downlinks`
    has those that are configured.
    """
    bounds = [Bound(0.0, NO_REASON)]
    if stated := uplinks.get(source):
        bounds = [_limited(size / stated, f"the uplink of {source}, {stated / 1e6:g} MB/s")]
    for node, rate in sorted((downlinks or {}).items()):
        bounds.append(_limited(size / rate, f"the downlink of {node}, {rate / 1e6:g} MB/s"))
    limits = {node: rate for node, rate in uplinks.items() if rate is not None}
    if receivers and limits == uplinks:
        total = sum(limits.values())
        slowest = min(limits, key=lambda node: (limits[node], node))
        why = f"all uplinks together, {total / 1e6:g} MB/s, of which {slowest} has the least"
        bounds.append(_limited(receivers * size / total, why))
    return max(bounds, key=lambda known: known.seconds)


def _limited(seconds: float, why: str) -> Bound:
    return Bound(seconds, Reason(Code.RATE_LIMITED, why))
