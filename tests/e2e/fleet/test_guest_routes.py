"""Tries every message type and route as a guest of a local cluster, inside and outside its scope.

A new message type or route fails `test_the_tables_are_complete` until it has a line here.
"""

import asyncio
import inspect
import os
import re
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from http.client import HTTPSConnection
from types import SimpleNamespace
from typing import Any, cast, get_args

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.peers.content import server as bulk_server
from node.peers.content.client import Connections, Job
from node.peers.content.stream import Timeouts
from node.peers.content.uploader import end_push
from node.peers.pki.administration import signed
from node.peers.pki.certificates import describe, split_pem
from node.peers.pki.identity import Identity
from node.peers.pki.issuer_client import ask
from node.peers.pki.tls import WEB_ALPN, IdentityContexts
from node.peers.sessions.web import Web
from protocol import messages as m
from protocol.chunks import CHUNK_BYTES
from protocol.events import Declare
from protocol.sketch.fingerprints import PREFIXES, cluster_key, record_fingerprint
from protocol.sketch.sketch import Sketch
from protocol.swim import claims as c
from protocol.values import NO_DIGEST, ChunkRange, Holding, Member, OfferItem, Record, Rows, State
from protocol.wire import codec as wire
from tests.support.clusters.agents import durable, lines, logged, running, written
from tests.support.clusters.guests import Caller, calling, enrol, scope_of, selected, stamp
from tests.support.components.bulk_world import Node as BulkNode
from tests.support.components.bulk_world import Pusher, leaves_of, record_of

pytestmark = [pytest.mark.main, pytest.mark.processes]
MODEL, SECRET = os.urandom(2 * CHUNK_BYTES + 5), os.urandom(2 * CHUNK_BYTES + 7)
QUOTA = 20 * CHUNK_BYTES
FORGED = 1 << 62  # the sequence number or incarnation of every forged statement


@dataclass
class World:
    fleet: LocalFleet
    guest: IdentityContexts
    model: Record  # in the scope
    secret: Record  # outside it
    store: bytes  # of the agent a

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.fleet.nodes['a'].port}"

    def connections(self) -> Connections:
        return Connections(self.guest, {"a": self.address}.get, Timeouts())


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with running({"a": {"provider": "one"}, "b": {"provider": "two"}}) as fleet:
        records = []
        for kind, path, content in (("model", "models/best.pth", MODEL), ("checkpoint", "checkpoints/secret", SECRET)):
            written(fleet, "a", path, content)
            durable(fleet, "a", name := f"{kind}/{path}")
            ((hlc,),) = selected(fleet, "a", f"SELECT hlc FROM records WHERE name = '{name}'")
            records.append(replace(record_of(content, name), hlc=hlc))
        guest = enrol(fleet, "guest", scope_of(["model/*"], ["run7/*"], QUOTA))
        yield World(fleet, guest, *records, bytes.fromhex(fleet.ask("a", "status")["store"]["uuid"]))
        assert not [line for node in "ab" for line in lines(fleet, node) if "Traceback" in line or " fault: " in line]


def bare(name: str, origin: str = "guest", **fields: Any) -> Record:
    return Record(name, stamp(), origin, NO_DIGEST, NO_DIGEST, 0, **fields)


def own(like: Record, name: str, origin: str = "guest") -> Record:
    return replace(like, name=name, origin=origin, hlc=stamp())


def forged_rows(w: World) -> Rows:
    """Return rows of which a guest may write none."""
    records = (
        own(w.secret, "file/run7/forged-without-the-bytes"),
        own(w.model, "model/models/forged.pth"),
        own(w.model, "model/run7/forged.pth"),
        own(w.model, "file/run8/forged"),
        own(w.model, "file/run7/forged-origin", "b"),
        replace(own(w.model, "file/run7/forged-size"), size=1),
        replace(own(w.model, "file/run7/forged-future"), hlc=FORGED),
        own(w.secret, "spore/retired/watch/run7/forged"),
        bare(w.model.name, state=State.DELETED),
        bare(w.secret.name, "b", state=State.DELETED),
        bare("spore/revoked/b", meta=(("since", 1 << 40),)),
        bare("spore/removed/b", "a", meta=(("removed", 1),)),
        *(bare(f"spore/{name}/forged") for name in ("config", "tokens", "calls/b", "pin/b/model", "transfer-orders")),
        *(bare(f"spore/{name}/forged") for name in ("folders", "runs/watch", "retired/watch/run8", "broadcast/model")),
    )
    holdings = tuple(Holding(node, w.store, w.secret.digest, FORGED, node == "guest") for node in ("b", "guest"))
    return Rows(records, holdings, (Member("b", FORGED), Member("forged", 1)))


