"""The blocking client of `spore join`. Only an issuer may learn the secret, so for each issuer that the token names:

1. Fetch the CA certificate without sending anything, and compare it with the token's pin.
2. Reconnect, trusting only that CA and only that node (`pinned_join_context`).
3. Send the secret and the signing request. The private key never leaves this machine.

The client then writes the hosts file, clears the manifest's replicated rows, and installs the identity last, so a new
identity never coexists with rows from before the join. An interrupted join can be retried with the same token.
"""

import json
import re
import sqlite3
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from io import FileIO
from pathlib import Path

from node.agent.enrollment.data_directory import why_unusable
from node.agent.enrollment.host_entry import NO_ADDRESS, PORTS_MAX, Whereabouts
from node.agent.enrollment.installed_config import HOSTS_FILE, write_hosts_file, write_installed
from node.agent.enrollment.membership import note_join
from node.base.host import tcp
from node.base.host.addresses import is_free_port, short_host_name, source_address
from node.base.ipc.address import SECOND_NODES
from node.config.stored_role import store_role
from node.config.tunnel_routes import store_tunnel
from node.peers.pki.admission import PeerRejectedError
from node.peers.pki.certificates import CertificateError, csr_key_sha256, key_matches
from node.peers.pki.identity import (
    Identity,
    IdentityError,
    abandon_join,
    begin_join,
    install_identity,
    replace_certificate,
)
from node.peers.pki.issuer_client import Answered, IssuerRequestError, StalledRequestError, ask
from node.peers.pki.tls import pinned_join_context, unverified_join_context
from node.peers.pki.tokens import Token, TokenError, parse_token
from protocol import shell
from protocol.errors import SAME_TOKEN, Code, SporeError, code_of
from protocol.fleet import PORT_DEFAULT, split_address
from protocol.gossip.config_history import ConfigVersion, version_of
from protocol.gossip.features import FEATURES
from storage import presence
from storage.manifest.migrations import SchemaTooNewError
from storage.portable.file_locks import take_lock

MANIFEST, LOCK = "manifest.db", "lock"
REPLACED_SUFFIX = ".before-join"  # for an existing hosts file that differs from the issuer's
_REFUSAL_CODES = {"alive": Code.CONFLICT, "unlisted": Code.UNKNOWN_NODE, "unusable": Code.INVALID_REQUEST}
_REFUSAL_CODES |= {"busy": Code.AGENT_BUSY, "issuer": Code.ISSUER_UNAVAILABLE, "config": Code.INVALID_CONFIG}
_REFUSAL_CODES |= {"guest": Code.CONFLICT}
_ASK_ANOTHER = ("unknown", "issuer", "busy")  # refusals that another issuer may not share


class JoinError(SporeError):
    """A join failed."""

    def __init__(self, message: str, code: Code = Code.ISSUER_UNAVAILABLE, *, final: bool = True) -> None:
        super().__init__(message)
        self.code = code
        self.final = final


@dataclass(frozen=True, slots=True)
class Joined:
    """The result of a join."""

    identity: Identity
    hosts_file: Path


@dataclass(frozen=True, slots=True)
class Granted:
    """An issuer's response."""

    ca_pem: bytes
    certificate_pem: bytes
    hosts_file: bytes
    config: ConfigVersion | None
    has_new_key: bool = True


def join_cluster(
    token: str,
    directory: Path,
    node: str | None,
    *,
    clock: Callable[[], float],
    anew: bool = False,
    whereabouts: Whereabouts | None = None,
    issuers: Sequence[tuple[str, str]] = (),
) -> Joined:
    """Join the cluster as `node`, or under a unique name. `anew` replaces an expired or revoked identity.

    `whereabouts` is what the user stated about this machine. `issuers` (name, address) precede those in the token.

    Raises JoinError. The identity, the name and the directory are checked before anything is sent.
    """
    try:
        parsed = parse_token(token)
        _check_expiry(parsed, clock())
        _check_directory(directory, parsed)
        node = node or _unique_name(begin_join(directory, "node", anew=anew, pin=parsed.ca_pin))
        csr = begin_join(directory, node, anew=anew, pin=parsed.ca_pin)
        with _stopped(directory):
            question = _question(parsed, node, csr, whereabouts or Whereabouts())
            granted = _ask_issuers([*issuers, *parsed.endpoints()], parsed, question, clock)
            write_hosts_file(directory, granted.hosts_file, REPLACED_SUFFIX)
            write_installed(directory, granted.config)
            store_role(directory, parsed.role)
            store_tunnel(directory, parsed.tunnel)
            _forget(directory, node)
            identity = install_identity(
                directory,
                granted.ca_pem,
                granted.certificate_pem,
                node=node,
                pin=parsed.ca_pin,
                now=clock(),
                anew=anew,
            )
    except (TokenError, IdentityError, SchemaTooNewError, ValueError) as error:
        raise JoinError(str(error), code_of(error)) from error
    except OSError as error:
        why = f"{directory} cannot be written ({error.strerror or error}): join as its owner"
        raise JoinError(why, code_of(error)) from error
    return Joined(identity, directory / HOSTS_FILE)


