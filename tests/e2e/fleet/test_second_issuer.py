"""Tests the warnings about a cluster with a single issuer, and the command that adds a second."""

import json
import time
from pathlib import Path

import pytest

from node.config import few_issuers, inspect_fleet, parse_fleet, starter_hosts_file
from node.peers.pki.identity import CA_KEY, IdentityError, begin_join, init_identity, install_identity
from node.peers.pki.second_issuer import take_key
from node.peers.pki.tls import IdentityContexts
from tests.support.clusters.agents import GENEROUS_SECONDS, running

pytestmark = pytest.mark.system

ALONE = "cluster: x\nsync_routing: {min_copies: 1}\nhosts: {a: {address: a, issuer: true}, b: {address: b}}"


def test_a_hosts_file_with_one_issuer_produces_a_warning() -> None:
    (alone,) = inspect_fleet(ALONE).warnings
    assert alone.message == "only a can issue certificates: if it is lost, nobody can join or renew"
    assert "spore issuer HOST" in alone.suggestion
    temp_file = parse_fleet(ALONE.replace(", issuer: true", ""))
    assert few_issuers(temp_file) == (
        "no host is marked as an issuer: nobody can renew a certificate",
        "Mark two with `issuer: true`.",
    )
    assert inspect_fleet(ALONE.replace("address: b", "address: b, issuer: true")).warnings == ()


def test_a_second_issuer_is_suggested_for_a_new_cluster() -> None:
    fleet = inspect_fleet(starter_hosts_file("x", "a", "10.0.0.1", {"b": "10.0.0.2", "c": "10.0.0.3"})).fleet
    assert fleet is not None
    assert [name for name, host in fleet.hosts.items() if host.issuer] == ["a", "b"]


@pytest.mark.main
@pytest.mark.processes
def test_one_command_makes_a_second_issuer() -> None:
    with running({"a": {}, "b": {"issuer": True}, "c": {}}) as fleet:
        assert (
            "b is marked as an issuer and has no key yet. Run `spore issuer b` on a."
            in fleet.spore("b", "status").stdout
        )
        refused = fleet.spore("a", "issuer", "c", check=False)
        assert (refused.returncode, "issuer: true" in refused.stderr) == (2, True)
        assert json.loads(fleet.spore("a", "issuer", "b", "--json").stdout) == {"node": "b", "issuer": True}
        assert fleet.ask("b", "status")["issuers"] == ""
        fleet.kill("a")
        assert fleet.spore("b", "token").returncode == 0
        assert fleet.spore("c", "renew").returncode == 0
        assert (fleet.nodes["b"].folder / "identity" / CA_KEY).stat().st_mode & 0o77 == 0


@pytest.mark.processes
def test_a_cluster_with_one_issuer_reports_it() -> None:
    with running({"a": {}, "b": {}}) as fleet:
        message = "only a can issue certificates"
        assert message in fleet.spore("b", "status").stdout
        rows = fleet.until(lambda: fleet.ask("b", "recommend"), "there is advice", GENEROUS_SECONDS)
        assert [row["action"] for row in rows if message in row["why"]] == ["issuer"]


def test_the_key_of_another_ca_is_rejected(tmp_path: Path) -> None:
    now = time.time()
    ours, other = (init_identity(tmp_path / name, "x", "a", now=now) for name in ("ours", "other"))
    request = begin_join(tmp_path / "b", "b")
    certificate = ours.issue(request, "b", ephemeral=False, now=now)
    joined = install_identity(tmp_path / "b", ours.ca_pem, certificate, node="b", pin=ours.ca_pin, now=now)
    contexts = IdentityContexts(joined, clock=time.time, revocations={})
    for wrong in ((other.folder / CA_KEY).read_bytes(), b"no key", b""):
        with pytest.raises(IdentityError):
            take_key(contexts, wrong)
        assert not contexts.identity.issuer
    take_key(contexts, (ours.folder / CA_KEY).read_bytes())
    assert contexts.identity.issuer
