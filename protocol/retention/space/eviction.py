"""Evicts replicas: at once in a disk emergency, after a long quiet period if there are more than policy wants, and
soon, down to one copy, if newer checkpoints of their series supersede them (see replication/series.py).
A replica that its user deleted (see deleted_replicas.py) is evicted as soon as another replica does not fit. A replica
that newer ones have displaced (see replication/windows.py) is evicted at once, except on the best-ranked holders.
A player keeps the models that it plays with even in an emergency: those that `newest: 1` would leave at their paths.

1. The sweep finds a candidate: a replica that is not pinned or pending here, and that no shared-root peer also holds.
2. This node sends its records and `Confirm` to one node of every other store that holds it. It sends nothing
   while the connected holders are too few for step 4, because that round would fail and delay the next one.
3. Each checks its file, promises to keep it for a while, and answers `Confirmed`.
4. If the confirmed copies alone are durable, this node commits and announces a retraction, then deletes its files.

If two nodes want to evict the same digest, the first in name order may; the other confirms and so keeps its copy.
Nothing is evicted while config hashes differ, because the other hosts file may want the copy. The last copies are
therefore never evicted: the remaining ones were just checked, and are promised for longer than the eviction takes.

For a series the origin is asked too, and every node asked must promise not to make a new copy. A node that knows fewer
newer checkpoints does not, nor does an origin where the version is still at risk. All copies then stay.
The origin evicts its own copy in this way only if the put asked for that (`ROTATED_MARK`).

An origin's surplus copy (see transfers/release.py) skips step 1, whatever the config hashes are, because a trainer may
need its space. A persistent origin evicts a part or a surplus copy only if a persistent holder has confirmed its own.
Steps 2 and 3 also precede the deletion of a user's original (see retention/originals.py).
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from heapq import nsmallest
from itertools import islice

from protocol.clock import stamp_ms
from protocol.composites import artifact_name
from protocol.context import Context
from protocol.effects import CheckHeld
from protocol.events import HeldChecked
from protocol.gossip.members import Membership
from protocol.messages import Confirm, Confirmed
from protocol.names import is_composite
from protocol.placement.ranking import PlacementCandidate, candidate_of, pool, targets
from protocol.placement.roles import played_kinds
from protocol.replication.copy_questions import ask_with_records
from protocol.replication.pending import ReplicationBacklog
from protocol.retention.files.deleted_replicas import DeletedReplicas
from protocol.retention.files.originals import Originals
from protocol.retention.versions.deletion import Deletions
from protocol.retention.versions.windows import LOWEST, Rank, WindowKey, key_of, rank_of
from protocol.transfers.inbound import Inbound
from protocol.values import ROTATED_MARK, Digest, Holding, NodeId, Record, StoreId

BATCH_MAX = 64  # digests per round: one message to each holder
CANDIDATES_MAX = 10_000  # kept from one sweep; the next sweep finds the rest
ASK_MS = 15_000  # without an answer by then, the copy stays
PROMISE_MS = 120_000  # how long a confirmed copy is kept: eight times `ASK_MS`
PROMISES_MAX = 50_000  # above this, nothing more is confirmed
DIAL_TICKS = 2  # a replica waits this long for sessions with enough holders, and then for a later sweep
RETRY_MS = 600_000  # before a failed eviction is tried again
SHORTAGE_MS = 120_000  # space counts as short this long after a refusal: longer than senders wait between offers
TRIM_SWEEPS = 30  # a surplus copy is evicted after this many intervals since its arrival and any membership change


@dataclass(slots=True)
class Candidate:
    """A replica that may be evicted. If policy wants it here (`wanted`), only a nearly full disk evicts it."""

    record: Record
    wanted: bool
    copies: int
    is_own: bool = False  # the origin's surplus copy
    is_original: bool = False  # a user's file
    dials_left: int = DIAL_TICKS

    @property
    def order(self) -> tuple[bool, int, int, str]:
        return (self.wanted, -self.copies, -self.record.size, self.record.name)


@dataclass(slots=True)
class Asking:
    """An eviction that waits for confirmations from the other holders."""

    record: Record
    until_ms: int
    asked: dict[NodeId, None]
    spared: bool  # it is superseded in its series and no node has objected, so one other copy is enough
    confirmed: dict[StoreId, PlacementCandidate] = field(default_factory=dict)
    is_own: bool = False
    is_original: bool = False


class Eviction:
    """Chooses copies to evict, and confirms ours to peers that evict theirs."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        inbound: Inbound,
        deletions: Deletions,
        deleted: DeletedReplicas,
        originals: Originals,
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.inbound = inbound
        self.series = inbound.policy.series
        self.deletions = deletions
        self.deleted = deleted
        self.originals = originals
        self.is_full = False  # the disk is at its cap or at `max_bytes`
        self._short_until_ms = 0
        self._has_unswept_cleanups = True  # no sweep has looked for them during a shortage
        self.excess_bytes = 0  # how much must be freed; 0 if there is no emergency
        self._freed_bytes = 0  # since the last measurement of the disk
        self._candidates: dict[Digest, Candidate] = {}
        self._newest_models: dict[WindowKey, Rank] = {}  # among the candidates of this sweep
        self._own: dict[Digest, Candidate] = {}  # their holders are asked at the end of this event
        self._asking: dict[Digest, Asking] = {}
        self._promised = deletions.promised  # until when we keep each copy that we confirmed
        self._retry: dict[Digest, int] = {}
        self._quiet_from_ms = 0  # the time of the last membership change

    # --- input ---

    def boot(self) -> None:
        self._quiet_from_ms = self.ctx.now_ms

    def on_topology_change(self) -> None:
        """Restart the quiet period: after a membership or config change, a surplus copy may soon be needed."""
        self._quiet_from_ms = self.ctx.now_ms

    def on_space(self, excess_bytes: int) -> bool:
        """Record how many bytes must be freed on the disk. Returns True if that number has just become positive."""
        begins = excess_bytes > 0 and not self.excess_bytes
        self.excess_bytes, self._freed_bytes = excess_bytes, 0
        if begins:
            why = f"{excess_bytes} bytes must be freed on this disk; evicting replicas that enough other nodes confirm"
            self.ctx.report("warning", "disk_emergency", why)
        return begins

    def on_shortage(self) -> None:
        """Note that a replica did not fit."""
        self._short_until_ms = self.ctx.now_ms + SHORTAGE_MS

    def on_cleanup(self) -> None:
        self._has_unswept_cleanups = True

    def needs_sweep(self) -> bool:
        """Whether space is short, and a sweep may find deleted replicas that the last one did not consider."""
        return self._has_unswept_cleanups and self.deleted.cleanups.exist and self.is_short()

    def is_short(self) -> bool:
        """Whether deleted replicas should give up their space now."""
        return (self.is_full or self.ctx.now_ms < self._short_until_ms) and self.members.policies_agree()

    # --- candidates ---

    def begin(self) -> None:
        self._has_unswept_cleanups = not self.is_short()
        self._candidates.clear()
        self._newest_models.clear()
        self._retry = {digest: until for digest, until in self._retry.items() if until > self.ctx.now_ms}

    def consider(self, record: Record, holdings: Iterable[Holding]) -> None:
        """Make a scanned version an eviction candidate if our copy is surplus or the disk is nearly full."""
        if len(self._candidates) >= CANDIDATES_MAX:
            return
        held = list(holdings)
        ours = next((each for each in held if each.node == self.ctx.node and each.store == self.ctx.store), None)
        if ours is None:
            return
        if self.is_short() or self.inbound.policy.was_cleaned_up(record):
            self.deleted.reconcile(record)
        makes_room = self._makes_room(record)
        if not (makes_room or self._is_time() or self.series.copies_needed(record)):
            return
        policy, wanted = self.inbound.policy, self.inbound.policy.wants(record)
        if (wanted and not self.excess_bytes) or record.digest in self._retry or not self._may_evict(record.digest):
            return
        sharers = self.ctx.catalog.sharers(record.digest)  # the same data may be wanted here under another name
        wanted, outgrown = any(policy.wants(sharer) for sharer in sharers), self._is_outgrown(record.digest)
        is_placed_here = any(sharer.origin == self.ctx.node or policy.is_target(sharer) for sharer in sharers)
        stays = wanted or not self._is_time() or is_placed_here
        if (stays or self._is_recent(ours)) and not (self.excess_bytes or outgrown or makes_room):
            return
        stores = dict.fromkeys(holding.store for holding in held if self.members.is_alive(holding.node))
        if outgrown:
            stores.pop(self.backlog.origin_store(record), None)  # the user may delete the original at any time
        others = len(stores) - (self.ctx.store in stores)
        if others >= (1 if outgrown else self.ctx.min_copies(record)):
            self._candidates[record.digest] = Candidate(record, wanted, len(stores))
            for key, rank in self._models(record.digest):
                self._newest_models[key] = max(rank or LOWEST, self._newest_models.get(key, LOWEST))

    def _models(self, digest: Digest) -> Iterator[tuple[WindowKey, Rank | None]]:
        """On a player, yield the window and the rank of each wanted model that has this content at its path."""
        if played_kinds(self.ctx.fleet, self.ctx.host.role) and not self.ctx.is_hidden(digest):
            for record in self.ctx.catalog.sharers(digest):
                kind = self.ctx.kind(record.name)
                if kind is not None and kind.strategy == "broadcast" and self.inbound.policy.wants(record):
                    yield key_of(record.name), rank_of(record)

    def _is_played_with(self, digest: Digest) -> bool:
        return any(rank is None or rank >= self._newest_models.get(key, LOWEST) for key, rank in self._models(digest))

    def may_want(self, digest: Digest) -> bool:
        """Whether the next sweep should offer a copy again, because its eviction is unfinished or had no room."""
        is_unfinished = digest in self._candidates or digest in self._asking or digest in self._retry
        return is_unfinished or len(self._candidates) >= CANDIDATES_MAX

    def _makes_room(self, record: Record) -> bool:
        """Whether a replica that has lost its path should free its space now, and no other name needs its content."""
        policy = self.inbound.policy
        if policy.windows.is_displaced(record):
            is_due = self.is_short() or bool(self._keepers(record.digest))
        else:
            is_due = self.is_short() and policy.was_cleaned_up(record)
        if not is_due:
            return False
        is_hidden = self.ctx.is_hidden(record.digest)
        return is_hidden and not any(map(policy.wants, self.ctx.catalog.sharers(record.digest)))

    def _keepers(self, digest: Digest) -> list[NodeId]:
        """Return the holders that should keep displaced content for durability, or nothing if our copy is needed.

        All consumers evict at about the same time. Only these are asked, because a node that confirms keeps its copy.
        """
        stores = {holding.store for holding in self.ctx.catalog.holdings(digest)}
        keeping: set[StoreId] = set()
        for record in self.ctx.catalog.sharers(digest):
            candidates = self.backlog.candidates_of(record)
            ranked = pool(record.ranked_by, candidates, self.ctx.min_copies(record), 0, self.ctx.kind(record.name))
            holding = [candidate for candidate in ranked.candidates if candidate.store in stores]
            chosen = {candidate.store: candidate for candidate in targets(holding, ranked.copies, ranked.domains)}
            if self.ctx.store in chosen or not self.backlog.suffice(record, chosen, 0):
                return []
            keeping.update(chosen)
        holders = self._other_holders(digest) if self.members.policies_agree() else []
        return [node for node in holders if self.members.alive[node].store in keeping]

    def add_own(self, record: Record) -> None:
        """Evict the origin's surplus copy of a durable version. The caller repeats this until the copy is gone."""
        is_due = self._retry.get(record.digest, 0) <= self.ctx.now_ms
        if is_due and self._is_idle(record.digest) and self.members.outlast_us(self.backlog.receipts(record).values()):
            self._own[record.digest] = Candidate(record, wanted=False, copies=0, is_own=True)

    def _add_originals(self, versions: list[Record]) -> None:
        for record in versions:
            if not (record.digest in self._asking or self.deletions.is_needed(record.digest)):
                self._own[record.digest] = Candidate(record, wanted=False, copies=0, is_original=True)

    def _is_outgrown(self, digest: Digest) -> bool:
        """Whether every version with this digest is superseded in its series."""
        return self.members.policies_agree() and all(map(self.series.is_outgrown, self.ctx.catalog.sharers(digest)))

    def _is_time(self) -> bool:
        if not self.members.policies_agree():
            return False
        return bool(self.excess_bytes) or self.ctx.now_ms - self._quiet_from_ms >= self._quiet_period_ms()

    def _is_recent(self, ours: Holding) -> bool:
        """Whether our copy arrived within a quiet period. A user may have asked for it, with `spore sync --to`."""
        return abs(self.ctx.now_ms - stamp_ms(ours.seq)) < self._quiet_period_ms()

    def _quiet_period_ms(self) -> float:
        return TRIM_SWEEPS * self.ctx.fleet.routing.auto_sync_interval_seconds * 1000

    def _may_evict(self, digest: Digest) -> bool:
        """Whether our copy is a replica held for others that nothing on this node needs."""
        return self._is_idle(digest) and not any(map(self._ours, self.ctx.catalog.sharers(digest)))

    def _is_idle(self, digest: Digest) -> bool:
        """Whether our copy has a record, and no eviction, promise, replication or publication is using it."""
        if digest in self._asking or not self.deletions.may_evict(digest):
            return False
        sharers = self.ctx.catalog.sharers(digest)
        if not sharers or any(map(self.ctx.is_naming, sharers)):
            return False
        return not self.inbound.publications.is_moving(digest)

    def _ours(self, record: Record) -> bool:
        kind, declarations = self.ctx.kind(record.name), self.inbound.policy.declarations
        kept = declarations.is_pinned(self.ctx.node, artifact_name(record.name))
        is_broadcast = kind is not None and declarations.is_broadcast(record, kind, self.ctx.host.role)
        kept = kept or (is_broadcast and not self.inbound.policy.was_cleaned_up(record))
        kept = kept or self.inbound.policy.must_outlast_holders(record, self.backlog.copies_of(record.digest))
        is_disposable = ROTATED_MARK in record.meta and (is_composite(record.name) or self.series.is_outgrown(record))
        return kept or (record.origin == self.ctx.node and not is_disposable)

    # --- asking ---

    def ask_for_own(self) -> None:
        while self._own:
            batch = list(islice(self._own, BATCH_MAX))
            self._ask([self._own.pop(digest) for digest in batch])

    def tick(self) -> None:
        now = self.ctx.now_ms
        for digest in [digest for digest, until in self._promised.items() if until <= now]:
            del self._promised[digest]
        for digest in [digest for digest, asking in self._asking.items() if asking.until_ms <= now]:
            self._postpone(digest)
        if self._candidates and not self._asking:
            self._ask(self._next())
        self.originals.tick(self._add_originals)

    def _next(self) -> list[Candidate]:
        """Dequeue the next batch of replicas to evict. On a full disk, take only enough to free the space needed."""
        chosen: list[Candidate] = []
        size = self._freed_bytes
        for candidate in nsmallest(BATCH_MAX, self._candidates.values(), key=lambda each: each.order):
            if self.excess_bytes and size >= self.excess_bytes:
                break
            del self._candidates[candidate.record.digest]
            if self._may_evict(candidate.record.digest) and self._needed(candidate):
                chosen.append(candidate)
                size += candidate.record.size
        return chosen

    def _needed(self, candidate: Candidate) -> bool:
        """Whether a replica must still be evicted: the disk may no longer be full since it was selected."""
        if self._makes_room(candidate.record):
            return True
        if self._is_played_with(candidate.record.digest):
            return False
        if self._is_time():
            return bool(self.excess_bytes) or not candidate.wanted
        return not candidate.wanted and self._is_outgrown(candidate.record.digest)

    def _ask(self, chosen: Sequence[Candidate]) -> None:
        questions: dict[NodeId, list[Digest]] = {}
        for candidate in chosen:
            digest = candidate.record.digest
            outgrown = self._is_outgrown(digest)
            nodes = dict.fromkeys([*self._other_holders(digest), *(self._origins(digest) if outgrown else ())])
            if not outgrown and self.inbound.policy.windows.is_displaced(candidate.record):
                nodes = dict.fromkeys(self._keepers(digest)) or nodes
            asked = {node: None for node in nodes if self.members.connect(node)}
            spared = outgrown and len(asked) == len(nodes)
            until_ms = self.ctx.now_ms + ASK_MS
            asking = Asking(
                candidate.record, until_ms, asked, spared, is_own=candidate.is_own, is_original=candidate.is_original
            )
            connected = [candidate_of(self.members.alive[node]) for node in asked if node in self.members.alive]
            if not self._suffice(asking, connected, spared):
                self._await_holders(candidate, is_dialling=len(asked) < len(nodes))
                continue
            for node in asked:
                questions.setdefault(node, []).append(digest)
            self._asking[digest] = asking
        for node in sorted(questions):
            ask_with_records(self.ctx, node, tuple(questions[node]))

    def _await_holders(self, candidate: Candidate, is_dialling: bool) -> None:
        """Try an eviction again later, because its connected holders are too few."""
        if candidate.is_own or candidate.is_original:
            return  # `Releases` and `Originals` add these again
        digest = candidate.record.digest
        if is_dialling and candidate.dials_left:
            candidate.dials_left -= 1
            self._candidates[digest] = candidate
            return
        # An emergency takes few candidates per tick. If this one returned with each sweep, it could starve the others.
        is_soon = self._makes_room(candidate.record) or (is_dialling and not self.excess_bytes)
        self._retry[digest] = self.ctx.now_ms + (ASK_MS if is_soon else RETRY_MS)

    def _other_holders(self, digest: Digest) -> list[NodeId]:
        """Return one live node for each other store that holds a digest."""
        nodes: dict[StoreId, NodeId] = {}
        for holding in self.ctx.catalog.holdings(digest):
            if holding.store != self.ctx.store and holding.node in self.members.alive:
                nodes.setdefault(holding.store, holding.node)
        return sorted(nodes.values())

    def _origins(self, digest: Digest) -> list[NodeId]:
        """Return the nodes that accepted this data, even if briefly down: they may still be replicating it."""
        origins = [record.origin for record in self.ctx.catalog.sharers(digest)]
        others = (node for node in origins if node != self.ctx.node and node not in self.members.guests)
        return [node for node in others if self.members.is_around(node)]

    def on_confirmed(self, peer: NodeId, message: Confirmed) -> None:
        """Count a holder's promise to keep its copies, and evict ours once enough holders have promised."""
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
                self._postpone(digest)

    def _is_safe(self, asking: Asking) -> bool:
        """Whether the copies that are confirmed so far allow the eviction.

        For a superseded checkpoint, one copy is enough if every node asked has promised not to make new copies.
        """
        spared = asking.spared and not asking.asked and self._is_outgrown(asking.record.digest)
        return self._suffice(asking, asking.confirmed.values(), spared)

    def _suffice(self, asking: Asking, holders: Iterable[PlacementCandidate], spared: bool) -> bool:
        """Whether these holders' copies, without ours and the origin's, make every version with this digest durable."""
        confirmed = self._still_holding(asking.record.digest, holders)
        for record in self.ctx.catalog.sharers(asking.record.digest):
            origin = self.backlog.origin_store(record)
            others = [c for c in confirmed if origin != c.store and c.node != record.origin]
            receipts = {c.store: c for c in others if not self.members.was_audited(c.node)}
            if not self.backlog.suffice(record, receipts, 1 if spared else 0):
                return False
            is_own = record.origin == self.ctx.node and (asking.is_own or is_composite(record.name))
            if is_own and not self.members.outlast_us(receipts.values()):
                return False
        return not asking.is_original or self.originals.suffice(asking.record, confirmed)

    def _still_holding(self, digest: Digest, holders: Iterable[PlacementCandidate]) -> list[PlacementCandidate]:
        """Return these holders, except those that went down or lost their copy, for example while others answered."""
        stores = {held.store for held in self.backlog.counting_copies(digest)}
        return [c for c in holders if c.store in stores and self.members.is_alive(c.node)]

    def _postpone(self, digest: Digest) -> None:
        asking = self._asking.pop(digest)
        is_urgent = asking.is_own or self._makes_room(asking.record)
        self._retry[digest] = self.ctx.now_ms + (ASK_MS if is_urgent else RETRY_MS)

    # --- evicting ---

    def _drop(self, asking: Asking) -> None:
        record = asking.record
        del self._asking[record.digest]
        if asking.is_original:
            self.originals.delete(record)
            return
        if asking.is_own:  # routine, so it is not logged
            if self._is_idle(record.digest):
                self.deletions.evict(record.digest, asking.confirmed, lambda: None)
            return
        if not (self.members.policies_agree() and self._may_evict(record.digest)):
            return
        if not self.excess_bytes and self.inbound.policy.wants(record):
            return  # it was asked for again while the holders answered

        def report() -> None:
            self.ctx.report("info", "copy_given_up", f"evicted {record.name}: enough other nodes confirmed it")

        if self.deletions.evict(record.digest, asking.confirmed, report):
            self._freed_bytes += record.size
            replicas = (each for each in asking.confirmed.values() if each.store != self.backlog.origin_store(record))
            self.inbound.policy.has_left_to_rentals |= all(each.ephemeral for each in replicas)

    # --- confirming ---

    def on_confirm(self, peer: NodeId, message: Confirm) -> None:
        """Check our copies for a peer that wants to evict its own, and promise to keep them for a while."""
        stays = [digest for digest in message.digests if self._stays(peer, digest)]
        self.ctx.emit(CheckHeld(peer, message.digests, tuple(stays)))

    def _stays(self, peer: NodeId, digest: Digest) -> bool:
        if self.inbound.stopping or self.members.was_audited(self.ctx.node) or len(self._promised) >= PROMISES_MAX:
            return False
        if not (self.inbound.recording and self.ctx.has_stated(digest)):
            return False
        if digest in self._asking:
            if self.ctx.node < peer:
                return False  # this node wins the tie and evicts its copy
            self._postpone(digest)
        self._promised[digest] = self.ctx.now_ms + PROMISE_MS
        return True

    def on_held_checked(self, event: HeldChecked) -> None:
        """Tell an evicting peer which of the requested files passed our check and are still stored here."""
        held = tuple(digest for digest in event.held if digest in self._promised and self.ctx.has_stated(digest))
        if self.members.is_connected(event.peer):
            self.ctx.send(event.peer, Confirmed(event.asked, held, tuple(filter(self._spares, event.asked))))

    def _spares(self, digest: Digest) -> bool:
        """Whether we agree that one copy of a superseded checkpoint is enough. Not while sending it or stopping."""
        at_risk = self.ctx.coming(digest) or self.backlog.of(digest) or self.backlog.has_pending(digest)
        if self.inbound.stopping or at_risk:
            return False
        sharers = self.ctx.catalog.sharers(digest)
        return self.series.is_known and bool(sharers) and all(map(self.series.copies_needed, sharers))