def _unique_name(csr: bytes) -> str:
    """Return the hostname with a random suffix, because rented machines and containers often share a hostname.

    The suffix comes from the key, so that a retry has the same name and consumes no second use of the token.
    """
    host = re.sub(r"[^a-z0-9]+", "-", short_host_name().lower())[:40].strip("-")
    return f"{host or 'node'}-{csr_key_sha256(csr)[:6]}"


def second_node_of(token: Token) -> str:
    """Return the relative data directory of the node for a token that a machine's first node cannot use."""
    return f"{SECOND_NODES}/{token.ca_pin[:12]}"


def request_rejoin(
    token: Token,
    identity: Identity,
    whereabouts: Whereabouts,
    issuers: Sequence[tuple[str, str]],
    clock: Callable[[], float],
) -> Granted:
    """Present a token with this node's certificate, which stays as it is. Raises JoinError, IdentityError, OSError."""
    _check_expiry(token, clock())
    directory = identity.folder.parent
    _check_directory(directory, token)
    question = _question(token, identity.node, begin_join(directory, identity.node, anew=True), whereabouts)
    question |= {"certificate": identity.certificate_pem.decode(), "renewal_csr": identity.renewal_csr().decode()}
    needs_new_key = False
    try:
        granted = _ask_issuers([*issuers, *token.endpoints()], token, question, clock)
        needs_new_key = not key_matches(identity.key_path.read_bytes(), granted.certificate_pem)
        return replace(granted, has_new_key=needs_new_key)
    finally:
        if not needs_new_key:
            abandon_join(directory)


def install_grant(
    directory: Path, identity: Identity, granted: Granted, token: Token, now: float, forgets: bool
) -> None:
    """Install the result of `request_rejoin`. `forgets` clears the replicated rows, and needs a stopped agent."""
    write_hosts_file(directory, granted.hosts_file, REPLACED_SUFFIX)
    write_installed(directory, granted.config)
    store_tunnel(directory, token.tunnel)
    if token.role:
        store_role(directory, token.role)
    if forgets:
        with _stopped(directory):
            _forget(directory, identity.node)
    if granted.has_new_key:
        install_identity(
            directory, granted.ca_pem, granted.certificate_pem, node=identity.node, pin=token.ca_pin, now=now, anew=True
        )
    else:
        replace_certificate(identity, granted.certificate_pem + granted.ca_pem, now=now)


def _check_expiry(token: Token, now: float) -> None:
    if now > token.expires_at:
        message = f"the token has expired: make {SAME_TOKEN}, or set this machine's clock"
        raise JoinError(message, Code.TOKEN_INVALID)


def _check_directory(directory: Path, token: Token) -> None:
    if why := why_unusable(directory, token.ephemeral):
        raise JoinError(f"{why}. The token was not used", why.code)


def _forget(directory: Path, node: str) -> None:
    note_join(directory)
    if not presence.exists(directory / MANIFEST):  # a new machine skips the slow import
        return
    from storage.manifest.rejoining import forget_cluster

    try:
        forget_cluster(directory / MANIFEST, node)
    except sqlite3.Error as error:
        why = f"{directory / MANIFEST} cannot be used ({error}): move it aside and join again"
        raise JoinError(why, Code.MANIFEST_ERROR) from error


def _stopped(directory: Path) -> FileIO:
    """Take the agent's lock, so that the manifest is never changed under a running agent."""
    lock = take_lock(directory / LOCK)
    if lock is None:
        raise JoinError(f"an agent runs on {directory}: stop it with `spore stop`, and join again", Code.CONFLICT)
    return lock


