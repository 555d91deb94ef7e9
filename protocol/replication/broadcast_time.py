"""How fast an artifact can get from one node to many, whoever helps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from protocol.errors import NO_REASON, Code, Reason
from protocol.values import NodeId


@dataclass(frozen=True, slots=True)
class Bound:
    """The least time that one to many can take, and what makes it so, in words."""

    seconds: float
    why: Reason


def bound(
    size: int,
    uplinks: Mapping[NodeId, int | None],
    source: NodeId,
    receivers: int,
    downlinks: Mapping[NodeId, int] | None = None,
) -> Bound:
    """max{F/u of the source, F/d of the slowest downlink, N·F/Σu}, in bytes per second.

    `uplinks` of the source and of the receivers that can be dialled, None for no limit; `downlinks` as far as stated.
    """
    alone = Bound(0.0, NO_REASON)
    if stated := uplinks.get(source):
        alone = _limited(size / stated, f"the uplink of {source}, {stated / 1e6:g} MB/s")
    for node, rate in sorted((downlinks or {}).items()):
        downlink = _limited(size / rate, f"the downlink of {node}, {rate / 1e6:g} MB/s")
        alone = max(alone, downlink, key=lambda known: known.seconds)
    rates = list(uplinks.values())
    if None in rates or not receivers:
        return alone
    total = sum(rate for rate in rates if rate)
    slowest = min(uplinks, key=lambda node: (uplinks[node] or 0, node))
    why = f"all uplinks together, {total / 1e6:g} MB/s, of which {slowest} has the least"
    return max(alone, _limited(receivers * size / total, why), key=lambda known: known.seconds)


def _limited(seconds: float, why: str) -> Bound:
    return Bound(seconds, Reason(Code.RATE_LIMITED, why))
