"""Tests draining, removing and readmitting real agents, and rotating the cluster's certificate authority."""

import json
import shutil
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.peers.pki.identity import Identity
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    logged,
    running,
    spore,
    started,
    written,
)
from tests.support.error_codes import printed_code

pytestmark = pytest.mark.processes
FOUR = {**HOSTS, "d": {"provider": "four"}}


def state_of(fleet: LocalFleet, asked: str, node: str) -> str:
    return next(str(row["state"]) for row in fleet.ask(asked, "peers") if row["node"] == node)


def test_a_drained_node_has_no_needed_copies_and_can_be_removed_permanently() -> None:
    """The node's replicas are moved to other nodes before it is removed. Rejoining makes it a member again."""
    with running(FOUR) as fleet:
        written(fleet, "a", "checkpoints/step-1", b"weights" * 50_000)
        durable(fleet, "a", "checkpoint/checkpoints/step-1")
        drained = fleet.spore("c", "drain", "--deadline", "90", "--json")
        assert json.loads(drained.stdout)["safe"] is True
        fleet.until(
            lambda: len(holders(fleet, "b", "checkpoint/checkpoints/step-1") - {"a", "c"}) >= 2,
            "two others hold it, says b",
            GENEROUS_SECONDS,
        )
        written(fleet, "c", "checkpoints/step-2", b"later weights" * 50_000)
        durable(fleet, "c", "checkpoint/checkpoints/step-2")
        assert "drained  this node accepts no replicas" in fleet.spore("c", "status").stdout
        alive = spore("remove", "c", "--dir", fleet.nodes["a"].folder)
        assert printed_code(alive.stderr) == "conflict"
        assert "c is alive" in alive.stderr

        fleet.terminate("c")
        fleet.until(lambda: state_of(fleet, "a", "c") in ("left", "down"), "a sees that c left", GENEROUS_SECONDS)
        assert json.loads(fleet.spore("a", "remove", "c", "--json").stdout)["removed"] is True
        fleet.until(lambda: state_of(fleet, "b", "c") == "removed", "b hears of it", GENEROUS_SECONDS)
        assert fleet.ask("b", "status")["members"]["down"] == 0
        fleet.start("c")
        logged(fleet, "a", "refused", "c", "revoked")
        assert state_of(fleet, "a", "c") == "removed"

        fleet.terminate("c")
        token = fleet.spore("a", "token").stdout.strip()
        back = spore("join", token, fleet.nodes["c"].folder, "--node", "c", "--anew")
        assert back.returncode == 0, back.stderr
        started(fleet, "c")
        fleet.until(lambda: state_of(fleet, "b", "c") == "alive", "c is a member again", GENEROUS_SECONDS)


def test_rotate_lists_the_nodes_that_missed_a_step() -> None:
    with running() as fleet:
        folder = fleet.nodes["a"].folder
        assert spore("rotate", "--dir", folder).stderr == ""
        assert spore("rotate", "begin", "--dir", folder).stderr == ""
        for node in ("a", "b"):
            fleet.spore(node, "renew")
        missed = "c did not run `spore renew` after the last step"
        fleet.until(lambda: spore("rotate", "--dir", folder).stderr.startswith(missed), "only c", GENEROUS_SECONDS)
        fleet.spore("c", "renew")
        fleet.until(lambda: spore("rotate", "--dir", folder).stderr == "", "nobody", GENEROUS_SECONDS)


def test_a_rejected_node_reports_the_reason_and_the_command_to_rejoin() -> None:
    """The node was revoked, or was down during a CA rotation. Its peers do not tell it which."""
    with running() as fleet:
        fleet.terminate("b")
        fleet.spore("a", "revoke", "c")
        assert fleet.ask("a", "status")["shut_out"] == ""
        fleet.until(lambda: fleet.ask("c", "status")["shut_out"], "c knows", GENEROUS_SECONDS)
        assert "c was revoked" in fleet.ask("c", "status")["shut_out"]
        for step in ("begin", "switch", "end"):
            assert spore("rotate", step, "--dir", fleet.nodes["a"].folder).returncode == 0
            fleet.spore("a", "renew")
        fleet.start("b")
        fleet.until(lambda: "rejected " in fleet.spore("b", "status", check=False).stdout, "b knows", GENEROUS_SECONDS)
        said = fleet.spore("b", "status").stdout
        assert "was offline while the cluster's CA was rotated" in said
        assert f"`spore join TOKEN {fleet.nodes['b'].folder} --anew`" in said


@pytest.mark.main
def test_the_ca_is_rotated_without_a_restart_and_nodes_that_restart_later_are_admitted() -> None:
    """One node is a former issuer and still has the old CA key."""
    with running() as fleet:
        folder = fleet.nodes["a"].folder
        kept = shutil.copy(folder / "identity" / "ca.key", fleet.nodes["b"].folder / "identity")
        before = (folder / "identity" / "ca.pem").read_text()
        for step in ("begin", "switch", "end"):
            assert spore("rotate", step, "--dir", folder).returncode == 0
            for node in fleet.nodes:
                fleet.spore(node, "renew")
        texts = {(node.folder / "identity" / "ca.pem").read_text() for node in fleet.nodes.values()}
        assert len(texts) == 1
        assert before not in texts
        for node in fleet.nodes.values():
            assert len(Identity.load(node.folder, now=0).authorities) == 1
        assert not Path(kept).exists()
        fleet.kill("c")
        started(fleet, "c")
        written(fleet, "c", "models/after.pth", b"made after the roll-over" * 1_000)
        durable(fleet, "c", "model/models/after.pth")
