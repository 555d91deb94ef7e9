"""Gathers what `spore doctor` checks: from the data directory, the agent if it runs, and the ports of the nodes."""

import errno
import http.client
import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any

from node.base.host.cloud_detection import detect
from node.base.host.http_request import http_request
from node.base.host.release import release_name
from node.base.host.tcp import connect_https
from node.base.ipc.address import LAPTOP_MARK
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import Fields
from node.commands.workflows import systemctl
from node.config import HOSTS_FILE_NAME, ConfigError, Inspection, inspect_file
from node.config.errors import StartupError
from node.config.local_host import on_this_machine
from node.config.stored_role import stored_role
from node.config.tunnel_routes import TunnelEnd, stored_tunnel, tunnel_routes
from node.peers.pki.admission import explain_handshake_error
from node.peers.pki.identity import Identity, IdentityError
from node.peers.pki.issuer_revival import expired_issuer
from node.peers.pki.load_node import load_node, why_cannot_start
from node.peers.pki.tls import WEB_ALPN, IdentityContexts
from protocol.errors import Code, Reason, reason_of
from protocol.fleet import Fleet, split_address
from protocol.scope import GUEST_ROLE
from storage import presence

ANSWER_SECONDS = 10.0  # for the agent, and for each step of a probe
PROBES_MAX = 32  # all at once; a closed port or a wrong clock of this node shows in any sample
Row = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of one HTTPS request to a node's port."""

    node: str
    address: str
    failure: str = ""
    clock_ahead_seconds: float | None = None  # the least offset of its clock that explains the response


@dataclass(slots=True)
class Examination:
    """The facts about one node. A field keeps its default if it could not be determined."""

    directory: Path
    hosts_file: Inspection
    now: float
    installed_release: str
    identity: Identity | None = None
    fleet: Fleet | None = None  # with this machine's detected and environment settings
    cannot_start: Reason | None = None
    no_agent: Reason | None = None
    starts_at_boot: bool | None = None  # None without systemd, and on a laptop
    tunnel: TunnelEnd | None = None  # through which this node has joined
    taken_port: int = 0  # the port of a stopped agent, if another program has it
    status: Row = field(default_factory=dict)
    problems: list[Fields] = field(default_factory=list)
    peers: list[Row] = field(default_factory=list)
    limits: list[Row] = field(default_factory=list)
    probes: list[Probe] = field(default_factory=list)


def examine(directory: Path) -> Examination:
    """Gather the facts without changing anything. Raises CommandError if the directory holds no node."""
    if not (presence.exists(directory / "identity") or presence.exists(directory / HOSTS_FILE_NAME)):
        message = f"there is no node at {directory}; pass its data directory, or run `spore init` or `spore join`"
        raise CommandError(message, EXIT_USAGE)
    found = Examination(
        directory, inspect_file(directory), time.time(), release_name(), tunnel=stored_tunnel(directory)
    )
    laptop = os.path.exists(directory / LAPTOP_MARK)
    try:
        if expired_issuer(directory, found.now) is not None:  # `load_node` would renew its certificate
            raise IdentityError("expired", why_cannot_start(directory) or "this issuer's certificate has expired")
        found.identity, fleet = load_node(directory)
        guest = found.identity.facts.scope is not None
        role = stored_role(directory)
        found.fleet = on_this_machine(fleet, found.identity.node, os.environ, detect(os.environ), laptop, guest, role)
    except (ConfigError, StartupError, IdentityError, OSError) as error:
        found.cannot_start = reason_of(error)
    _ask_agent(found)
    joined = [stored_role(directory), *(peer[key] for peer in found.peers for key in ("node", "role"))]
    found.hosts_file = inspect_file(directory, joined)
    if all(peer["player"] for peer in found.peers if peer["role"].startswith(GUEST_ROLE)):
        found.hosts_file = found.hosts_file.strict()  # a guest's role is unknown here, but a player cannot publish
    if systemctl.is_booted() and not laptop:
        found.starts_at_boot = systemctl.installed_unit(directory) is not None
    if found.identity and found.fleet:
        if found.no_agent and found.no_agent.code is Code.NO_AGENT:
            found.taken_port = _taken_port(found.fleet.host(found.identity.node).listen_address)
        contexts = IdentityContexts(found.identity, clock=time.time, revocations={})
        with ThreadPoolExecutor(PROBES_MAX) as pool:
            found.probes = list(pool.map(lambda pair: _probe(contexts, *pair), _addresses(found)))
    return found


def _ask_agent(found: Examination) -> None:
    try:
        with Client(found.directory, ANSWER_SECONDS) as client:
            found.status, found.peers, found.limits = client.ask("status"), client.ask("peers"), client.ask("limit")
            found.problems = found.status["problems"]
    except TimeoutError:
        found.no_agent = Reason(Code.AGENT_BUSY, f"the agent does not answer within {ANSWER_SECONDS:g} s")
    except CommandError as error:
        found.no_agent = reason_of(error)


def _taken_port(listen_address: str) -> int:
    host, port = split_address(listen_address)
    try:
        socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        return port if error.errno == errno.EADDRINUSE else 0
    return 0


def is_missing(peer: Row) -> bool:
    """Whether a persistent node is down or stopped, and has not been removed."""
    return peer["state"] in ("down", "left") and not peer["ephemeral"]


def _addresses(found: Examination) -> list[tuple[str, str]]:
    """Return the nodes to probe: this one if it runs, then the persistent ones, then the ephemeral ones that are up."""
    assert found.identity is not None
    assert found.fleet is not None
    own = found.identity.node
    if found.status:
        expected = [p for p in found.peers if p["state"] in ("alive", "suspect") or is_missing(p)]
        pairs = [(p["node"], p["address"]) for p in sorted(expected, key=lambda peer: peer["ephemeral"])]
        pairs.insert(0, (own, found.fleet.host(own).dial_address or ""))
    else:
        pairs = [
            (name, h.dial_address or "") for name, h in found.fleet.hosts.items() if name != own and not h.ephemeral
        ]
    routes = tunnel_routes(found.fleet, found.tunnel)
    return [(node, routes.get(node) or address) for node, address in pairs if address][:PROBES_MAX]


def _probe(contexts: IdentityContexts, node: str, address: str) -> Probe:
    """Connect as a member does, and read the node's clock from the `Date` header (RFC 9110, section 6.6.1)."""
    try:
        with closing(connect_https(split_address(address), contexts.client(WEB_ALPN), ANSWER_SECONDS)) as connection:
            assert isinstance(connection.sock, ssl.SSLSocket)
            contexts.check(connection.sock.getpeercert(binary_form=True), expected_node=node)
            sent = time.time()
            date = http_request(connection, "GET", "/v1/healthz", 0).headers.get("date", "")
    except TimeoutError:
        return Probe(node, address, "no answer")
    except (ssl.SSLError, ConnectionResetError, http.client.HTTPException) as error:
        return Probe(node, address, explain_handshake_error(error).message)
    except (OSError, ValueError) as error:
        return Probe(node, address, getattr(error, "strerror", None) or str(error))
    with suppress(ValueError):
        return Probe(node, address, "", clock_offset(parsedate_to_datetime(date).timestamp(), sent, time.time()))
    return Probe(node, address)


def clock_offset(date: float, sent: float, received: float) -> float:
    """Return how far a clock is certainly ahead, or behind if negative. `date` is its reading, in whole seconds."""
    return max(0.0, date - received) + min(0.0, date + 1 - sent)
