"""A test bench for one `NodeCore`, with an in-memory catalog and a manual clock.

`Log` and `Commit` effects stay in flight until the test calls `settle` or `fail`, so a test can assert exactly what is
sent before and after a commit. The test plays all peers.
"""

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Any, get_args

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS
from protocol.core import NodeCore
from protocol.fleet import Fleet, Host
from protocol.gossip.features import FEATURES
from protocol.gossip.members import WAKE
from protocol.replication.pending import PendingReplication
from protocol.sketch.cells import PREFIX_CELLS
from protocol.swim import claims
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import Batch, ChunkRange, Digest, Holding, Member, OfferItem, Place, Record, Rows, StoreId
from simulations.engine.manifest import MemoryCatalog

NOW = 1_760_000_000_000  # October 2025
NAMES = ("alpha", "beta", "gamma", "delta", "epsilon", "zeta")


def digest(number: int) -> Digest:
    return number.to_bytes(4, "big") * 8


def store_of(node: str) -> StoreId:
    return node.encode().ljust(16, b".")


def place(path: str, number: int, private: bool = False, inode: int = 0, mtime_s: int = 1_750_000_000) -> Place:
    return Place(path, digest(number), 1, inode or number, 1_000 + number, mtime_s * 1_000_000_000, private)


def private(number: int) -> Place:
    return place(f".spore/versions/{digest(number).hex()}", number, private=True)


def record(name: str, number: int, origin: str = "beta", at_ms: int = NOW, **facts: Any) -> Record:
    return Record(
        name, at_ms << COUNTER_BITS, origin, digest(number), digest(number + 1_000_000), 1_000 + number, **facts
    )


def holding(
    node: str, number: int, seq: int = NOW << COUNTER_BITS, present: bool = True, store: StoreId = b""
) -> Holding:
    return Holding(node, store or store_of(node), digest(number), seq, present)


def member(node: str, **facts: Any) -> Member:
    stated = {"address": f"{node}:7946", "store": store_of(node), "accepting": True, "domain": "unspecified", **facts}
    return Member(node, NOW << COUNTER_BITS, **stated)


def fleet(*hosts: Host, **settings: Any) -> Fleet:
    """Return a fleet of six default hosts, in which the given hosts replace those of the same name."""
    known = {name: Host(name, address=f"{name}:7946") for name in NAMES}
    known |= {host.name: host for host in hosts}
    return Fleet("test", hosts=known, **settings)


def hello(node: str, fold: tuple[int, int], boot: int = 1, **facts: Any) -> m.Hello:
    incarnation = claims.first_incarnation(boot)
    return m.Hello("test", member(node, **facts), boot, fold, incarnation, boot, "", " ".join(FEATURES))


