"""Computes the advice of `spore recommend` from what one node knows.

The work is bounded: it reads the members, the newest version below each prefix and the repair queue, never every
record. It changes nothing, and marks the actions that the nodes take automatically.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from protocol.errors import Code, Reason, code_in
from protocol.placement.explanation import NodeView, Plan
from protocol.placement.prices import cost, money
from protocol.replication.repair import Danger
from protocol.values import Member, NodeId, Record

HOLDERS_MAX = 16  # holders whose prices are compared per transfer; a broadcast has thousands
ROWS_MAX = 200  # a longer list is no longer useful advice
_ACTIONS = {  # by a problem's code and severity
    ("holder_full", "error"): ("free", Code.PEER_NOT_ACCEPTING),
    ("holder_full", "warning"): ("free", Code.DISK_FULL),
    ("drained", "warning"): ("free", Code.PEER_NOT_ACCEPTING),
    ("node_down", "error"): ("start", Code.PEER_UNREACHABLE),
}


@dataclass(frozen=True, slots=True)
class Newest:
    """The newest version below a prefix, with its placement plan."""

    prefix: str
    record: Record
    plan: Plan


@dataclass(frozen=True, slots=True)
class Advice:
    """One recommended action. `by_itself` means that the nodes will do it automatically."""

    action: str  # copy, upload, free, grow, agree, spread, start
    name: str
    source: NodeId
    target: NodeId
    why: Reason
    by_itself: bool = False
    cost: float | None = None  # the egress cost of a transfer; None if no price is known
    cheaper: NodeId = ""  # a holder that would send it for less
    cheaper_cost: float | None = None


def recommend(
    candidates: Sequence[NodeView],
    problems: Iterable[Mapping[str, Any]],
    own_hash: str,
    newest: Iterable[Newest],
    endangered: Sequence[tuple[Danger, Record]],
    price: Callable[[NodeId, NodeId], float | None] = lambda source, target: None,
) -> list[Advice]:
    """Return advice, the most urgent first.

    `problems` are the rows of the cluster's list, and `price` returns the price per gigabyte.
    """
    found = [
        *_hosts_files(candidates, own_hash),
        *_repairs(endangered),
        *(advice for each in newest for advice in _newest(each, price)),
        *_domains(candidates),
        *_from_problems(problems),
    ]
    return found[:ROWS_MAX]


def _hosts_files(candidates: Iterable[NodeView], own_hash: str) -> list[Advice]:
    differing = [c.member.node for c in candidates if c.alive and c.member.policy_hash not in ("", own_hash)]
    why = Reason(Code.CONFLICT, "it has a different hosts file; no replica or old version is deleted until they match")
    return [Advice("agree", "", "", node, why) for node in differing]


def _repairs(endangered: Iterable[tuple[Danger, Record]]) -> list[Advice]:
    found = []
    for danger, record in endangered:
        left = "one copy is left" if danger.copies == 1 else f"{danger.copies} copies are left"
        lasting = "" if danger.lasting else ", none on a persistent node"
        why = Reason(Code.UNDER_REPLICATED, f"{left}{lasting}; it is queued for repair")
        found.append(Advice("copy", record.name, "", "", why, by_itself=True))
    return found


def _newest(each: Newest, price: Callable[[NodeId, NodeId], float | None]) -> list[Advice]:
    """Report a newest version that cannot become durable, and the nodes that should hold it but do not."""
    found = []
    if not each.plan.enough:
        able = sum(holder.counts for holder in each.plan.holders)
        why = f"it needs {each.plan.copies} stores, but only {able} can hold it: add a host or free disk space"
        found.append(Advice("grow", each.record.name, "", "", Reason(Code.NOT_ENOUGH_NODES, why)))
    holding = [holder.node for holder in each.plan.holders if holder.holds]
    source = holding[0] if holding else each.record.origin
    for holder in each.plan.holders:
        if not holder.holds and holder.node != each.record.origin:
            move = Advice("copy", each.record.name, source, holder.node, holder.why, by_itself=True)
            prices = {node: price(node, holder.node) for node in (source, *holding[:HOLDERS_MAX])}
            found.append(priced(move, each.record.size, prices))
    return found


def priced(move: Advice, size_bytes: int, prices: Mapping[NodeId, float | None]) -> Advice:
    """Add the cost to a transfer. `prices` has the price per gigabyte from each possible source."""
    amount = cost(size_bytes, prices.get(move.source))
    if amount is None:
        return move
    least, node = min((cost(size_bytes, price) or 0.0, node) for node, price in prices.items() if price is not None)
    why = f"{move.why}; it costs {money(amount)}"
    if least < amount:
        move, why = replace(move, cheaper=node, cheaper_cost=least), f"{why}, from {node} {money(least)}"
    return replace(move, why=Reason(code_in(move.why), why), cost=amount)


def upload(
    record: Record, url: str, uploader: NodeId, prices: Mapping[NodeId, float | None], due: bool
) -> list[Advice]:
    """Recommend an upload to a bucket if one is due, or bucket access for a holder whose egress is cheaper."""
    why = Reason(Code.BACKUP_PENDING, "the bucket does not have this version yet")
    move = priced(Advice("upload", record.name, uploader, url, why, True), record.size, prices)
    if not move.cheaper:
        return [move] * due
    why = Reason(Code.NOT_SELECTED, f"let {move.cheaper} reach this bucket: it also holds these versions")
    return [priced(replace(move, why=why, by_itself=False), record.size, prices)]


def _domains(candidates: Iterable[NodeView]) -> list[Advice]:
    lasting = [each.member for each in candidates if each.eligible and not each.member.ephemeral]
    if len({member.store for member in lasting}) < 2 or len({member.domain for member in lasting}) != 1:
        return []
    domain = lasting[0].domain or "without name"
    why = f"all persistent stores are in the domain {domain}: one failure can destroy every copy; add a host elsewhere"
    return [Advice("spread", "", "", "", Reason(Code.NOT_ENOUGH_DOMAINS, why))]


def _from_problems(problems: Iterable[Mapping[str, Any]]) -> list[Advice]:
    found = []
    for problem in problems:
        if known := _ACTIONS.get((problem["code"], problem["severity"])):
            action, code = known
            found.append(Advice(action, "", "", problem["node"], Reason(code, problem["message"])))
    return found


def members_summary(candidates: Sequence[NodeView]) -> dict[str, int]:
    """Return the cluster totals that `status --cluster` shows."""
    alive = [each.member for each in candidates if each.alive]
    disks: dict[bytes, Member] = {member.store: member for member in alive}
    return {
        "alive": len(alive),
        "known": len(candidates),
        "stores": len(disks),
        "domains": len({member.domain for member in alive}),
        "ephemeral": sum(member.ephemeral for member in alive),
        "excluded": sum(member.excluded for member in alive),
        "accepting": sum(member.accepting for member in alive),
        "capacity_bytes": sum(member.capacity_bytes for member in disks.values()),
        "used_bytes": sum(member.used_bytes for member in disks.values()),
        "at_risk_artifacts": sum(member.at_risk_count for member in alive),
        "at_risk_bytes": sum(member.at_risk_bytes for member in alive),
        "hosts_files": len({member.policy_hash for member in alive if member.policy_hash}),
    }
