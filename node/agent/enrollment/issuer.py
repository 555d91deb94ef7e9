"""The issuer's side of joining and renewal. `Issuer` grants certificates, and `JoinServer` is its public endpoint.

Joiners are unauthenticated, so the endpoint serves only three small requests, one at a time and with a timeout:

| request | response |
|---|---|
| `GET /v1/ca` | the CA certificate, which the joiner compares with the pin in its token |
| `POST /v1/join` {token_id, secret, node, csr, ...} | {cluster, ca, certificate, hosts_file, ...}, or {error, reason} |
| `POST /v1/rejoin`, also with {certificate, renewal_csr} | the same; see `rejoin` |

It also passes the requests for the bundle to `downloads`.
"""

import asyncio
import json
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace

from aiohttp import web

from node.agent.enrollment.downloads import Downloads
from node.agent.enrollment.host_entry import Whereabouts, whereabouts_of
from node.agent.enrollment.rejoin import FormerCertificate, Rights, verify_former
from node.base.ipc.requests import are_strings
from node.peers.pki.certificates import CertificateError, CertificateFacts, csr_key_sha256
from node.peers.pki.identity import Identity, IdentityError
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.tls import JOIN_ALPN, extra_info
from node.peers.pki.token_entries import TokenRejectedError
from node.peers.pki.tokens import TokenGrant, TokenStore, TokenStoreDamagedError
from node.peers.sessions.app_server import AppServer
from node.peers.sessions.listener import INSTALL_PATH
from node.peers.sessions.web import RenewalRejectedError, hung_up
from protocol.effects import Report
from protocol.errors import Code, SporeError
from protocol.gossip.capabilities import is_too_old, too_old_reason
from protocol.gossip.config_history import ConfigVersion
from protocol.names import InvalidNameError, check_node
from protocol.scope import ScopeError, parse_scope

BODY_BYTES_MAX = 64 << 10  # a request has 1 kB; the rest is for future fields
REQUEST_SECONDS = 10.0  # for the whole request, which is one packet
IDLE_SECONDS = 15.0  # for a connection that sends no request
STOP_SECONDS = 2.0
FAILURES_PER_ADDRESS_MAX = 10  # per minute; allows for typos by several operators behind one NAT
FAILURES_MAX = 100  # per minute in total; secrets have 256 bits, so this only protects the log and the disk
FAILURE_SECONDS = 60.0


class JoinRejectedError(SporeError):
    """The issuer rejects a join. The message is sent to the joiner, and `reason` is a stable word."""

    code = Code.TOKEN_INVALID

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """The body of `POST /v1/join`."""

    token_id: str
    secret: bytes
    node: str
    csr_pem: bytes
    whereabouts: Whereabouts = field(default_factory=Whereabouts)
    certificate_pem: bytes = b""  # of a node that rejoins
    renewal_csr_pem: bytes = b""  # for that certificate's key
    clock_ms: int = 0  # the joiner's wall clock
    former: FormerCertificate | None = None  # once the issuer has verified both


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """Whether a node name is listed in the hosts file, is ephemeral, and is alive now."""

    listed: bool
    ephemeral: bool
    alive: bool


