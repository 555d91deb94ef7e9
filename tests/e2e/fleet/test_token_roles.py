"""Tests `spore token --role` on real agents, also beside the last release."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc.errors import EXIT_USAGE
from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.config import load_fleet
from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, running, started, written
from tests.support.components.command_line import spore

pytestmark = pytest.mark.processes
KINDS = {"kinds": {"model": {"roles": ["training", "selfplay"]}}}
ENV = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    hosts = {"a": {"role": "training"}, "b": {"role": "training"}, "listed": {"role": "storage"}}
    with running(hosts, KINDS, only=("a", "b"), env=ENV, min_copies=1) as cluster:
        yield cluster


def token(fleet: LocalFleet, *options: str) -> str:
    return spore("token", *options, "--dir", fleet.folder / "a").stdout.strip()


def join(fleet: LocalFleet, node: str, word: str, *options: str) -> str:
    done = spore("join", word, fleet.folder / node, "--node", node, *options)
    assert done.exit_code == 0, done.stderr
    return done.stdout


def start_unlisted(fleet: LocalFleet, node: str) -> None:
    (port,) = free_ports(1)
    fleet.nodes[node] = Node(node, fleet.folder / node, port, prefix=("env", f"SPORE_LISTEN=127.0.0.1:{port}"))
    started(fleet, node)


def await_role(fleet: LocalFleet, node: str, role: str) -> None:
    assert fleet.ask(node, "status")["role"] == role
    fleet.until(
        lambda: (node, role) in [(peer["node"], peer["role"]) for peer in fleet.ask("b", "peers")],
        "b sees the role",
        GENEROUS_SECONDS,
    )


@pytest.mark.main
def test_an_unlisted_node_has_the_role_of_its_latest_token(fleet: LocalFleet) -> None:
    assert "--role ROLE" in join(fleet, "spot", token(fleet, "--ephemeral"))
    start_unlisted(fleet, "spot")
    await_role(fleet, "spot", "worker")
    written(fleet, "a", "models/best.pth", b"weights")
    fleet.until(lambda: fleet.where("spot", "model/models/best.pth"), "spot knows of the model", GENEROUS_SECONDS)

    assert "its role is selfplay" in join(fleet, "spot", token(fleet, "--ephemeral", "--role", "selfplay"))
    await_role(fleet, "spot", "selfplay")
    fleet.until((fleet.nodes["spot"].root / "models/best.pth").exists, "spot has the model", GENEROUS_SECONDS)

    fleet.ask("spot", "renew")
    fleet.kill("spot")
    join(fleet, "spot", token(fleet, "--ephemeral"))
    started(fleet, "spot")
    await_role(fleet, "spot", "selfplay")


def test_a_persistent_node_is_listed_with_the_role(fleet: LocalFleet) -> None:
    join(fleet, "new", token(fleet, "--role", "selfplay"), "--address", "none")
    assert load_fleet(fleet.folder / "a").hosts["new"].role == "selfplay"
    assert "persistent (selfplay)" in token(fleet, "list")


def test_a_listed_node_keeps_its_role_and_join_says_so(fleet: LocalFleet) -> None:
    printed = join(fleet, "listed", token(fleet, "--role", "selfplay"), "--anew")
    assert "the hosts file gives it the role storage" in printed
    assert "receives no model files" in printed


@pytest.mark.parametrize(
    ("options", "hint"),
    [(["self-play"], "selfplay"), ([""], "training"), (["actor"], "training"), (["self-play", "--guest"], "selfplay")],
)
def test_an_unusable_role_is_refused(fleet: LocalFleet, options: list[str], hint: str) -> None:
    done = spore("token", "--role", *options, "--dir", fleet.folder / "a")
    assert (done.exit_code, done.stdout) == (EXIT_USAGE, "")
    assert hint in done.stderr


@pytest.mark.release("upgrades")
@pytest.mark.soak
def test_a_released_issuer_and_a_released_joiner_accept_a_token_with_a_role(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path / "code")
    with LocalFleet(tmp_path / "fleet", {"a": {}, "b": {"issuer": True}}, ROUTING, KINDS, ENV) as fleet:
        released.keep_released(fleet, code, "b")
        started(fleet)
        fleet.spore("a", "issuer", "b")
        word = token(fleet, "--ephemeral", "--role", "selfplay", "--uses", "2")
        released.python(code, "-m", "node.cli", "join", word, str(fleet.folder / "old"), "--node", "old")
        fleet.until(lambda: fleet.ask("b", "tokens"), "b knows the token", GENEROUS_SECONDS)
        fleet.kill("a")
        join(fleet, "spot", word)
        start_unlisted(fleet, "spot")
        fleet.ask("spot", "renew")
        await_role(fleet, "spot", "selfplay")