class Bench:
    """One node's core, its catalog and its uncommitted effects."""

    def __init__(self, node: str = "alpha", of: Fleet | None = None, store: StoreId = b"", boot: int = 1) -> None:
        self.node = node
        self.store = store or store_of(node)
        self.fleet = of or fleet()
        self.catalog = MemoryCatalog("test", node)
        self.now_ms = NOW
        self.effects: list[f.Effect] = []  # all effects so far
        self._under_way: list[f.Log | f.Commit] = []
        self._boots: dict[str, int] = {}
        self.gone: dict[str, None] = {}  # peers that answer no probe any more
        self.heard: list[m.Message] = []  # SWIM messages, which `handle` filters out
        self.core = NodeCore(node, self.store, self.fleet, self.catalog, Random(0), boot)

    # --- events ---

    def handle(self, event: e.Event) -> list[f.Effect]:
        """Return the effects of an event without SWIM messages. Peers answer probes automatically."""
        out = []
        for effect in self.core.handle(event, self.now_ms):
            if isinstance(effect, f.Send) and isinstance(effect.message, get_args(claims.Message)):
                out += self._answer(effect.peer, effect.message)
            elif not (isinstance(effect, f.SetTimer) and effect.token == WAKE):
                out.append(effect)
        self.effects += out
        self._under_way += [effect for effect in out if isinstance(effect, f.Log | f.Commit)]
        return out

    def _answer(self, peer: str, message: m.Message) -> list[f.Effect]:
        self.heard.append(message)
        if peer in self.gone:
            return []
        if isinstance(message, claims.Ping):
            return self.handle(e.Received(peer, claims.Ack(message.number)))
        if isinstance(message, claims.PingRequest):
            answer = claims.Nack if message.target in self.gone else claims.Ack
            return self.handle(e.Received(peer, answer(message.number)))
        return []

    def settle(self) -> list[f.Effect]:
        """Complete all commits, including those that they trigger, and return the effects."""
        out: list[f.Effect] = []
        while self._under_way:
            out += self.handle(self.write_unreported())
        return out

    def write_unreported(self) -> e.Durable:
        """Write the commits in flight, so that the core can read their rows. Return the event that reports it."""
        group, self._under_way = self._under_way, []
        self.catalog.apply([effect.batch for effect in group if isinstance(effect, f.Commit)])
        return e.Durable(group[-1].seq)

    def fail(self, error: str = "no space left on device") -> list[f.Effect]:
        """Fail all commits in flight."""
        group, self._under_way = self._under_way, []
        return self.handle(e.DurableFailed(group[0].seq, group[-1].seq, error))

    def done(self, event: e.Event) -> list[f.Effect]:
        """Return the effects of an event and of its commits."""
        return self.handle(event) + self.settle()

    def tick(self, after_ms: int = 1_000) -> list[f.Effect]:
        self.now_ms += after_ms
        return self.done(e.Timer("tick"))

    # --- setup and peers ---

    def boot(self, pending: Sequence[f.Entry] = (), last_hlc: int = 0, accepting: bool = True) -> Bench:
        """Boot with free disk space, and commit the node's member row."""
        self.done(e.Boot(tuple(pending), last_hlc))
        self.done(e.DiskChanged(accepting, True, 1 << 40, 1 << 30))
        self.done(e.RootKnown())
        return self

    def connect(self, *nodes: str, **facts: Any) -> Bench:
        """Open sessions with these nodes, which have the same rows and accept replicas."""
        for node in nodes:
            if node in self.gone:  # it restarts
                del self.gone[node]
                self._boots[node] = self._boots.get(node, 1) + 1
            fold = self.catalog.sketch().fold()
            self.done(e.SessionUp(node, hello(node, fold, self._boots.get(node, 1), **facts)))
        return self

    def compares(self, *peers: str, rows: Sequence[Record] = ()) -> None:
        """Have peers send the sketch of this node's rows and these further ones."""
        theirs = MemoryCatalog(self.fleet.cluster, "peer")
        theirs.apply([*map(Batch, self.catalog.rows_pages(1_000)), Batch(Rows(tuple(rows)))])
        for peer in peers:
            self.done(e.Received(peer, m.CellsMessage(theirs.sketch().cells(0, PREFIX_CELLS))))

    def loses(self, node: str) -> list[f.Effect]:
        """Kill a peer, advance until it counts as dead, and return the effects."""
        self.gone[node] = None
        out = self.done(e.SessionDown(node, "it was killed"))
        for _ in range(120):
            if not self.core.members.is_alive(node):
                return out
            out += self.tick()
        raise AssertionError(f"{node} still counts as alive after two minutes")

    def has(self, *rows: Record | Holding | Member, places: Sequence[Place] = ()) -> Bench:
        """Insert rows and places as if they had been committed before the test."""
        self.catalog.apply([Batch(rows_of(*rows), tuple(places))])
        return self

    def hears(self, peer: str, message: m.Message) -> list[f.Effect]:
        return self.handle(e.Received(peer, message))

    def told(self, peer: str, *rows: Record | Holding | Member) -> list[f.Effect]:
        """Receive rows from a peer and commit them."""
        return self.done(e.Received(peer, m.RowsMessage(rows_of(*rows))))

    # --- common scenarios ---

    def put(
        self, name: str, number: int, request: int = 0, watched: bool = True, mtime_s: int = 1_750_000_000, **facts: Any
    ) -> e.Put:
        """Return a `Put` for a watched file with a private copy, or for data from the command line."""
        path = name.partition("/")[2]
        return e.Put(
            request,
            name,
            digest(number),
            digest(number + 1_000_000),
            1_000 + number,
            0o644,
            facts.pop("source", f.PrivateCopy(private(number))),
            place(path, number, mtime_s=mtime_s) if watched else None,
            **facts,
        )

    def accepted(self, name: str, number: int, **facts: Any) -> Record:
        """Put an artifact, commit it, and return its record."""
        out = self.done(self.put(name, number, **facts))
        return next(effect.entry.record for effect in out if isinstance(effect, f.Log))

    def receipt(self, peer: str, *records: Record, transfer: int = 0) -> list[f.Effect]:
        """Have a peer acknowledge these records. A peer that got no offer already holds them."""
        holdings = tuple(Holding(peer, store_of(peer), r.digest, self.now_ms << COUNTER_BITS) for r in records)
        offer = self.offer_of(peer, *records)
        if offer is not None or transfer:
            return self.done(e.Received(peer, m.Receipt(transfer or offer.transfer, holdings)))
        return self.told(peer, *holdings) + self.has_already(peer, *records)

    def has_already(self, peer: str, *records: Record) -> list[f.Effect]:
        """Have a peer answer its last offer of these records, if any, with `have`."""
        offer = self.offer_of(peer, *records)
        if offer is None:
            return []
        count = len(offer.parcels)
        return self.done(e.Received(peer, m.Take(offer.transfer, (m.HAVE,) * count, ((),) * count)))

    def offer_of(self, peer: str, *records: Record) -> m.Offer | None:
        """Return the last offer of these records to a peer."""
        keys = {record.key for record in records}
        offers = [offer for to, offer in sent(self.effects, m.Offer) if to == peer]
        return next((o for o in reversed(offers) if keys <= {item.record.key for item in o.parcels}), None)

    def offer(self, peer: str, *records: Record, transfer: int = 7) -> list[f.Effect]:
        """Receive a peer's offer of these records, and return the effects."""
        return self.hears(peer, m.Offer(transfer, tuple(OfferItem(r) for r in records)))

    def arrives(self, peer: str, *records: Record, transfer: int = 7) -> list[f.Effect]:
        """Run a transfer until its data is in staging and its records are committed. Returns the last effects."""
        self.offer(peer, *records, transfer=transfer)
        self.handle(e.Reserved(peer, transfer, ((),) * len(records), ("",) * len(records)))
        return self.done(e.Arrived(peer, transfer, records))

    def holds_from(self, peer: str, *records: Record, transfer: int = 7) -> list[f.Effect]:
        """Run a whole transfer from a peer, up to the committed holding."""
        (publish,) = only(self.arrives(peer, *records, transfer=transfer), f.Publish)
        done = tuple((item.record, self.published_at(item)) for item in publish.items)
        return self.done(e.Published(publish.op, done))

    def published_at(self, item: f.Publication) -> Place:
        path = item.path or f".spore/versions/{item.record.digest.hex()}"
        return Place(path, item.record.digest, 1, 99, item.record.size, 1, private=item.path is None)


