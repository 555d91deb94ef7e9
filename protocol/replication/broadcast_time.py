"""How fast an artifact can get from one node to many, whoever helps."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from protocol.values import NodeId


@dataclass(frozen=True, slots=True)
class Bound:
    """The least time that one to many can take, and what makes it so, in words."""

    seconds: float
    why: str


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
    stated = uplinks.get(source)
    alone = Bound(size / stated, f"the uplink of {source}, {stated / 1e6:g} MB/s") if stated else Bound(0.0, "")
    for node, rate in sorted((downlinks or {}).items()):
        alone = max(alone, Bound(size / rate, f"the downlink of {node}, {rate / 1e6:g} MB/s"), key=lambda b: b.seconds)
    rates = list(uplinks.values())
    if None in rates or not receivers:
        return alone
    total = sum(rate for rate in rates if rate)
    slowest = min(uplinks, key=lambda node: (uplinks[node] or 0, node))
    why = f"all uplinks together, {total / 1e6:g} MB/s, of which {slowest} has the least"
    return max(alone, Bound(receivers * size / total, why), key=lambda known: known.seconds)
