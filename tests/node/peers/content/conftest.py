"""Fixtures of the bulk tests."""

import pytest

from node.peers.content.round_trips import RoundTrips
from tests.support.components.bulk_world import a_fixture, b_fixture, world_fixture  # noqa: F401 - fixtures


@pytest.fixture(autouse=True)
def nearby(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, loopback would sometimes be measured as a long link, which gets more connections."""
    monkeypatch.setattr(RoundTrips, "ms_to", lambda self, peer: 0)
