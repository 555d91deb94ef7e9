"""Follows the instructions that spore prints about identities, certificates and membership."""

import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet, Node, free_ports
from node.config import HOSTS_FILE_NAME, load_fleet
from node.config.editing import with_value, without_value
from node.peers.pki.certificates import DAY_SECONDS
from node.peers.pki.identity import Identity
from node.peers.pki.load_node import load_node
from node.peers.pki.rotation import STEPS
from node.peers.pki.tokens import parse_token
from protocol.errors import SporeError
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, logged, running, signalled, started, written
from tests.support.components.command_line import spore

pytestmark = pytest.mark.system


def follow(fleet: LocalFleet, node: str, advice: str, issuer: str = "a", skip: str = "\0") -> None:
    """Run the commands in a message, except those that contain `skip`. Administration runs on the issuer."""
    commands = [line for line in re.findall(r"`((?:spore|chmod) [^`]+)`", advice) if skip not in line]
    assert commands, advice
    for line in commands:
        program, verb, *rest = shlex.split(line)
        if program == "chmod":
            subprocess.run([program, verb, *rest], check=True)
            continue
        if verb in ("stop", "restart"):
            fleet.terminate(node)
        if verb in ("start", "restart"):
            fleet.start(node)
        elif verb != "stop":
            rest = [token(fleet, issuer) if word == "TOKEN" else word for word in rest]
            place = fleet.folder / (issuer if verb in ("token", "config", "issuer") else node)
            result = spore(verb, *rest, *([] if "--dir" in rest else ["--dir", place]))
            assert result.exit_code == 0, f"{line}: {result.output}"


def token(fleet: LocalFleet, issuer: str = "a", **terms: object) -> str:
    return fleet.ask(issuer, "token", ttl_seconds=3600, **terms)["token"]


def why_not(folder: Path) -> str:
    """Return what an agent prints when it refuses to start."""
    with pytest.raises(SporeError) as refused:
        load_node(folder)
    return str(refused.value)


def refused(*words: object) -> str:
    result = spore(*map(str, words))
    assert result.exit_code != 0, result.output
    return result.stderr


def age(fleet: LocalFleet, node: str, days: int) -> None:
    """Give a node the certificate that it would have after this many days without a renewal."""
    issuer, own = (Identity.load(fleet.folder / name, now=0) for name in ("a", node))
    then = time.time() - days * DAY_SECONDS
    own.certificate_path.write_bytes(issuer.issue(own.renewal_csr(), node, ephemeral=False, now=then))


@pytest.fixture(name="fleet", scope="module")
def fleet_fixture() -> Iterator[LocalFleet]:
    """A cluster in which only the issuer runs. Each test uses another of the stopped nodes."""
    names = ("a", "expired", "damaged", "missing", "open", "unlisted", "old", "retired", "revoked", "rooted", "gone")
    with running({name: {} for name in names}, only=("a",)) as fleet:
        yield fleet


@pytest.mark.parametrize("node", ["expired", "damaged", "missing", "open", "unlisted"])
def test_a_node_that_cannot_start_is_repaired_under_its_name(fleet: LocalFleet, node: str) -> None:
    folder = fleet.folder / node
    hosts = folder / HOSTS_FILE_NAME
    {
        "expired": lambda: age(fleet, node, 100),
        "damaged": lambda: (folder / "identity/ca.pem").write_text("nonsense"),
        "missing": (folder / "identity/node.key").unlink,
        "open": lambda: (folder / "identity/node.key").chmod(0o644),
        "unlisted": lambda: hosts.write_text(without_value(hosts.read_text(), ("hosts", node))),
    }[node]()
    follow(fleet, node, why_not(folder))
    assert load_node(folder)[0].node == node


def test_a_refused_join_succeeds_after_its_advice(fleet: LocalFleet) -> None:
    new = fleet.folder / "new"
    assert "`spore join TOKEN" in why_not(shutil.copytree(fleet.folder / "gone", new, ignore=lambda *_: ["identity"]))
    word = token(fleet, ephemeral=True)
    (fleet.folder / "a/identity/tokens.json").write_text("{")
    advice = refused("join", word, new, "--node", "new")
    Path(re.search(r"(\S+) is damaged: remove it", advice)[1]).unlink()
    assert spore("join", word, new, "--node", "new").exit_code == 0  # the signed records have restored the token
    assert spore("join", word, new).exit_code == 0  # an ephemeral node may repeat its line
    follow(fleet, "new", refused("join", word, new, "--node", "other"))  # it has another identity
    assert load_node(new)[0].node == "new"
    assert "no uses left: make a token with the same" in refused(
        "join", word, fleet.folder / "other", "--node", "other"
    )