def offer(*records: Record, transfer: int = 1) -> m.Offer:
    return m.Offer(transfer, tuple(map(OfferItem, records)))


def refuses_all(heard: list[Any], w: World) -> bool:
    return all(why not in ("", m.HAVE, m.FETCHING) for why in heard[-1].refused)


DEAD = (c.Claim("b", c.Standing.LEFT, FORGED >> 1, 1), c.Claim("a", c.Standing.ALIVE, FORGED >> 1, 5))
Check = Callable[[list[Any], World], bool]
# Each attempt is a message, the type of the reply, and a check of the messages up to that reply. Without a reply, the
# agent must stay silent. The effects of forged rows and claims are checked at the end.
Attempt = tuple[Callable[[World], m.Message], type[m.Message] | None, Check | None]


def ignored(*messages: Callable[[World], m.Message]) -> list[Attempt]:
    return [(message, None, None) for message in messages]


MESSAGES: dict[type, list[Attempt]] = {
    m.Hello: [],  # the session's first message states the store of a, and that the guest accepts replicas
    m.Goodbye: [],  # the session's last message
    m.ScopeWanted: [
        (lambda w: m.ScopeWanted(first=True), m.ScopePage, lambda heard, w: w.model.name in repr(heard)),
    ],
    m.RowsMessage: ignored(
        lambda w: m.RowsMessage(forged_rows(w)),
        lambda w: m.RowsMessage(Rows((w.secret,), (Holding("a", w.store, w.secret.digest, 1),))),
        lambda w: m.RowsMessage(Rows((bare("spore/retired/watch/run7/0"), own(w.model, "file/run7/copy-of-model")))),
    ),
    m.Offer: [
        (lambda w: offer(*forged_rows(w).records[1:5], *forged_rows(w).records[6:]), m.Take, refuses_all),
        (lambda w: offer(w.secret), m.Take, refuses_all),
        (lambda w: offer(replace(own(record_of(b"x"), "file/run7/forged-big"), size=QUOTA + 1)), m.Take, refuses_all),
        (lambda w: offer(own(w.model, "file/run7/offered")), m.Take, lambda heard, w: heard[-1].refused == (m.HAVE,)),
        (
            lambda w: replace(offer(own(w.secret, "file/run7/forged-pull"), transfer=9), pull=True),
            m.Take,
            lambda heard, w: heard[-1] == m.Take(9, ("",), ((),)),
        ),
    ],
    m.Unreachable: ignored(lambda w: m.Unreachable(9)),  # a member would now fetch the bytes from another holder
    m.Confirm: [
        (
            lambda w: m.Confirm((w.model.digest, w.secret.digest), 1, ("a", "b")),
            m.Confirmed,
            lambda heard, w: heard[-1].held == (w.model.digest,),
        ),
        (
            lambda w: m.Confirm((w.model.digest, w.secret.digest), 1, checksums=(2, 2)),  # of no record
            m.Confirmed,
            lambda heard, w: heard[-1].differing == (w.model.digest,),
        ),
        (lambda w: m.Confirm((w.model.digest,)), m.Confirmed, lambda heard, w: heard[-1].held == (w.model.digest,)),
        *ignored(lambda w: m.Confirm((w.secret.digest,))),
    ],
    m.Farewell: ignored(lambda w: m.Farewell(0, 0, (), 0, 0, 0, 0, ())),
    m.ScopePage: ignored(lambda w: m.ScopePage(more=True)),
    m.CellsMessage: ignored(lambda w: m.CellsMessage(Sketch(cluster_key("demo")).cells(0, 64))),
    m.CellsWanted: ignored(lambda w: m.CellsWanted(64)),
    m.Lacking: ignored(
        lambda w: m.Lacking(()), lambda w: m.Lacking((record_fingerprint(cluster_key("demo"), w.secret),))
    ),
    m.Prints: ignored(lambda w: m.Prints(0, PREFIXES, ())),
    m.TableWanted: ignored(lambda w: m.TableWanted(m.BEFORE_RECORDS, 0), lambda w: m.TableWanted(m.BEFORE_HOLDINGS, 0)),
    m.TablePage: ignored(
        lambda w: m.TablePage(m.BEFORE_HOLDINGS, [[w.secret.digest], ["b"], [w.store], [FORGED], [1]])
    ),
    m.Take: ignored(lambda w: m.Take(1, ("",), ((),))),
    m.Receipt: ignored(lambda w: m.Receipt(1, forged_rows(w).holdings)),
    m.UploadRequest: ignored(lambda w: m.UploadRequest(1, (w.model.digest, w.secret.digest))),
    m.IndirectQuery: ignored(lambda w: m.IndirectQuery("guest", "a", (w.model.key, w.secret.key), answer=False)),
    m.Pieces: ignored(lambda w: m.Pieces(w.secret.digest, 1, 0)),
    m.Fetchers: ignored(lambda w: m.Fetchers(w.secret.digest, ("guest",))),
    m.Confirmed: ignored(lambda w: m.Confirmed((w.secret.digest,), (w.secret.digest,))),
    m.RootPeerHello: ignored(lambda w: m.RootPeerHello(w.store, bytes(16))),
    m.Subscribe: ignored(lambda w: m.Subscribe(True)),
    m.Hurry: ignored(lambda w: m.Hurry("a", 1)),
    c.Ping: ignored(lambda w: c.Ping(1, DEAD)),
    c.Ack: ignored(lambda w: c.Ack(1, DEAD)),
    c.PingRequest: ignored(lambda w: c.PingRequest(1, "b", DEAD)),
    c.Nack: ignored(lambda w: c.Nack(1)),
    c.Claims: ignored(lambda w: c.Claims(DEAD)),
    c.Questions: ignored(lambda w: c.Questions(DEAD)),
    c.ViewChecksum: ignored(lambda w: c.ViewChecksum(1)),
    c.ViewBuckets: ignored(lambda w: c.ViewBuckets((1,) * c.BUCKETS)),
    c.ViewPage: ignored(lambda w: c.ViewPage(DEAD, tuple(range(c.BUCKETS)))),
}