def _question(token: Token, node: str, csr: bytes, stated: Whereabouts) -> dict[str, object]:
    usual = range(PORT_DEFAULT, PORT_DEFAULT + PORTS_MAX)
    where = {
        "address": stated.address or (NO_ADDRESS if token.is_tunneled else ""),  # a tunnel shows only loopback
        "ports": stated.ports or [*filter(is_free_port, usual)],
        "laptop": stated.laptop,
        "limit": stated.limit,
    }
    asked = {"token_id": token.token_id, "secret": token.secret.hex(), "node": node, "csr": csr.decode()}
    return {**asked, **where, "features": " ".join(FEATURES)}


def _ask_issuers(
    issuers: Sequence[tuple[str, str]], token: Token, question: dict[str, object], clock: Callable[[], float]
) -> Granted:
    """Try the issuers in order, until one grants the join or rejects it for a reason that holds at all of them."""
    problems, refusal = [], None
    for issuer, address in dict.fromkeys(issuers):
        try:
            return _ask_with_retry(partial(_ask_at, issuer, address, token, question, clock), split_address(address))
        except IssuerRequestError as error:
            problems.append(str(error))
            if address.startswith("127.") and not token.is_tunneled:  # `spore init` uses it without a default route
                configure = shell.command("spore", "config", "set", f"hosts.{issuer}.address", "HOST")
                problems.append(
                    f"if {issuer} is another machine, run `{configure}` and `spore restart` there, and invite again"
                )
        except JoinError as error:
            if error.final:
                raise
            refusal = refusal or error
            problems.append(str(error))
    if refusal is not None:
        raise JoinError("; ".join(problems), refusal.code)
    other = "to use an issuer that the token does not name, add `--issuer NAME=HOST:PORT`"
    raise JoinError("cannot join: " + "; ".join([*problems, tunnel_advice(token), other]))


def tunnel_advice(token: Token) -> str:
    """Say what to do if no issuer can be reached. The line of `spore invite` includes this, so it has no quotes."""
    if token.is_tunneled:
        return (
            f"this line needs the tunnel of spore invite --ssh HOST to this machine: see the status of {token.issuer}"
        )
    return f"if {token.issuer} is behind NAT or a firewall, add --ssh HOST to the invitation"


def _ask_with_retry(request: Callable[[], Granted], address: tcp.Address) -> Granted:
    """Repeat a stalled request with small segments, because the path may drop large packets (RFC 2923, section 2.1).

    A repeated join does not count as another use of the token.
    """
    try:
        return request()
    except StalledRequestError:
        if tcp.proxy_towards(address):  # the proxy chooses the size of its segments
            raise
    tcp.small_segments.add(address)
    try:
        return request()
    finally:
        tcp.small_segments.discard(address)


def _ask_at(
    issuer: str, address: str, token: Token, question: dict[str, object], clock: Callable[[], float]
) -> Granted:
    fetched = ask(address, unverified_join_context(), "GET", "/v1/ca")
    if fetched.status != 200:
        raise IssuerRequestError(f"{address} is not an issuer: it answered {fetched.status}")
    try:
        context = pinned_join_context(fetched.body, token.ca_pin, issuer, clock)
    except PeerRejectedError as refusal:
        raise IssuerRequestError(f"{address}: {refusal.message}") from refusal
    except (CertificateError, UnicodeDecodeError) as error:
        raise IssuerRequestError(f"{address} is not an issuer: {error}") from error
    source = source_address(split_address(address)[0])
    body = json.dumps({**question, "source": source, "clock_ms": int(clock() * 1000)}).encode()
    path = "/v1/rejoin" if "certificate" in question else "/v1/join"
    return _read_grant(address, ask(address, context, "POST", path, body))


def _read_grant(address: str, answered: Answered) -> Granted:
    try:
        fields = json.loads(answered.body)
        if answered.status != 200:
            code = _REFUSAL_CODES.get(fields.get("reason"), Code.TOKEN_INVALID)
            message = f"the issuer at {address} refused: {str(fields['error'])[:500]}"
            raise JoinError(message, code, final=fields.get("reason") not in _ASK_ANOTHER)
        ca, certificate, hosts_file = (fields[name].encode() for name in ("ca", "certificate", "hosts_file"))
        return Granted(ca, certificate, hosts_file, version_of(fields.get("config")))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        why = f"the answer of {address} ({answered.status}) cannot be read: use the same version of spore"
        raise JoinError(why, Code.PROTOCOL_ERROR, final=False) from error
