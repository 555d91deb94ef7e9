"""Tests which nodes get the notice that their role receives nothing."""

import pytest

from node.config import parse_fleet
from protocol.placement.roles import role_notice


@pytest.mark.parametrize(
    ("kinds", "entry", "is_told"),
    [
        ("", "", False),
        ("game: {roles: [training]}", "", False),  # it receives the models
        ("game: {roles: [training]}, model: {strategy: pull}", "", True),
        ("model: {roles: [selfplay]}", "", True),
        ("net: {strategy: broadcast, roles: [selfplay]}", "", True),
        ("model: {roles: [selfplay]}", "role: selfplay", False),
        ("model: {roles: [selfplay]}", "excluded: true", False),
        ("model: {roles: [selfplay]}", "receive: {model: false}", False),
    ],
)
def test_only_a_role_that_the_kinds_leave_out_gets_a_notice(kinds: str, entry: str, is_told: bool) -> None:
    fleet = parse_fleet(f"cluster: c\nkinds: {{{kinds}}}\nhosts: {{a: {{{entry}}}}}")
    assert bool(role_notice(fleet, fleet.host("a"))) == is_told
