"""`spore safe --with` gives no yes for a member that it has not asked."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from node.agent.safety.group import ask_members
from protocol.swim.reconnection import REAP_MS
from protocol.values import Presence
from tests.support.core.cores import NAMES, Bench


@pytest.mark.parametrize("has_stopped", [False, True], ids=["cut off", "stopped"])
def test_an_absent_member_gives_a_no_until_it_is_removed(has_stopped: bool) -> None:
    alpha = Bench().boot().connect(*NAMES[1:])
    members = alpha.core.members
    alpha.connect("spot", ephemeral=True).loses("spot")
    if has_stopped:
        row = members.row("spot")
        alpha.told("beta", replace(row, seq=row.seq + 1, presence=Presence.LEFT))
    else:
        alpha.tick(REAP_MS + 60_000)

    def answers() -> dict[str, bool]:
        asked = ask_members(SimpleNamespace(node="alpha", core=alpha.core), ["sp*"], [], 0)
        return {node: verdict.safe for node, verdict in asyncio.run(asked).items()}

    assert answers() == {"spot": False}
    members.removed["spot"] = None
    assert answers() == {}