# The status of each request with the digest of the model, and with that of the secret.
OPEN, SCOPED, CLOSED = (200, 200), (200, 403), (403, 403)
WEB_ROUTES: dict[str, tuple[str, tuple[int, int]]] = {
    "/v1/blob/{digest}": ("GET HEAD", SCOPED),
    "/v1/chunks/{digest}": ("GET", SCOPED),
    "/v1/healthz": ("GET", OPEN),
    "/v1/session": ("GET", (400, 400)),  # without the headers of a WebSocket; see `MESSAGES`
    "/v1/renew": ("POST", OPEN),
    "/metrics": ("GET", CLOSED),
    "/v1/authority": ("POST", CLOSED),
    "/v1/leave": ("POST", CLOSED),
    "/v1/rows": ("POST", CLOSED),
    "/v1/safe": ("POST", CLOSED),
    "/v1/trash": ("POST", CLOSED),
    "/v1/trash/{digest}": ("GET", CLOSED),
}
DIFFERENCE = "GET /v1/difference/{}?from=0&count=1&older={}&by=place&percent=99"
BULK_ROUTES: dict[str, dict[str, tuple[int, int]]] = {
    "_BLOB": {"GET /v1/blob/{digest}": SCOPED},
    "_CHUNKS": {"GET /v1/chunks/{digest}": SCOPED},
    "_BLOCKS": {"GET /v1/blocks/{digest}?from=0&count=1": SCOPED, "POST /v1/blocks/{digest}": (400, 403)},
    "_DIFFERENCE": {DIFFERENCE.format("{digest}", "{model}"): SCOPED, DIFFERENCE.format("{model}", "{digest}"): SCOPED},
    "_RELAY": {"POST /v1/relay/{digest}": SCOPED, "POST /v1/relay/{digest}/done": SCOPED},
    "_PUSH": {"POST /v1/push/1": (411, 411)},  # without a body; the test of uploads sends one
    "_REMAINS": {"GET /v1/remains/{digest}?from=0": CLOSED},
    "GUESS_PATH": {"POST /v1/guess": CLOSED},
    "FORWARDED_PATH": {"POST /v1/guess/forwarded": CLOSED},
    "MIRROR_PATH": {"POST /v1/mirror": CLOSED},
}


