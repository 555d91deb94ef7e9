"""An ephemeral node that left, or that vanished with nothing at risk, does not count as down."""

from dataclasses import replace

import pytest

from protocol.values import Presence
from tests.support.core.cores import Bench, member


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({"ephemeral": True}, False),
        ({"ephemeral": True, "at_risk_count": 1, "presence": Presence.LEFT}, False),
        ({"ephemeral": True, "at_risk_count": 1}, True),
        ({"presence": Presence.LEFT}, True),
    ],
)
def test_an_absent_node_is_expected_unless_it_is_ephemeral_and_lost_nothing(facts: dict, expected: bool) -> None:
    members = Bench().boot().core.members
    before = members.down()
    members.on_member(replace(member("gamma"), **facts))  # as after a restart: only its row is known
    assert (members.is_expected("gamma"), before - members.down()) == (expected, not expected)
