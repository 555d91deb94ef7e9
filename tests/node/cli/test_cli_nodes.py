"""The commands that set up nodes: init, token, join and check."""

import json
import time
from pathlib import Path

import pytest

from node.config import load_fleet
from node.peers.pki.identity import Identity, init_identity
from node.peers.pki.tokens import parse_token
from tests.support.components.command_line import HOSTS, Agent, directory_fixture, on_a_terminal, printed, spore  # noqa: F401


@pytest.mark.costly
def test_init_creates_an_identity_and_a_valid_hosts_file(tmp_path: Path) -> None:
    place = tmp_path / "first"
    result = spore("init", place, "--node", "node-a", "--cluster", "my-fleet", "--address", "10.0.0.1:7000")
    assert result.exit_code == 0, result.output
    fleet = load_fleet(place)
    assert (fleet.cluster, fleet.host("node-a").address, fleet.host("node-a").issuer) == (
        "my-fleet",
        "10.0.0.1:7000",
        True,
    )
    assert Identity.load(place, now=time.time(), cluster="my-fleet", node="node-a").issuer
    again = spore("init", place, "--node", "node-a")
    assert again.exit_code == 2
    assert "already has an identity" in again.stderr


def test_commands_explain_why_no_agent_can_start(tmp_path: Path) -> None:
    init_identity(tmp_path, "fleet", "node-a", now=time.time() - 400 * 86_400)
    (tmp_path / "distributed_hosts.yaml").write_text(HOSTS)
    result = spore("status", "--dir", tmp_path)
    assert result.exit_code == 3
    assert "none can start: our certificate" in result.stderr
    assert f"run `spore join TOKEN {tmp_path} --anew`" in result.stderr


def test_init_uses_an_existing_hosts_file(directory: Path) -> None:
    for words, says in (
        (["--node", "node-x"], "has no host node-x"),
        (["--node", "node-a", "--cluster", "x"], "is for cluster fleet"),
    ):
        result = spore("init", directory, *words)
        assert result.exit_code == 2
        assert says in result.stderr
    assert spore("init", "--dir", directory, "--node", "node-a").exit_code == 0
    assert (directory / "distributed_hosts.yaml").read_text() == HOSTS
    assert Identity.load(directory, now=time.time()).cluster == "fleet"


@pytest.mark.parametrize(
    "words", [["--node", "Not A Name"], ["--node", "a", "--cluster", "../x"], ["--address", "x y"]]
)
def test_init_refuses_bad_names_and_writes_nothing(tmp_path: Path, words: list[str]) -> None:
    result = spore("init", tmp_path / "new", *words)
    assert result.exit_code == 2
    assert len(result.stderr.splitlines()) == 1
    assert not (tmp_path / "new").exists()


def test_token_is_created_with_or_without_a_running_agent(directory: Path) -> None:
    assert spore("token").exit_code == 3
    init_identity(directory, "fleet", "node-a", now=time.time())
    facts = printed("token", "--ttl", "2h", "--uses", "3", "--ephemeral")
    parsed = parse_token(facts["token"])
    assert (parsed.addresses, parsed.issuer, parsed.ephemeral) == (("10.0.0.1:7946",), "node-a", True)
    assert abs(parsed.expires_at - time.time() - 7200) < 120
    assert parse_token(spore("token").stdout).cluster == "fleet"
    agent = Agent(directory)
    try:
        assert spore("token", "--ttl", "90s").stdout == "spore1-word\n"
        assert agent.api.calls[-1] == ("token", (90.0, 1, False))
    finally:
        agent.stop()


def test_token_on_a_non_issuer_names_the_issuers(directory: Path) -> None:
    init_identity(directory, "fleet", "node-b", now=time.time())
    (directory / "identity" / "ca.key").unlink()
    result = spore("token")
    assert result.exit_code == 2
    assert result.stderr == "spore: node-b does not hold the cluster's key; run this on node-a [invalid_request]\n"


def test_join_with_a_bad_token_prints_one_line(tmp_path: Path) -> None:
    result = spore("join", "nonsense", tmp_path / "new", "--node", "node-b")
    assert result.exit_code == 1
    assert result.stderr.startswith("spore: this is not a token")
    assert not (tmp_path / "new").exists()


def test_check_names_every_error_and_is_exit_2(directory: Path) -> None:
    assert spore("check").stdout.strip().endswith("hash " + load_fleet(directory).hash[:12] + ".")
    facts = printed("check", directory / "distributed_hosts.yaml")
    assert (facts["usable"], facts["cluster"], facts["hosts"]) == (True, "fleet", ["node-a", "node-b"])
    (directory / "distributed_hosts.yaml").write_text(HOSTS + "nonsense: 1\nclutser: x\n")
    result = spore("check", directory)
    assert result.exit_code == 2
    assert "nonsense" in result.stderr
    assert "clutser" in result.stderr
    result = spore("check", directory, "--json")
    assert result.exit_code == 2
    assert len(json.loads(result.stdout)["errors"]) == 2


@pytest.mark.costly
def test_init_adds_the_other_hosts_to_the_hosts_file(tmp_path: Path) -> None:
    result = spore(
        "init",
        tmp_path / "n",
        "--node",
        "a",
        "--address",
        "10.0.0.1",
        "--host",
        "b=10.0.0.2:7000",
        "--host",
        "c=10.0.0.3",
    )
    assert result.exit_code == 0, result.stderr
    fleet = load_fleet(tmp_path / "n")
    assert {name: host.dial_address for name, host in fleet.hosts.items()} == {
        "a": "10.0.0.1:7946",
        "b": "10.0.0.2:7000",
        "c": "10.0.0.3:7946",
    }


@pytest.mark.parametrize("words", [["b"], ["b=x y"], ["B=10.0.0.2"], ["a=10.0.0.2"], ["b=10.0.0.1"]])
def test_an_invalid_host_is_rejected_before_anything_is_created(tmp_path: Path, words: list[str]) -> None:
    options = [part for word in words for part in ("--host", word)]
    result = spore("init", tmp_path / "n", "--node", "a", "--address", "10.0.0.1", *options)
    assert result.exit_code == 2
    assert len(result.stderr.strip().splitlines()) == 1
    assert not (tmp_path / "n/identity").exists()


def test_tokens_are_listed_and_revoked_without_an_agent(directory: Path) -> None:
    init_identity(directory, "fleet", "node-a", now=time.time())
    printed("token")
    guest = printed("token", "--guest", "--write", "watch/run", "--quota", "8MiB")["token"]
    revoked = printed("token", "revoke", guest)
    assert (revoked["state"], revoked["guest"]["quota_bytes"]) == ("revoked", 8 << 20)
    assert {bool(row["guest"]): row == revoked for row in printed("token", "list")} == {False: False, True: True}
    assert not (directory / "manifest.db").exists()


@pytest.mark.soak
def test_invite_says_on_a_terminal_where_to_run_its_line(directory: Path) -> None:
    init_identity(directory, "fleet", "node-a", now=time.time())
    shown = on_a_terminal("invite", "--uses", "2", done=bool, then=lambda: None)
    assert b"on 2 machines on which spore is installed" in shown
