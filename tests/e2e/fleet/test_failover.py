"""Tests transport failover between network namespaces: the agent's port is blocked, then SSH, then both reopen."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, holders, holds, started, written
from tests.support.clusters.netns import Machines, machines, spread
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd, sshd_in

pytestmark = [pytest.mark.processes, pytest.mark.root]
SSH_PORT, PORT = 2222, 7946


@contextmanager
def fleet_on(made: Machines, sshd: Sshd, folder: Path) -> Iterator[LocalFleet]:
    """Yield a cluster in which a and b store replicas, the coordinator c stores none, and a runs an SSH server."""
    command = f"env PYTHONPATH={ROOT} {sys.executable} -m node.cli"
    reach = sshd.section(host=made.address("a"), command=command, dir=str(folder / "fleet" / "a"))
    hosts = {
        "a": {"address": f"{made.address('a')}:{PORT}", "provider": "one", "ssh": reach},
        "b": {"address": f"{made.address('b')}:{PORT}", "provider": "two"},
        "c": {"address": f"{made.address('c')}:{PORT}", "provider": "three", "excluded": True},
    }
    with LocalFleet(folder / "fleet", hosts, {**ROUTING, "min_copies": 1}) as fleet:
        spread(fleet, made)
        started(fleet)
        yield fleet


@pytest.fixture
def world() -> Iterator[tuple[LocalFleet, Machines]]:
    folder = Path(tempfile.mkdtemp(prefix="spore-failover-"))
    try:
        with (
            machines("a", "b", "c") as made,
            sshd_in(folder / "sshd", "0.0.0.0", made.inside("a"), SSH_PORT) as sshd,
            fleet_on(made, sshd, folder) as fleet,
        ):
            yield fleet, made
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def delivered_by(fleet: LocalFleet, name: str) -> str:
    """Return the transport by which b fetched an artifact, or "" if the artifact was pushed to b."""
    facts = fleet.where("b", name)
    assert facts is not None
    return next((t["transport"] for t in facts["transfers"] if t["outcome"] == "arrived"), "")


def write_and_deliver(fleet: LocalFleet, number: int) -> list[str]:
    """Write a large and a small artifact on a, and return the transports that delivered them to b."""
    contents = {f"models/large-{number}.pth": os.urandom(5 << 20), f"models/small-{number}.pth": os.urandom(5_000)}
    for path, content in contents.items():
        written(fleet, "a", path, content)
    for path, content in contents.items():
        holds(fleet, "b", path, content)
    found = [delivered_by(fleet, f"model/{path}") for path in contents]
    fleet.until(
        lambda: not fleet.ask("a", "status")["at_risk"]["artifacts"], "a knows that b has them", GENEROUS_SECONDS
    )
    return found


@pytest.mark.slow
@pytest.mark.parametrize("silently", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["closed", "filtered"])
def test_transfers_fail_over_to_rsync_then_to_a_relay_and_fail_back(
    world: tuple[LocalFleet, Machines], silently: bool
) -> None:
    """A closed port refuses connections at once, whereas a filtered port makes every attempt time out."""
    fleet, made = world
    assert set(write_and_deliver(fleet, 1)) <= {"", "p2p_http"}
    made.block("a", "b", PORT, silently=silently)
    assert write_and_deliver(fleet, 2) == ["rsync", "rsync"]
    made.block("a", "b", SSH_PORT, silently=silently)
    assert write_and_deliver(fleet, 3) == ["relay", "relay"]
    fleet.until(lambda: len(holders(fleet, "c", "model/models/large-3.pth")) > 1, "c hears of both", GENEROUS_SECONDS)
    assert holders(fleet, "c", "model/models/large-3.pth") == {"a", "b"}  # c relayed the file without storing it
    made.unblock("a", "b")
    fleet.until(
        lambda: set(write_and_deliver(fleet, 4)) <= {"", "p2p_http"},
        "the direct transport works again",
        GENEROUS_SECONDS,
    )
