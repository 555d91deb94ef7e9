"""`spore safe --with` gives no yes for an absent member until it is removed."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.agent.safety.group import ask_members
from protocol.swim.reconnection import REAP_MS
from protocol.values import Presence
from tests.support.core.cores import Bench


@pytest.mark.parametrize(
    ("ephemeral", "has_stopped", "at_risk"),
    [(True, False, 0), (False, True, 0), (True, True, 1), (True, True, 0)],
    ids=["cut off", "persistent", "unsent data", "ended"],
)
def test_absent_members_give_a_no(ephemeral: bool, has_stopped: bool, at_risk: int) -> None:
    name = "spot" if ephemeral else "gamma"
    alpha = Bench().boot().connect("beta")
    members = alpha.core.members
    alpha.connect(name, ephemeral=ephemeral, at_risk_count=at_risk).loses(name)
    if has_stopped:
        row = members.row(name)
        alpha.told("beta", replace(row, seq=row.seq + 1, presence=Presence.LEFT))
    else:
        alpha.tick(REAP_MS + 60_000)

    def answers() -> dict[str, bool]:
        asked = ask_members(SimpleNamespace(node="alpha", core=alpha.core), [f"{name[0]}*"], [], 0)
        return {node: verdict.safe for node, verdict in asyncio.run(asked).items()}

    assert answers() == {name: False}
    members.removed[name] = None
    assert answers() == {}


@pytest.mark.parametrize(("name", "ephemeral"), [("spot", True), ("gamma", False)])
def test_only_an_absent_persistent_member_is_offered_for_removal(name: str, ephemeral: bool) -> None:
    alpha = Bench().boot().connect("beta")
    alpha.connect(name, ephemeral=ephemeral).loses(name)
    verdicts = asyncio.run(ask_members(SimpleNamespace(node="alpha", core=alpha.core), [name], [], 0))
    assert "leave it out of --with" in verdicts[name].why
    assert ("spore remove" in verdicts[name].why) != ephemeral