def test_an_issuer_that_was_off_for_months_renews_or_rejoins_and_keeps_its_key(fleet: LocalFleet) -> None:
    folder = fleet.folder / "old"
    follow(fleet, "old", refused("issuer", "old", "--dir", fleet.folder / "a"))
    assert load_fleet(fleet.folder / "a").host("old").issuer
    shutil.copy(fleet.folder / "a/identity/ca.key", folder / "identity")
    for other_way in ("join", "renew"):
        age(fleet, "old", 200)
        follow(fleet, "old", why_not(folder), skip=other_way)
        assert load_node(folder)[0].issuer
    (folder / "identity/node.key").write_text("nonsense")
    follow(fleet, "old", why_not(folder))
    assert load_node(folder)[0].node == "old"


@pytest.mark.slow
def test_an_issuer_with_another_ca_rejoins_without_its_key(fleet: LocalFleet) -> None:
    folder = fleet.folder / "retired"
    shutil.copy(fleet.folder / "a/identity/ca.key", folder / "identity")
    for step in STEPS.values():
        step(folder, now=time.time())
    advice = refused("join", token(fleet), folder, "--anew")
    Path(re.search(r"move (\S+) away", advice)[1]).rename(folder / "old.key")
    assert spore("join", token(fleet), folder, "--anew").exit_code == 0
    assert not load_node(folder)[0].issuer


def test_a_revoked_node_returns_with_a_new_token_and_with_no_other(fleet: LocalFleet) -> None:
    folder, seen, unused = fleet.folder / "revoked", token(fleet, uses=9), token(fleet)
    assert spore("join", seen, folder, "--anew").exit_code == 0
    started(fleet, "revoked")
    fleet.ask("a", "revoke", node="revoked")
    advice = fleet.until(lambda: fleet.ask("revoked", "status")["shut_out"], "it knows", GENEROUS_SECONDS)
    follow(fleet, "revoked", refused("join", seen, folder, "--anew"))  # its agent runs
    for word, name in ((seen, "revoked"), (seen, "renamed"), (unused, "revoked")):
        assert "was revoked" in refused("join", word, folder, "--anew", "--node", name)
    follow(fleet, "revoked", advice)
    fleet.until(fleet.meshed, "it is a member again", GENEROUS_SECONDS)
    fleet.terminate("revoked")


@pytest.mark.main
def test_a_configuration_that_would_move_a_local_root_waits_for_the_advice(fleet: LocalFleet) -> None:
    hosts = fleet.folder / "rooted" / HOSTS_FILE_NAME
    hosts.write_text(with_value(hosts.read_text(), ("hosts", "rooted", "root"), "my data"))
    assert spore("config", "set", "max_relays", "3", "--wait", "0", "--dir", fleet.folder / "a").exit_code == 0
    started(fleet, "rooted")

    def alarms() -> list[str]:
        return fleet.ask("rooted", "status")["config"]["alarms"]

    advice = fleet.until(lambda: [why for why in alarms() if "root that" in why], "it holds back", GENEROUS_SECONDS)
    assert load_fleet(hosts).host("rooted").root == "my data"
    follow(fleet, "rooted", advice[0])
    fleet.until(lambda: not alarms(), "it has the configuration", GENEROUS_SECONDS)
    assert (load_fleet(hosts).host("rooted").root, load_fleet(hosts).routing.max_relays) == ("my data", 3)
    fleet.terminate("rooted")


def test_a_removal_names_the_shared_token_that_it_ends_and_can_restore_it(fleet: LocalFleet) -> None:
    shared = fleet.ask("a", "token", ttl_seconds=3600, uses=9, ephemeral=True)

    def joins(name: str) -> bool:
        return spore("join", shared["token"], fleet.folder / name, "--node", name, "--anew").exit_code == 0

    def on_a(*words: str) -> str:
        return spore(*words, "--dir", fleet.folder / "a").stdout

    assert joins("spot1")
    advice = on_a("remove", "spot1")
    assert (shared["id"] in advice, joins("spot2")) == (True, False)
    follow(fleet, "a", advice)
    assert (joins("spot2"), joins("spot1")) == (True, True)
    assert shared["id"] in on_a("revoke", "spot2")
    for _ in range(2):
        on_a("remove", "spot2", "--keep-token")
        assert not joins("spot3")


