"""Giving up copies held for others: when others fill the disk, at once; when there are more than policy wants, late;
when newer ones of their series have taken their place (see copies/series.py), all but one, soon.

1. This node, in a sweep: a copy may go that it made for others, that is not pinned or owed here, and that no mate of
   its store states as well.
2. It asks one node of every other store that holds with `Confirm`.
3. Each looks at its file, promises to keep it for a while, and answers `Confirmed`.
4. If those that confirmed make it durable without us, the withdrawal is committed, then told, then the files go.

Of two that want to give up the same content the first in name order may; the other confirms, and so keeps it. While the
nodes go by different hosts files nothing is given up, for the other file may want it. So the last copies never go: what
goes is durable by copies that were looked at a moment before, and that stay for longer than this takes.

Of a series the origin is asked as well, and everybody who is asked must say that they will make no new copy. An older
release, a node that knows of fewer newer ones, and an origin where it is still at risk do not say so: then all stay.
The origin's own copy goes in the same way only where its put has asked for that (`ROTATED_MARK`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest

from protocol.context import Context
from protocol.effects import CheckHeld
from protocol.events import HeldChecked
from protocol.gossip.members import Membership
from protocol.messages import Confirm, Confirmed
from protocol.placement.ranking import PlacementCandidate, candidate_of, durable, unranked
from protocol.replication.deletion import Deletions
from protocol.replication.pending import ReplicationBacklog
from protocol.transfers.inbound import Inbound
from protocol.values import ROTATED_MARK, Digest, Holding, NodeId, Record, StoreId

BATCH_MAX = 64  # contents asked about at once: one message to each holder
CANDIDATES_MAX = 10_000  # remembered of a sweep; the next one finds the rest
ASK_MS = 15_000  # a question not answered by then is given up: the copy stays
PROMISE_MS = 120_000  # how long a confirmed copy is kept: eight times as long as the question lives
PROMISES_MAX = 50_000  # beyond, nothing more is confirmed
RETRY_MS = 600_000  # what could not go is asked about again after this
TRIM_SWEEPS = 30  # a copy too many goes when nobody came or went for so many intervals


@dataclass(slots=True)
class Candidate:
    """A copy that may go. `wanted`: policy wants it here, so that only a full disk makes it go."""

    record: Record
    wanted: bool
    copies: int

    @property
    def order(self) -> tuple[bool, int, int, str]:
        return (self.wanted, -self.copies, -self.record.size, self.record.name)


@dataclass(slots=True)
class Asking:
    """A copy that is about to go, while its other holders are asked."""

    record: Record
    until_ms: int
    asked: dict[NodeId, None]
    spared: bool  # for its series, and nobody has said no: one other copy is enough
    confirmed: dict[StoreId, PlacementCandidate] = field(default_factory=dict)


class Eviction:
    """Decides which copies go, and confirms those of others."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, inbound: Inbound, deletions: Deletions
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.inbound = inbound
        self.series = inbound.policy.series
        self.deletions = deletions
        self.excess_bytes = 0  # what others have written too much of; 0 while the disk is no emergency
        self._freed_bytes = 0  # since the disk was looked at last
        self._candidates: dict[Digest, Candidate] = {}
        self._asking: dict[Digest, Asking] = {}
        self._promised = deletions.promised  # until when we keep what we confirmed
        self._retry: dict[Digest, int] = {}
        self._quiet_from_ms = 0  # nobody has come or gone since

    # --- facts ---

    def boot(self) -> None:
        self._quiet_from_ms = self.ctx.now_ms

    def stirred(self) -> None:
        """Somebody came or went, or another hosts file is in force: what is too many today may be needed tomorrow."""
        self._quiet_from_ms = self.ctx.now_ms

    def on_space(self, excess_bytes: int) -> bool:
        """The disk was looked at; whether an emergency has just begun."""
        begins = excess_bytes > 0 and not self.excess_bytes
        self.excess_bytes, self._freed_bytes = excess_bytes, 0
        if begins:
            self.ctx.report(
                "warning",
                "disk_emergency",
                f"{excess_bytes} bytes must be freed on this disk; evicting replicas that enough other nodes confirm",
            )
        return begins

    # --- candidates ---

    def begin(self) -> None:
        """A sweep begins: what it does not find again is no candidate any more."""
        self._candidates.clear()
        for digest in [digest for digest, until in self._retry.items() if until <= self.ctx.now_ms]:
            del self._retry[digest]

    def consider(self, record: Record, holdings: Iterable[Holding]) -> None:
        """A live record, read by the sweep, with its present holdings."""
        if len(self._candidates) >= CANDIDATES_MAX:
            return
        held = list(holdings)
        if not any(holding.node == self.ctx.node and holding.store == self.ctx.store for holding in held):
            return
        if not (self._is_time() or self.series.copies_needed(record)):
            return
        policy, wanted = self.inbound.policy, self.inbound.policy.wants(record)
        if (wanted and not self.excess_bytes) or record.digest in self._retry or not self._may_go(record.digest):
            return
        sharers = self.ctx.catalog.sharers(record.digest)  # under another name the same bytes may be wanted here
        wanted, outgrown = any(policy.wants(sharer) for sharer in sharers), self._is_outgrown(record.digest)
        stays = wanted or not self._is_time() or any(policy.is_target(sharer) for sharer in sharers)
        if stays and not (self.excess_bytes or outgrown):
            return
        stores = dict.fromkeys(holding.store for holding in held if self.members.is_alive(holding.node))
        if outgrown:
            stores.pop(self.backlog.origin_store(record), None)  # its user may remove it at any time
        others = len(stores) - (self.ctx.store in stores)
        if others >= (1 if outgrown else self.ctx.min_copies(record)):
            self._candidates[record.digest] = Candidate(record, wanted, len(stores))

    def _is_outgrown(self, digest: Digest) -> bool:
        """Whether newer ones have taken the place of these bytes, whatever their names."""
        return self.members.policies_agree() and all(map(self.series.is_outgrown, self.ctx.catalog.sharers(digest)))

    def _is_time(self) -> bool:
        if not self.members.policies_agree():
            return False
        interval_ms = self.ctx.fleet.routing.auto_sync_interval_seconds * 1000
        return bool(self.excess_bytes) or self.ctx.now_ms - self._quiet_from_ms >= TRIM_SWEEPS * interval_ms

    def _may_go(self, digest: Digest) -> bool:
        """Whether our copy of these bytes is one that we made for others, and that nobody here needs."""
        if digest in self._asking or not self.deletions.may_evict(digest):
            return False
        sharers = self.ctx.catalog.sharers(digest)
        if not sharers or any(self._ours(record) for record in sharers):
            return False
        return not self.inbound.publications.is_moving(digest)

    def _ours(self, record: Record) -> bool:
        kind, declarations = self.ctx.kind(record.name), self.inbound.policy.declarations
        kept = declarations.is_pinned(self.ctx.node, record.name)
        kept = kept or (kind is not None and declarations.is_broadcast(record, kind, self.ctx.host.role))
        own = record.origin == self.ctx.node and not (ROTATED_MARK in record.meta and self.series.is_outgrown(record))
        return own or kept or self.ctx.is_naming(record)

    # --- asking ---

    def tick(self) -> None:
        now = self.ctx.now_ms
        for digest in [digest for digest, until in self._promised.items() if until <= now]:
            del self._promised[digest]
        for digest in [digest for digest, asking in self._asking.items() if asking.until_ms <= now]:
            self._give_up(digest)
        if self._candidates and not self._asking:
            self._ask(self._next())

    def _next(self) -> list[Candidate]:
        """In an emergency as many as are needed, else as many as one message takes."""
        chosen: list[Candidate] = []
        size = self._freed_bytes
        for candidate in nsmallest(BATCH_MAX, self._candidates.values(), key=lambda each: each.order):
            if self.excess_bytes and size >= self.excess_bytes:
                break
            del self._candidates[candidate.record.digest]
            if self._may_go(candidate.record.digest) and self._needed(candidate):
                chosen.append(candidate)
                size += candidate.record.size
        return chosen

    def _needed(self, candidate: Candidate) -> bool:
        """Whether it still has to go: the emergency may be over since the sweep."""
        if self._is_time():
            return bool(self.excess_bytes) or not candidate.wanted
        return not candidate.wanted and self._is_outgrown(candidate.record.digest)

    def _ask(self, chosen: Sequence[Candidate]) -> None:
        questions: dict[NodeId, list[Digest]] = {}
        for candidate in chosen:
            digest = candidate.record.digest
            outgrown = self._is_outgrown(digest)
            nodes = dict.fromkeys([*self._other_holders(digest), *(self._origins(digest) if outgrown else ())])
            asked = {node: None for node in nodes if self.members.connect(node)}
            spared = outgrown and len(asked) == len(nodes)
            if outgrown and not (spared or self.excess_bytes):  # the others are being dialled
                self._retry[digest] = self.ctx.now_ms + ASK_MS
                continue
            for node in asked:
                questions.setdefault(node, []).append(digest)
            self._asking[digest] = Asking(candidate.record, self.ctx.now_ms + ASK_MS, asked, spared)
        for node in sorted(questions):
            self.ctx.send(node, Confirm(tuple(questions[node])))

    def _other_holders(self, digest: Digest) -> list[NodeId]:
        """One live node for each other store that states these bytes."""
        nodes: dict[StoreId, NodeId] = {}
        for holding in self.ctx.catalog.holdings(digest):
            if holding.store != self.ctx.store and holding.node in self.members.alive:
                nodes.setdefault(holding.store, holding.node)
        return sorted(nodes.values())

    def _origins(self, digest: Digest) -> list[NodeId]:
        """Who may have these bytes at risk, though it does not state them: also one that is away, and comes back."""
        origins = [record.origin for record in self.ctx.catalog.sharers(digest)]
        return [node for node in origins if node != self.ctx.node and self.members.is_around(node)]

    def on_confirmed(self, peer: NodeId, message: Confirmed) -> None:
        """A holder has looked, and keeps what it names; what it was asked and does not name, it does not promise."""
        named = dict.fromkeys(message.held)
        for digest in message.asked:
            asking = self._asking.get(digest)
            if asking is None or peer not in asking.asked:
                continue
            del asking.asked[peer]
            asking.spared = asking.spared and digest in message.spared
            if digest in named and peer in self.members.alive:
                candidate = candidate_of(self.members.alive[peer])
                asking.confirmed[candidate.store] = candidate
            if self._is_safe(asking):
                self._drop(asking)
            elif not asking.asked:
                self._give_up(digest)

    def _is_safe(self, asking: Asking) -> bool:
        """K over d by confirmed copies alone, the origin's and ours left out, for every name of these bytes. One is
        enough once all have spared them."""
        spared = asking.spared and not asking.asked and self._is_outgrown(asking.record.digest)
        for record in self.ctx.catalog.sharers(asking.record.digest):
            copies, candidates = 1 if spared else self.ctx.min_copies(record), self.backlog.candidates_of(record)
            origin = self.backlog.origin_store(record)
            others = [
                candidate
                for candidate in asking.confirmed.values()
                if origin != candidate.store and candidate.node != record.origin
            ]
            receipts = {candidate.store: candidate for candidate in others if not self.members.may_end(candidate.node)}
            if not durable(receipts, unranked(candidates, copies), candidates):
                return False
        return True

    def _give_up(self, digest: Digest) -> None:
        self._asking.pop(digest, None)
        self._retry[digest] = self.ctx.now_ms + RETRY_MS

    # --- dropping ---

    def _drop(self, asking: Asking) -> None:
        record = asking.record
        del self._asking[record.digest]
        if not (self.members.policies_agree() and self._may_go(record.digest)):
            return

        def report() -> None:
            self.ctx.report(
                "info", "copy_given_up", f"evicted {record.name}: enough other nodes confirmed their copies"
            )

        if self.deletions.evict(record.digest, asking.confirmed, report):
            self._freed_bytes += record.size

    # --- confirming ---

    def on_confirm(self, peer: NodeId, message: Confirm) -> None:
        """Somebody wants to give up copies: look at ours, and keep them for a while."""
        stays = [digest for digest in message.digests if self._stays(peer, digest)]
        self.ctx.emit(CheckHeld(peer, message.digests, tuple(stays)))

    def _stays(self, peer: NodeId, digest: Digest) -> bool:
        if self.inbound.stopping or self.members.may_end(self.ctx.node) or len(self._promised) >= PROMISES_MAX:
            return False
        if not any(h.node == self.ctx.node for h in self.ctx.catalog.holdings(digest)):
            return False
        if digest in self._asking:
            if self.ctx.node < peer:
                return False  # ours goes, if others confirm it
            self._give_up(digest)
        self._promised[digest] = self.ctx.now_ms + PROMISE_MS
        return True

    def on_held_checked(self, event: HeldChecked) -> None:
        """Our files were looked at: what is as it was is confirmed, if it is stated still."""
        held = tuple(
            digest
            for digest in event.held
            if digest in self._promised and any(h.node == self.ctx.node for h in self.ctx.catalog.holdings(digest))
        )
        if event.peer in self.members.sessions:
            self.ctx.send(event.peer, Confirmed(event.asked, held, tuple(filter(self._spares, event.asked))))

    def _spares(self, digest: Digest) -> bool:
        """Whether we make no new copy while there is one: not while it is at risk here, nor before we leave."""
        if (
            self.inbound.stopping
            or self.ctx.coming(digest)
            or self.backlog.of(digest)
            or self.backlog.has_pending(digest)
        ):
            return False
        sharers = self.ctx.catalog.sharers(digest)
        return self.series.is_known and bool(sharers) and all(map(self.series.copies_needed, sharers))