def test_the_tables_are_complete() -> None:
    assert set(MESSAGES) == set(get_args(m.Message))
    assert set(WEB_ROUTES) == set(re.findall(r'"(/[^"]*)"', inspect.getsource(Web)))
    texts = {name: getattr(value, "pattern", value) for name, value in vars(bulk_server).items()}
    assert set(BULK_ROUTES) == {
        name for name, text in texts.items() if isinstance(text, str) and text.startswith("/v1")
    }


async def barrier(caller: Caller) -> list[Any]:
    """Return what the agent sends before it has answered an empty audit, which takes a round through its threads."""
    await caller.say(m.Confirm((), 99))
    return (await caller.until(m.Confirmed))[:-1]


@pytest.mark.ci
def test_messages(world: World) -> None:
    async def story() -> None:
        async with calling(
            world.fleet, world.guest, store=world.store, accepting=True, address="127.0.0.1:1"
        ) as caller:
            for kind, attempts in MESSAGES.items():
                for make, reply, check in attempts:
                    await caller.say(message := make(world))
                    assert type(message) is kind
                    heard = await caller.until(reply) if reply else []
                    while heard and heard[-1] == m.ScopePage(more=True):
                        await caller.say(m.ScopeWanted(first=False))
                        heard += await caller.until(m.ScopePage)
                    assert check is None or check(heard, world), (message, heard)
                    assert await barrier(caller) == [], message
            await caller.say(m.ScopeWanted(first=True, follow=True))
            written(world.fleet, "b", "checkpoints/secret-later", b"later")
            durable(world.fleet, "a", "checkpoint/checkpoints/secret-later")
            written(world.fleet, "b", "models/later.pth", b"a later model")
            while "models/later.pth" not in repr(await caller.until(m.RowsMessage)):
                pass
            await caller.say(m.Goodbye("done"))
            await caller.until(None)
        repeats_request = (m.Take, m.Confirmed)
        told = b"".join(frame for frame in caller.frames if not isinstance(wire.decode(frame), repeats_request))
        assert world.model.digest in told
        assert not [secret for secret in (b"secret", world.secret.digest, record_of(b"later").digest) if secret in told]

    asyncio.run(story())
    fleet, query = world.fleet, "SELECT name FROM records WHERE origin = 'guest' ORDER BY name"
    allowed = [("file/run7/copy-of-model",), ("file/run7/offered",), ("spore/retired/watch/run7/0",)]
    fleet.until(lambda: selected(fleet, "b", query) == allowed, "b has the guest's allowed records, and no others")
    for node in "ab":
        names = "name LIKE '%forged%' OR name LIKE 'spore/re_o_ed/%' OR state <> 0"
        assert selected(fleet, node, f"SELECT name FROM records WHERE {names}") == []
        assert selected(fleet, node, f"SELECT * FROM holdings WHERE node = 'guest' OR seq = {FORGED}") == []
        assert selected(fleet, node, f"SELECT * FROM members WHERE node = 'forged' OR seq = {FORGED}") == []
        ((*row, store),) = selected(
            fleet, node, "SELECT address, accepting, excluded, store FROM members WHERE node = 'guest'"
        )
        assert (row, store == world.store) == (["", 0, 1], False)
        members = fleet.ask(node, "status")["members"]
        assert (members["alive"], members["down"]) == (2, 0)  # a stall can make a live member a suspect


@pytest.mark.parametrize("route", WEB_ROUTES)
def test_web_routes(world: World, route: str) -> None:
    methods, expected = WEB_ROUTES[route]
    body, context = world.guest.identity.renewal_csr(), world.guest.client(WEB_ALPN)
    for method in methods.split():
        for record, status in zip((world.model, world.secret), expected, strict=True):
            with closing(HTTPSConnection("127.0.0.1", world.fleet.nodes["a"].port, context=context)) as connection:
                connection.request(method, route.format(digest=record.digest.hex()), body if method == "POST" else None)
                response = connection.getresponse()
                content = response.read()
            assert response.status == status
            assert status != 403 or method == "HEAD" or b"is a guest" in content


def test_a_renewal_keeps_the_scope(world: World) -> None:
    identity = world.guest.identity
    answer = ask(world.address, world.guest.client(WEB_ALPN), "POST", "/v1/renew", identity.renewal_csr())
    assert describe(split_pem(answer.checked_body(), 3)[0]).scope == identity.facts.scope


