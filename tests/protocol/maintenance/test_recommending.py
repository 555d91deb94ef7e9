"""Each recommendation has an action, a target and a reason. A healthy fleet gets none."""

from dataclasses import replace
from typing import Any

from protocol.fleet import Kind
from protocol.maintenance.recommendations import Advice, Newest, members_summary, recommend
from protocol.placement.explanation import NodeView, plan
from protocol.replication.repair import Danger
from protocol.values import Member
from tests.support.core.cores import digest, record, store_of

KIND = Kind("npz")
MADE = record("npz/training/a", 5, "alpha")
HASH = "the-file"


def candidate(node: str, domain: str = "x", **facts: Any) -> NodeView:
    about = {key: facts.pop(key) for key in list(facts) if key not in ("alive", "left", "receives", "holds")}
    row = {"capacity_bytes": 100, "used_bytes": 20, "accepting": True, "policy_hash": HASH, **about}
    return NodeView(Member(node, 1, domain=domain, store=store_of(node), **row), **facts)


def fleet(*more: NodeView, holds: bool = True) -> list[NodeView]:
    usual = [candidate("alpha", holds=holds), candidate("beta", "y", holds=holds), candidate("gamma", holds=holds)]
    return [*usual, *more]


def newest(group: list[NodeView]) -> Newest:
    return Newest("npz/training", MADE, plan(digest(5), KIND, 2, group, "alpha", store_of("alpha")))


def advised(group: list[NodeView], **endangered: Any) -> list[Advice]:
    return recommend(group, (), HASH, [newest(group)], endangered.get("endangered", ()))


def test_nothing_is_recommended_where_all_is_well() -> None:
    assert advised(fleet()) == []


def test_the_nodes_that_need_attention_are_named() -> None:
    group = fleet(candidate("delta", holds=True, policy_hash="another"))
    codes = {"beta": "holder_full", "gamma": "node_down", "alpha": "wal_full"}
    problems = [{"code": code, "severity": "error", "node": node, "message": code} for node, code in codes.items()]
    found = [(advice.action, advice.target) for advice in recommend(group, problems, HASH, [], ())]
    assert found == [("agree", "delta"), ("free", "beta"), ("start", "gamma")]


def test_a_missing_copy_of_the_newest_version_comes_from_a_holder() -> None:
    group = [candidate("alpha", holds=True), candidate("beta", "y"), candidate("gamma")]
    found = [(advice.action, advice.source, advice.target, advice.by_itself) for advice in advised(group)]
    assert sorted(found) == [("copy", "alpha", "beta", True), ("copy", "alpha", "gamma", True)]


def test_too_few_stores_are_reported() -> None:
    found = advised([candidate("alpha", holds=True), candidate("beta", "y", holds=True)])
    assert [advice.action for advice in found] == ["grow"]
    assert "needs 2 stores, but only 1" in found[0].why


def test_a_fleet_in_a_single_failure_domain_is_reported() -> None:
    group = [replace(each, member=replace(each.member, domain="x")) for each in fleet()]
    assert [advice.action for advice in advised(group)] == ["spread"]


def test_queued_repairs_come_first_most_endangered_first() -> None:
    found = advised(fleet(), endangered=[(Danger(1, 0, 5, MADE.key), MADE)])
    assert [(advice.action, advice.name) for advice in found] == [("copy", MADE.name)]
    assert "one copy is left, none on a persistent node" in found[0].why


def test_the_sums_count_a_shared_disk_once() -> None:
    root_peer = NodeView(Member("mate", 1, store=store_of("beta"), capacity_bytes=100, used_bytes=20, accepting=True))
    totals = members_summary(fleet(root_peer, candidate("away", alive=False)))
    assert (totals["alive"], totals["known"], totals["stores"]) == (4, 5, 3)
    assert (totals["capacity_bytes"], totals["used_bytes"]) == (300, 60)
