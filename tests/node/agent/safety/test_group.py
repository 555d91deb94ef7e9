"""`spore safe --with` gives no yes for an absent member, unless it is ephemeral and has left cleanly."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.agent.safety.group import ask_members
from protocol.swim.reconnection import REAP_MS
from protocol.values import Presence
from tests.support.core.cores import Bench


@pytest.mark.parametrize(
    ("ephemeral", "has_stopped", "at_risk", "is_left_out"),
    [(True, False, 0, False), (False, True, 0, False), (True, True, 1, False), (True, True, 0, True)],
    ids=["cut off", "persistent", "unsent data", "ended"],
)
def test_which_absent_members_give_a_no(ephemeral: bool, has_stopped: bool, at_risk: int, is_left_out: bool) -> None:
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

    assert answers() == ({} if is_left_out else {name: False})
    members.removed[name] = None
    assert answers() == {}