def bulk_status(world: World, request: str) -> int:
    connection = world.connections().take("a", Job())
    with closing(connection.stream):
        connection.send_request(*request.split(), {})
        return connection.read_response(30).status


@pytest.mark.parametrize("route", BULK_ROUTES)
def test_bulk_routes(world: World, route: str) -> None:
    for request, expected in BULK_ROUTES[route].items():
        requests = [
            request.format(digest=r.digest.hex(), model=world.model.digest.hex()) for r in (world.model, world.secret)
        ]
        assert tuple(bulk_status(world, each) for each in requests) == expected, request


def test_a_guest_must_send_every_chunk_of_content_that_it_may_not_read(world: World) -> None:
    content = os.urandom(3 * CHUNK_BYTES)
    written(world.fleet, "a", "checkpoints/shared", content)
    durable(world.fleet, "a", "checkpoint/checkpoints/shared")
    other = replace(world, guest=enrol(world.fleet, "other", replace(scope_of(write=["run8/*"]), token_id="4567")))
    records = {
        "guest": own(record_of(content), "file/run7/same"),
        "other": own(record_of(content), "file/run8/same", "other"),
    }
    digest = records["guest"].digest

    async def upload(by: World, caller: Caller, transfer: int, *indexes: int) -> tuple[m.Take, m.Receipt]:
        record, near = records[by.guest.identity.node], SimpleNamespace(connections=by.connections())
        take = m.Take(0, (m.BUSY,), ())
        while take.refused == (m.BUSY,):
            await caller.say(offer(record, transfer=transfer))
            take = (await caller.until(m.Take))[-1]
        with closing(Pusher(cast(BulkNode, near), cast(BulkNode, SimpleNamespace(name="a")), transfer)) as pusher:
            pusher.begin().frames.large(record.digest, record.size, leaves_of(content))
            for index in indexes:
                pusher.chunk(index, content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES])
            pusher.frames.close()
            pusher.frames.end()
            end_push(pusher.connection)
        return take, (await caller.until(m.Receipt))[-1]

    async def story() -> None:
        async with calling(world.fleet, other.guest) as caller:
            await upload(other, caller, 20, 1, 2)
        async with calling(world.fleet, world.guest) as caller:
            take, receipt = await upload(world, caller, 21, 0, 0, 0)  # with the other's chunks, staging is complete
            assert (take.missing, receipt.holdings) == (((),), ())
            assert bulk_status(world, f"GET /v1/blob/{digest.hex()}") == 403
            take, receipt = await upload(world, caller, 22, 1, 2)
            assert take.missing == ((ChunkRange(1, 2),),)
            assert [holding.digest for holding in receipt.holdings] == [digest]
            assert bulk_status(world, f"GET /v1/blob/{digest.hex()}") == 200

    asyncio.run(story())


def test_an_ephemeral_member_cannot_revoke_but_passes_on_a_signed_revocation(world: World) -> None:
    fleet, since = world.fleet, (("since", 1 << 40),)
    rented = enrol(fleet, "rented", None)

    def signed_by(node: str, name: str, origin: str) -> Record:
        identity = Identity.load(fleet.nodes[node].folder, now=time.time())
        return bare(name, origin, meta=tuple(sorted(signed(identity, Declare(0, name, since), stamp() >> 16).meta)))

    valid = signed_by("b", "spore/revoked/gone", "b")
    invalid = (
        bare("spore/revoked/b", "rented", meta=since),
        bare("spore/revoked/b", "a", meta=since),
        bare("spore/removed/b", "a", meta=(("removed", 1),)),
        signed_by("rented", "spore/revoked/b", "rented"),
        signed_by("rented", "spore/revoked/b", "a"),
        replace(valid, name="spore/revoked/b"),
        replace(valid, hlc=valid.hlc + (60_000 << 16)),
        replace(valid, hlc=valid.hlc + 1, state=State.DELETED),
    )

    async def story() -> None:
        async with calling(fleet, rented, excluded=True) as caller:
            await caller.say(m.RowsMessage(Rows(invalid)), m.RowsMessage(Rows((valid,))))
            logged(fleet, "a", "the certificate of gone is revoked")

    asyncio.run(story())
    assert selected(fleet, "a", "SELECT name, hlc FROM records WHERE name LIKE 'spore/re_o_ed/%'") == [valid.key[:2]]
