"""Issues the tokens and certificates with which guests join real agents."""

import shutil
import time

from node.cli.demo.local_fleet import LocalFleet, Node
from node.config import HOSTS_FILE_NAME
from node.peers.pki.certificates import issue
from node.peers.pki.identity import CA_KEY, Identity, begin_join, install_identity
from protocol.scope import GuestScope
from tests.support.clusters.agents import HOSTS, spore
from tests.support.clusters.guests import scope_of

PAIR = {name: HOSTS[name] for name in "ab"}


def add_guest_with_old_certificate(fleet: LocalFleet, name: str) -> None:
    add_guest(fleet, "a", name, scope_of(write=["watch/*"]), age_seconds=6.5 * 86_400)


def add_guest(fleet: LocalFleet, by: str, name: str, scope: GuestScope, age_seconds: float = 0) -> None:
    folder, now = fleet.folder / name, time.time()
    issuer = Identity.load(fleet.nodes[by].folder, now=now)
    key, request = (issuer.folder / CA_KEY).read_bytes(), begin_join(folder, name)
    certificate = issue(key, issuer.authority_pem, request, name, ephemeral=True, now=now - age_seconds, scope=scope)
    install_identity(folder, issuer.ca_pem, certificate, node=name, pin=issuer.ca_pin, now=now)
    shutil.copy(fleet.nodes[by].folder / HOSTS_FILE_NAME, folder)
    fleet.nodes[name] = Node(name, folder, 0)


def guest_token(fleet: LocalFleet, *scope: str) -> str:
    """Create a token as soon as the issuer knows that every member enforces scopes."""
    arguments = ("token", "--guest", "--uses", "2", *scope)
    made = fleet.until(lambda: fleet.spore("a", *arguments, check=False).stdout, "a makes a guest token")
    return str(made).strip()


def join(fleet: LocalFleet, token: str, name: str) -> None:
    fleet.nodes[name] = Node(name, fleet.folder / name, 0)
    joined = spore("join", token, fleet.nodes[name].folder, "--node", name)
    assert not joined.returncode, joined.stderr
    fleet.start(name)