class Issuer:
    """Grants certificates on a node that has the CA key. Every call blocks on the disk."""

    def __init__(
        self,
        identity: Callable[[], Identity],
        tokens: TokenStore,
        *,
        status_of: Callable[[str], NodeStatus],
        revocations: Mapping[str, int],
        clock: Callable[[], float],
        exposures: Mapping[str, int] | None = None,
        prepare: Callable[[JoinRequest, TokenGrant], None] = lambda request, grant: None,
    ) -> None:
        """`identity` returns the current identity, which renewals replace. All callbacks run in a thread.

        `prepare` gets each join with a valid token. It lists a persistent node, and may raise JoinRejectedError.
        """
        self._prepare = prepare
        self._identity = identity
        self._tokens = tokens
        self._status_of = status_of
        self._revocations = revocations
        self._exposures = exposures
        self._clock = clock

    @property
    def ca_pem(self) -> bytes:
        return self._identity().ca_pem

    @property
    def cluster(self) -> str:
        return self._identity().cluster

    def join(self, request: JoinRequest) -> bytes:
        """Return a joiner's certificate. Raises JoinRejectedError, or OSError if the token store cannot be written."""
        try:
            check_node(request.node)
            if not self._identity().issuer:
                raise JoinRejectedError("issuer", "this node has no CA key yet: run `spore issuer NODE` on an issuer")
            now = self._clock()
            request = self._verified(request, now)
            key_sha256 = csr_key_sha256(request.csr_pem)
            with self._tokens.redeem(
                request.token_id,
                request.secret,
                request.node,
                key_sha256,
                now=now,
                revocations=self._revocations,
                exposures=self._exposures,
            ) as grant:
                rights = self._admit(request, grant)
                certificate = self._identity().issue(
                    request.csr_pem,
                    request.node,
                    ephemeral=rights.ephemeral,
                    now=now,
                    joined_at=rights.joined_at,
                    scope=rights.scope,
                )
            return certificate
        except TokenRejectedError as error:
            raise JoinRejectedError(error.reason, str(error)) from error
        except (InvalidNameError, CertificateError) as error:
            raise JoinRejectedError("unusable", str(error)) from error
        except (IdentityError, ScopeError, TokenStoreDamagedError) as error:
            raise JoinRejectedError("issuer", f"the issuer cannot grant joins: {error}") from error

    def _verified(self, request: JoinRequest, now: float) -> JoinRequest:
        """Verify a rejoining node's certificate. The node keeps its key, unless that was revoked and may be stolen."""
        if not request.certificate_pem:
            return request
        former = verify_former(
            self._identity(), request.node, request.certificate_pem, request.renewal_csr_pem, now, self._revocations
        )
        return replace(
            request, former=former, csr_pem=request.csr_pem if former.is_revoked else request.renewal_csr_pem
        )

    def _admit(self, request: JoinRequest, grant: TokenGrant) -> Rights:
        """Check the name of a joiner with a valid token, and return its rights. Raises JoinRejectedError."""
        former = request.former
        status = self._status_of(request.node)
        # `prepare` checks an expired guest's name by its token, because that guest itself may still count as alive.
        if former is None or former.is_revoked or (former.has_lapsed and not grant.scope):
            self._refuse_taken_name(request.node, status)
        scope = replace(parse_scope(grant.scope), token_id=request.token_id) if grant.scope else None
        granted = Rights(grant.ephemeral or (status.listed and status.ephemeral), grant.joined_at, scope)
        rights = former.rights_with(granted, grant.repeated) if former else granted
        if rights is None:
            raise JoinRejectedError("guest", f"the token would demote the member {request.node}: choose another name")
        if former is None or rights is not former.rights:
            self._prepare(request, grant)
        if not (self._status_of(request.node).listed or rights.ephemeral):
            raise JoinRejectedError("unlisted", f"node {request.node!r} was not added to the hosts file: retry")
        return rights

    def renew(self, facts: CertificateFacts, csr_pem: bytes) -> bytes:
        """Return a new certificate for an authenticated node, followed by the CAs. Raises RenewalRejectedError."""
        status = self._status_of(facts.node)
        identity = self._identity()
        try:
            renewed = identity.issue(
                csr_pem,
                facts.node,
                ephemeral=facts.ephemeral or status.ephemeral,
                now=self._clock(),
                joined_at=facts.joined_at,
                scope=facts.scope,
            )
            return renewed + identity.ca_pem
        except (CertificateError, IdentityError) as error:
            raise RenewalRejectedError(str(error)) from error

    def _refuse_taken_name(self, node: str, status: NodeStatus) -> None:
        """Reject a join under a live node's name: the two would keep disconnecting each other. Check the token
        first.
        """
        if node == self._identity().node or status.alive:
            raise JoinRejectedError(
                "alive",
                f"node {node!r} is alive in the cluster: give this machine another name, or stop that one first",
            )


async def _nothing(*_: object) -> None:
    pass