def named(record: Record, path: str) -> f.Publication:
    """Return the publication of an artifact at a path that the manifest does not list."""
    return f.Publication(record, path, beside=f"peers/{record.name}")


def rows_of(*rows: Record | Holding | Member) -> Rows:
    return Rows(
        tuple(row for row in rows if isinstance(row, Record)),
        tuple(row for row in rows if isinstance(row, Holding)),
        tuple(row for row in rows if isinstance(row, Member)),
    )


def only[Kind: f.Effect](effects: Sequence[f.Effect], *kinds: type[Kind]) -> list[Kind]:
    """Return the effects of these types, in order."""
    return [effect for effect in effects if isinstance(effect, kinds)]


def without(effects: Sequence[f.Effect], *kinds: type[f.Effect]) -> list[f.Effect]:
    return [effect for effect in effects if not isinstance(effect, kinds)]


def sent(effects: Sequence[f.Effect], kind: type[m.Message]) -> list[tuple[str, Any]]:
    """Return the sent messages of a type, each with its receiver."""
    return [(effect.peer, effect.message) for effect in only(effects, f.Send) if isinstance(effect.message, kind)]


def offers(effects: list[f.Effect]) -> list[tuple[str, tuple[Record, ...]]]:
    return [(peer, tuple(p.record for p in offer.parcels)) for peer, offer in sent(effects, m.Offer)]


def transfer_to(alpha: Bench, peer: str) -> int:
    """Return the transfer number of the last offer to a peer."""
    return [offer.transfer for to, offer in sent(alpha.effects, m.Offer) if to == peer][-1]  # type: ignore[no-any-return]


def offered_to(alpha: Bench, made: Record) -> list[str]:
    """Return the receiver of each offer of a version, in order."""
    return [peer for peer, records in offers(alpha.effects) if made in records]


def take(alpha: Bench, peer: str, *missing: tuple[ChunkRange, ...]) -> list[f.Effect]:
    gaps = missing or ((),)
    return alpha.hears(peer, m.Take(transfer_to(alpha, peer), ("",) * len(gaps), gaps))


def pending_of(alpha: Bench, made: Record) -> PendingReplication | None:
    return alpha.core.backlog.open.get(made.key)


def takes(effects: list[f.Effect]) -> list[m.Take]:
    return [take for _, take in sent(effects, m.Take)]


def refusal(effects: list[f.Effect]) -> str:
    """Return the refusal of a single offered item. Fails if there was any other effect."""
    (take,) = takes(effects)
    ((why,), (missing,)) = take.refused, take.missing
    assert missing == ()
    assert only(effects, f.Reserve) == []
    return why


def large(name: str, number: int, **facts: Any) -> Record:
    return replace(record(name, number, **facts), size=SMALL_BYTES + 1)


def commits(effects: list[f.Effect]) -> list[Batch]:
    return [commit.batch for commit in only(effects, f.Commit)]