@pytest.mark.slow
def test_a_clone_an_unlisted_node_and_a_host_that_never_started(monkeypatch: pytest.MonkeyPatch) -> None:
    with running({"a": {}, "b": {"role": "training"}, "never": {}}, only=("a", "b"), min_copies=1) as fleet:
        a, guest = fleet.folder / "a", ("token", "--guest", "--read", "model/*", "--dir", fleet.folder / "a")
        follow(fleet, "a", refused(*guest))
        assert spore(*guest).exit_code == 0

        (port,), folder = free_ports(1), fleet.folder / "copy"
        shutil.copytree(fleet.folder / "b", folder, ignore=shutil.ignore_patterns("agent.sock", "agent.log"))
        fleet.nodes["copy"] = Node("copy", folder, port)
        with monkeypatch.context() as patch:
            patch.setenv("SPORE_LISTEN", f"127.0.0.1:{port}")
            patch.setattr(fleet, "env", {"SPORE_LISTEN": f"127.0.0.1:{port}"})
            fleet._launch(fleet.nodes["copy"])
            advice = logged(fleet, "copy", "another machine runs as b", "`").replace("NEW_NAME", "copy")
            stopping, removed, joining = re.split(r"remove (\S+) from its root", advice)
            follow(fleet, "copy", stopping)
            (fleet.nodes["copy"].root / removed).unlink()
            follow(fleet, "copy", joining)
        fleet.until(fleet.meshed, "the copy is a third member", GENEROUS_SECONDS)
        assert len({fleet.ask(node, "status")["store"]["uuid"] for node in ("b", "copy")}) == 2

        entry = load_fleet(a).host("b")
        fleet.terminate("b")
        unset = ("config", "unset", "hosts.b", "--wait", "0", "--dir", a)
        fleet.until(lambda: spore(*unset).exit_code == 0, "b is down", GENEROUS_SECONDS)
        fleet.start("b")
        follow(fleet, "b", logged(fleet, "b", "does not list b"))
        fleet.until(lambda: not fleet.ask("b", "status")["config"]["alarms"], "b has the configuration")
        assert load_fleet(a).host("b") == entry

        # A node that leaves cleanly does not end the token that it shares with other machines.
        shared = token(fleet, uses=3)
        fleet.terminate("copy")
        assert spore("join", shared, folder, "--anew").exit_code == 0
        fleet.env = {"SPORE_FLUSH_SECONDS": str(GENEROUS_SECONDS)}  # `leave` fails if the final flush runs out of time
        started(fleet, "copy")
        left = spore("leave", folder)
        assert left.exit_code == 0, left.output
        assert spore("join", shared, fleet.folder / "next", "--node", "next").exit_code == 0
        assert spore(*guest).exit_code == 0  # although the new member has not started


@pytest.mark.slow
def test_the_configuration_and_no_token_survives_a_rotation_that_follows_the_advice() -> None:
    with running({"a": {}, "b": {"issuer": True}, "c": {}}) as fleet:
        a = fleet.folder / "a"
        follow(fleet, "a", "`spore issuer b`, `spore config set max_relays 3 --wait 90`")
        earlier = parse_token(token(fleet, ephemeral=True))
        result = spore("rotate", "begin", "--dir", a)
        follow(fleet, "a", result.stderr.replace("NODE", "b"), skip="spore issuer")
        for relays in "456":
            for node in "abc":
                follow(fleet, node, result.stdout, skip="rotate")
            if step := re.search(r"`spore rotate (\w+)`", result.stdout):
                result = spore("rotate", step[1], "--dir", a)
                follow(fleet, "a", f"`spore config set max_relays {relays} --wait 90`")
        follow(fleet, "a", "`spore config set hosts.b.issuer true --wait 90`, `spore issuer b`")
        follow(fleet, "b", "`spore config set max_relays 7 --wait 90`", issuer="b")
        assert load_fleet(fleet.folder / "c").routing.max_relays == 7
        identity = load_node(fleet.folder / "b")[0]
        assert (len(identity.authorities), identity.ca_pin == earlier.ca_pin) == (1, False)

        repinned = replace(earlier, ca_pin=identity.ca_pin).encode()
        assert "was revoked" in refused("join", repinned, fleet.folder / "new", "--node", "new")
        assert spore("join", token(fleet, "b", ephemeral=True), fleet.folder / "new", "--node", "new").exit_code == 0


@pytest.mark.slow
def test_a_fleet_that_was_off_for_a_hundred_days_starts_again_and_survives_its_first_issuer() -> None:
    with running({"a": {}, "b": {}, "c": {}}, only=("a", "b"), min_copies=1) as fleet:
        written(fleet, "b", "models/best.pth", b"weights")
        durable(fleet, "b", "model/models/best.pth")
        fleet.stop()
        for node in "bac":
            age(fleet, node, 100)
        follow(fleet, "a", refused("token", "--dir", fleet.folder / "a"))
        follow(fleet, "b", why_not(fleet.folder / "b"))
        started(fleet, "b")
        holds(fleet, "a", "models/best.pth", b"weights")
        durable(fleet, "b", "model/models/best.pth")

        word = token(fleet)  # it names only a
        follow(fleet, "a", refused("issuer", "b", "--dir", fleet.folder / "a"))
        follow(fleet, "a", fleet.ask("b", "status")["issuers"])
        fleet.kill("a")
        assert "`--issuer NAME=HOST:PORT`" in refused("join", word, fleet.folder / "c", "--anew")
        other = f"b=127.0.0.1:{fleet.nodes['b'].port}"
        assert spore("join", word, fleet.folder / "c", "--anew", "--issuer", other).exit_code == 0

        # With a hosts file from Ansible, `remove` leaves the entry to the operator.
        hosts = fleet.folder / "b" / HOSTS_FILE_NAME
        hosts.write_text(hosts.read_text() + "\n")
        signalled(fleet, "b", signal.SIGHUP)
        removed = fleet.until(lambda: spore("remove", "a", "--dir", fleet.folder / "b").stdout, "a is down", 90)
        follow(fleet, "b", removed, issuer="b")
        assert sorted(load_fleet(hosts).hosts) == ["b", "c"]