class JoinServer(AppServer):
    """The HTTP application for `spore-join` connections, which have no client certificate."""

    def __init__(
        self,
        issuer: Issuer,
        *,
        hosts_file: Callable[[], bytes],
        report: Callable[[Report], None],
        refusals: RefusalLog,
        admitted: Callable[[str], Awaitable[None]] = _nothing,
        before_join: Callable[[], Awaitable[None]] = _nothing,
        installed: Callable[[], ConfigVersion | None] = lambda: None,
        downloads: Downloads | None = None,
    ) -> None:
        """`hosts_file` runs in a thread, and `admitted` gets each joined node.

        `installed` returns the published configuration that this node installed last. The joiner's file supersedes it.
        """
        self._before_join = before_join
        self._installed = installed
        self._issuer = issuer
        self._hosts_file = hosts_file
        self._report = report
        self._refusals = refusals
        self._admitted = admitted
        self._failures: deque[tuple[float, str]] = deque(maxlen=FAILURES_MAX)
        # One thread serializes joins, so that a flood of them cannot occupy the node.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="join")
        app = web.Application(middlewares=[self._guard], client_max_size=BODY_BYTES_MAX)
        app.router.add_get("/v1/ca", self._authority)
        app.router.add_post("/v1/join", self._join)
        app.router.add_post("/v1/rejoin", self._join)
        self._downloads = downloads
        if downloads is not None:
            app.router.add_get(INSTALL_PATH + "{key}/{name}", downloads.serve, name="install", allow_head=False)
        super().__init__(app, keepalive_timeout=IDLE_SECONDS, shutdown_timeout=STOP_SECONDS)

    async def stop(self) -> None:
        await super().stop()
        self._thread.shutdown(wait=False, cancel_futures=True)
        if self._downloads is not None:
            self._downloads.stop()

    @web.middleware
    async def _guard(
        self, request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        """Allow one request per connection. Except for a download, require ALPN `spore-join` and apply the timeout."""
        if request.match_info.route.name == "install":
            download = await handler(request)
            download.force_close()
            return download
        tls = extra_info(request, "ssl_object")
        if tls is None or tls.selected_alpn_protocol() != JOIN_ALPN:
            raise web.HTTPForbidden(text="joining requires ALPN spore-join\n")
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                response = await handler(request)
        except ConnectionError:
            return hung_up(request)
        response.force_close()
        return response

    async def _authority(self, request: web.Request) -> web.Response:
        return web.Response(body=self._issuer.ca_pem, content_type="application/x-pem-file")

    async def _join(self, request: web.Request) -> web.Response:
        address = request.remote or "unknown"
        if self._too_many_failures(address):
            return _refusal(429, "busy", "too many failed joins: wait a minute and try again")
        body = await request.read()
        try:
            asked = _read_request(body, address)
            loop = asyncio.get_running_loop()
            (await loop.run_in_executor(self._thread, self._hosts_file)).decode()  # fail before a use is consumed
            await self._before_join()
            certificate = await loop.run_in_executor(self._thread, self._issuer.join, asked)
            version = self._installed()
            hosts_file = (await loop.run_in_executor(self._thread, self._hosts_file)).decode()
        except JoinRejectedError as refusal:
            self._failures.append((time.monotonic(), address))
            self._refusals.refused(f"join-{refusal.reason}", address, f"a join was refused: {refusal}")
            return _refusal(403, refusal.reason, str(refusal))
        except (OSError, UnicodeDecodeError) as error:
            self._report(Report("error", "join-failed", f"serving a join failed: {error}"))
            return _refusal(500, "issuer", "the issuer could not access its own files: see its log")
        await self._admitted(asked.node)
        self._report(Report("info", "joined", f"{asked.node} joined from {address}"))
        return web.json_response(
            {
                "cluster": self._issuer.cluster,
                "ca": self._issuer.ca_pem.decode(),
                "certificate": certificate.decode(),
                "hosts_file": hosts_file,
                "config": version.payload() if version else None,
            }
        )

    def _too_many_failures(self, address: str) -> bool:
        since = time.monotonic() - FAILURE_SECONDS
        while self._failures and self._failures[0][0] < since:
            self._failures.popleft()
        here = sum(1 for _, failed in self._failures if failed == address)
        return len(self._failures) >= FAILURES_MAX or here >= FAILURES_PER_ADDRESS_MAX


def _refusal(status: int, reason: str, message: str) -> web.Response:
    return web.json_response({"error": message, "reason": reason}, status=status)


def _read_request(body: bytes, remote: str) -> JoinRequest:
    try:
        fields = json.loads(body)
        texts = {name: fields[name] for name in ("token_id", "secret", "node", "csr")}
        if not are_strings(texts.values()):
            raise TypeError
        secret, csr = bytes.fromhex(texts["secret"]), texts["csr"].encode()
        if is_too_old(str(fields.get("features", ""))):
            raise JoinRejectedError("unusable", f"{too_old_reason('the joining agent')}. The token was not used")
        certificate, renewal_csr = (fields.get(name, "").encode() for name in ("certificate", "renewal_csr"))
        whereabouts = whereabouts_of(fields, remote)
        clock_ms = int(fields["clock_ms"])
        return JoinRequest(
            texts["token_id"], secret, texts["node"], csr, whereabouts, certificate, renewal_csr, clock_ms
        )
    except (AttributeError, OverflowError, ValueError, TypeError, KeyError, RecursionError) as error:
        raise JoinRejectedError("unusable", "the join request cannot be read: use the same version of spore") from error
