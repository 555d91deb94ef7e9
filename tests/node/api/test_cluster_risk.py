"""`spore risk --cluster`: what nobody has comes before all that lacks copies, and what lies here is not called lost."""

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import node.api.handlers.risk as answers
import storage.manifest.queries
from node.api.handlers.risk import RiskHandler
from protocol.clock import COUNTER_BITS
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.values import COPIES_ASKED, Batch, Digest, Holding, Member, Record
from storage.manifest.manifest import Manifest
from tests.support.cores import Bench, digest, holding, member, record, rows_of


def risks(folder: Path, alpha: Bench, *rows: Record | Holding | Member, logged: tuple[Digest, ...] = ()) -> list[Any]:
    """What alpha answers when these rows are all that there is; `logged`: bytes for which its log answers."""
    alpha.has(*rows)

    async def ask() -> list[Any]:
        manifest = await Manifest.open(folder / "manifest.db", cluster="test", node="alpha")
        try:
            await manifest.apply([Batch(rows_of(*rows))])
            agent: Any = SimpleNamespace(
                node="alpha",
                fleet=alpha.fleet,
                core=alpha.core,
                manifest=manifest,
                pending=SimpleNamespace(protects=lambda held: held in logged),
                now_ms=lambda: alpha.now_ms,
            )
            return await RiskHandler(agent).cluster_risk()
        finally:
            await manifest.close()

    return asyncio.run(ask())


def test_what_nobody_holds_is_found_behind_all_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(answers, "CLUSTER_RISKS_MAX", 5)
    monkeypatch.setattr(answers, "ROWS_SPARE", 2)
    monkeypatch.setattr(storage.manifest.queries, "SLICE_ROWS", 4)
    alpha = Bench().boot().connect("beta", "gamma")
    few = [row for number in range(1, 41) for row in (record(f"npz/{number:02}", number), holding("beta", number))]
    found = risks(tmp_path, alpha, *few, record("npz/last", 99, origin="delta"), holding("delta", 99))
    assert [(row["name"], row["lost"]) for row in found][:2] == [("npz/last", True), ("npz/01", False)]
    assert len(found) == 5
    assert found[0]["why"] == "lost unless delta returns, or its disk does (`spore adopt`)"


def test_what_stands_in_the_log_of_the_node_that_is_asked_is_not_lost(tmp_path: Path) -> None:
    alpha = Bench().boot().connect("beta")
    (row,) = risks(tmp_path, alpha, record("npz/x", 1, origin="alpha"), logged=(digest(1),))
    assert (row["copies"], row["lost"]) == (1, False)


def test_what_its_origin_has_just_accepted_is_on_its_way_and_later_lost(tmp_path: Path) -> None:
    """Unless that node says that it still owes something."""
    alpha = Bench().boot().connect("beta", "gamma")
    made = record("npz/x", 1, origin="beta")
    (row,) = risks(tmp_path, alpha, made)
    assert (row["copies"], row["lost"], row["why"][:22]) == (0, False, "only beta can have it:")
    alpha.now_ms += REPAIR_GRACE_MS
    (row,) = risks(tmp_path, alpha, made)
    assert (row["lost"], row["why"]) == (True, "lost: beta is alive but no longer has it")
    alpha.told("beta", replace(member("beta", at_risk_count=1), seq=alpha.now_ms << COUNTER_BITS))
    assert not risks(tmp_path, alpha, made)[0]["lost"]


def test_more_copies_than_policy_asks_for_are_missed_as_well(tmp_path: Path) -> None:
    alpha = Bench().boot().connect("beta", "gamma", "delta")
    held = [holding(node, number) for node in ("alpha", "beta", "gamma") for number in (1, 2)]
    asked = record("npz/asked", 1, meta=((COPIES_ASKED, 3),))
    assert [row["name"] for row in risks(tmp_path, alpha, asked, record("npz/plain", 2), *held)] == ["npz/asked"]


def test_what_newer_checkpoints_have_taken_the_place_of_needs_one_copy(tmp_path: Path) -> None:
    alpha = Bench().boot().connect("beta", "gamma", "delta")
    steps = [record(f"checkpoint/a/step-{number}", number, at_ms=alpha.now_ms + number) for number in (1, 2, 3, 4)]
    held = {made: [holding(node, made.size - 1_000) for node in ("alpha", "gamma")] for made in steps}
    held[steps[0]].pop()
    held[steps[1]].pop()
    series = alpha.core.policy.series
    for made in steps:
        series.read(made, held[made])
    series.end()
    rows = [row for made in steps for row in held[made]]
    assert [row["name"] for row in risks(tmp_path, alpha, *steps, *rows)] == [steps[1].name]
