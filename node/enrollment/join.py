"""The blocking client of `spore join`. Only the token's issuer may learn the secret, so for each of its addresses:

1. Fetch the CA certificate without sending anything, and compare it with the token's pin.
2. Reconnect, trusting only that CA and only the issuing node (`pinned_join_context`).
3. Send the secret and the signing request. The private key never leaves this machine.

The client then writes the hosts file, clears the manifest's replicated rows, and installs the identity last, so a new
identity never coexists with rows from before the join. An interrupted join can be retried with the same token.
"""

from __future__ import annotations

import fcntl
import json
import os
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from node.host.atomic_files import open_lock, replace_file
from node.pki.admission import PeerRejectedError
from node.pki.certificates import CertificateError
from node.pki.identity import Identity, IdentityError, begin_join, install_identity
from node.pki.issuer_client import Answered, IssuerRequestError, ask
from node.pki.tls import pinned_join_context, unverified_join_context
from node.pki.tokens import Token, TokenError, parse_token
from protocol.errors import Code, SporeError, code_of
from storage.manifest.migrations import SchemaTooNewError
from storage.manifest.rejoining import forget_cluster

HOSTS_FILE, MANIFEST, LOCK = "distributed_hosts.yaml", "manifest.db", "lock"
HOSTS_FILE_MODE = 0o644  # it has no secrets, and people and Ansible read it
REPLACED_SUFFIX = ".before-join"  # for an existing hosts file that differs from the issuer's
SEEDS_MAX = 64  # a node needs only one that works
_REFUSAL_CODES = {"alive": Code.CONFLICT, "unlisted": Code.UNKNOWN_NODE, "unusable": Code.INVALID_REQUEST}
_REFUSAL_CODES |= {"busy": Code.AGENT_BUSY, "issuer": Code.ISSUER_UNAVAILABLE}


class JoinError(SporeError):
    """A join failed."""

    def __init__(self, message: str, code: Code = Code.ISSUER_UNAVAILABLE) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True, slots=True)
class Joined:
    """The result of a join."""

    identity: Identity
    hosts_file: Path
    seeds: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Granted:
    ca_pem: bytes
    certificate_pem: bytes
    hosts_file: bytes
    seeds: tuple[str, ...]


def join_cluster(token: str, directory: Path, node: str, *, clock: Callable[[], float], anew: bool = False) -> Joined:
    """Join the cluster as `node`. `anew` replaces an identity that has expired or was revoked.

    Raises JoinError. An existing identity or an invalid name is rejected before anything is sent.
    """
    try:
        parsed = parse_token(token)
        if clock() > parsed.expires_at:
            raise TokenError("the token has expired: make a new one with `spore token` (or set this machine's clock)")
        csr = begin_join(directory, node, anew=anew)
        with _stopped(directory):
            granted = _ask_issuer(parsed, node, csr, clock)
            hosts_file = _write_hosts_file(directory, granted.hosts_file)
            forget_cluster(directory / MANIFEST, node)
            identity = install_identity(
                directory,
                granted.ca_pem,
                granted.certificate_pem,
                node=node,
                pin=parsed.ca_pin,
                now=clock(),
                anew=anew,
            )
    except sqlite3.Error as error:
        why = f"{directory / MANIFEST} cannot be used ({error}): move it aside and join again"
        raise JoinError(why, Code.MANIFEST_ERROR) from error
    except (TokenError, IdentityError, SchemaTooNewError, ValueError) as error:
        raise JoinError(str(error), code_of(error)) from error
    except OSError as error:
        why = f"{directory} cannot be written ({error.strerror or error}): join as its owner"
        raise JoinError(why, code_of(error)) from error
    return Joined(identity, hosts_file, granted.seeds)


@contextmanager
def _stopped(directory: Path) -> Iterator[None]:
    """Hold the agent's lock, so that the manifest is never changed under a running agent."""
    with open_lock(directory / LOCK) as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise JoinError(f"an agent runs on {directory}: stop it, join, and start it again", Code.CONFLICT) from None
        yield


def _ask_issuer(token: Token, node: str, csr: bytes, clock: Callable[[], float]) -> _Granted:
    """Try the token's addresses in order. A rejection by the issuer itself is final."""
    problems = []
    for address in token.addresses:
        try:
            return _ask_at(address, token, node, csr, clock)
        except IssuerRequestError as error:
            problems.append(str(error))
    raise JoinError("cannot join: " + "; ".join(problems))


def _ask_at(address: str, token: Token, node: str, csr: bytes, clock: Callable[[], float]) -> _Granted:
    fetched = ask(address, unverified_join_context(), "GET", "/v1/ca")
    if fetched.status != 200:
        raise IssuerRequestError(f"{address} is not an issuer: it answered {fetched.status}")
    try:
        context = pinned_join_context(fetched.body, token.ca_pin, token.issuer, clock)
    except PeerRejectedError as refusal:
        raise IssuerRequestError(f"{address}: {refusal.message}", distrusted=True) from refusal
    except (CertificateError, UnicodeDecodeError) as error:
        raise IssuerRequestError(f"{address} is not an issuer: {error}") from error
    question = {"token_id": token.token_id, "secret": token.secret.hex(), "node": node, "csr": csr.decode()}
    return _read_grant(address, ask(address, context, "POST", "/v1/join", json.dumps(question).encode()))


def _read_grant(address: str, answered: Answered) -> _Granted:
    try:
        fields = json.loads(answered.body)
        if answered.status != 200:
            code = _REFUSAL_CODES.get(fields.get("reason"), Code.TOKEN_INVALID)
            raise JoinError(f"the issuer at {address} refused: {str(fields['error'])[:500]}", code)
        seeds = tuple(str(seed)[:300] for seed in fields["seeds"][:SEEDS_MAX])
        ca, certificate, hosts_file = (fields[name].encode() for name in ("ca", "certificate", "hosts_file"))
        return _Granted(ca, certificate, hosts_file, seeds)
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        why = f"the answer of {address} ({answered.status}) cannot be read: use the same version of spore"
        raise JoinError(why, Code.PROTOCOL_ERROR) from error


def _write_hosts_file(directory: Path, content: bytes) -> Path:
    """Write the hosts file atomically, and keep a different existing one as a backup."""
    path = directory / HOSTS_FILE
    if path.exists():
        if path.read_bytes() == content:
            return path
        os.replace(path, path.with_name(HOSTS_FILE + REPLACED_SUFFIX))
    replace_file(path, content)
    path.chmod(HOSTS_FILE_MODE)
    return path
