"""Receives data: accepts peers' offers and runs our own fetches.

Every transfer follows the same steps: reserve space or refuse, receive verified data into staging, publish (fsync,
rename, fsync the directory), commit the holding, announce it. A receipt is never sent before the commit. The sender
gets the reason for each refusal, and then tries another store.

A peer's upload passes through `on_offer`, `on_reserved`, `on_arrived` and `finish`. Our own fetch waits in `wanted`
until `pump` starts it, and then continues with `on_reserved`. A node without an address cannot be dialled, so it
cannot receive uploads and fetches everything.
"""

from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace
from itertools import chain
from random import Random

from protocol import messages as m
from protocol.clock import age_ms, stamp_ms
from protocol.context import Context
from protocol.effects import Fetch, Reserve, Unreserve
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Arrived, Reserved
from protocol.gossip.members import Membership
from protocol.messages import Pieces
from protocol.names import is_composite
from protocol.replication.policy import Policy
from protocol.replication.save_parts import is_save_part
from protocol.replication.save_times import is_newest_first
from protocol.transfers.fetch_order import FetchOrder
from protocol.transfers.holders import holders
from protocol.transfers.inbound_state import PUSH_GRACE_MS, WANTED_MAX, Expected, Failures, Incoming, Wanted
from protocol.transfers.leftovers import Leftovers
from protocol.transfers.outbound import (
    BATCH_BYTES,
    SMALL_BYTES,
    upload_timeout_ms,
)
from protocol.transfers.publication import Publications
from protocol.transfers.swarms import Swarms
from protocol.transfers.upload_requests import RequestedUploads, not_fetched
from protocol.values import Batch, ChunkRange, Digest, NodeId, OfferItem, Record, Rows, size_of_all

INCOMING_MAX = 64  # transfers being received: 4 from each of 16 peers; each has staging files and a thread
ARRIVING_MAX = 50_000  # digests being received: about `INCOMING_MAX` full offers
ASK_COUNT = 500  # small artifacts per upload request
ANSWERS_PER_PEER = 4  # such batches in flight from one holder, so that fsyncs overlap with transfers
BATCHES_MAX = 8  # batches that a node behind NAT downloads at once: half of its transfer threads
EXAMINED_MAX = 2_000  # wanted artifacts examined per event: 30 ms of work
# A holder ignores a request that it cannot serve at once, for example before it has heard of its root peer's copy.
ASK_AGAIN_MS = 3_000  # the next holder is asked after this time
ASK_MS = 60_000  # an UploadRequest unanswered for this long was lost
PULLED_BYTES_MAX = 1 << 46  # 64 TiB: above this, a `Pieces` message would be too large
RETRY_MS = 5_000  # a failed fetch is tried again after this, from other holders first


class Inbound:
    """Accepts offers, fetches the artifacts that this node should hold, and publishes what arrives."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        policy: Policy,
        publications: Publications,
        random: Random,
        tell_pieces: Callable[[NodeId, Pieces], None],
        last_transfer: int,
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.policy = policy
        self.publications = publications
        self.incoming: dict[tuple[NodeId, int], Incoming] = {}  # running transfers, by peer and transfer number
        self.arriving: dict[Digest, tuple[NodeId, int]] = {}  # the key of the transfer that brings each digest
        self.wanted: dict[Digest, Wanted] = {}  # the queue of fetches
        self.requested_uploads = RequestedUploads(ctx, members, policy)
        self.stopping = False
        self._asked: dict[Digest, tuple[NodeId, int]] = {}  # the holder asked, and the deadline for its offer
        self._order = FetchOrder(ctx, self.wanted, self._is_running)
        self.expected = Expected()  # records whose origin may still push their data to us
        self._failures = Failures()
        self._leftovers = Leftovers(policy)
        self.recording = True  # the last group commit reached the disk
        self._last_transfer = last_transfer
        self.swarms = Swarms(ctx, members, random, self._on_swarm_ended, tell_pieces)

    @property
    def _is_full(self) -> bool:
        return len(self.incoming) >= INCOMING_MAX

    @property
    def _is_queue_full(self) -> bool:
        return len(self.wanted) >= WANTED_MAX

    # --- offers ---

    def on_offer(self, peer: NodeId, offer: m.Offer, unproven: Collection[Digest] = ()) -> None:
        """Handle a peer's offer of artifacts. For data already stored here, commit the record before acknowledging.

        The digests in `unproven` must be uploaded even if they are stored here, because a guest offers them.
        """
        records = [item.record for item in offer.parcels]
        self.ctx.catalog.expect([record.name for record in records], [record.digest for record in records])
        held = [record for record in records if record.digest not in unproven and self._only_lacks_record(record)]
        if not held:
            self._answer_offer(peer, offer, unproven)
            return
        rows = Rows(tuple(record for record in held if not self.ctx.knows_record(record)))

        def after_commit(error: str = "") -> None:
            if not error:
                self.publications.tell(rows)
            if self.members.is_connected(peer):
                self._answer_offer(peer, offer, unproven)

        self.ctx.commit(Batch(rows), after_commit, after_commit)  # the offer is also answered after a failure

    def _only_lacks_record(self, record: Record) -> bool:
        """Whether we hold an artifact's data but have not committed its record."""
        held = self.ctx.holds(record.digest) and not self.policy.refusal(record)
        return held and self.ctx.catalog.record(record.key) is None

    def _answer_offer(self, peer: NodeId, offer: m.Offer, unproven: Collection[Digest]) -> None:
        """Give each offered artifact a verdict. If any is accepted, reserve its space; `on_reserved` then answers."""
        records = [item.record for item in offer.parcels]
        if len(records) == 1 and self._should_pull(peer, offer):
            self._answer_by_pulling(peer, offer.transfer, records[0])
            if not offer.pull:  # the sender is in its final flush
                self.swarms.hurry(records[0].digest)
            return
        incoming = Incoming(peer, offer.transfer, records, verdicts=[], answers=bool(offer.answers))
        if incoming.key in self.incoming:
            return  # a duplicate of a transfer in progress, which will be answered
        self._close_repeated_offers(incoming)

        is_busy = self._is_full or len(self.arriving) + len(records) > ARRIVING_MAX
        verdicts = [m.BUSY] * len(records) if is_busy else self._verdicts(records, unproven)
        if not self.members.own.address:
            verdicts = [self._fetch_instead(peer, record, why) for record, why in zip(records, verdicts, strict=True)]
        incoming.verdicts = verdicts
        held = [record.digest for record, why in zip(records, verdicts, strict=True) if why == m.HAVE]
        self._send_holdings(peer, held)
        self.requested_uploads.on_judged(incoming)

        accepted = tuple(item for item, why in zip(offer.parcels, incoming.verdicts, strict=True) if not why)
        if not accepted:
            self.ctx.send(peer, m.take_of(offer.transfer, incoming.verdicts))
            if not self.members.own.address and len(self.wanted) <= ASK_COUNT:  # else a tick or a batch does this
                self.pump()
            return
        self.incoming[incoming.key] = incoming
        for item in accepted:
            digest = item.record.digest
            self.arriving[digest] = incoming.key
            self._asked.pop(digest, None)
            if digest in self.wanted:
                incoming.wanted[digest] = self.wanted.pop(digest)
        self._reserve(incoming, accepted)
        if offer.answers:
            self.pump()  # request the next batch while this one is in flight

    def _should_pull(self, peer: NodeId, offer: m.Offer) -> bool:
        """Whether to download an offered artifact. A dialable peer proposes an upload only in its final flush."""
        record = offer.parcels[0].record
        is_leaving = not offer.answers and peer not in self.members.guests and self.members.peers[peer].address != ""
        must_pull = record.digest in self.swarms.under_way or not self.members.own.address
        return self._may_pull(record) and (offer.pull or (is_leaving and must_pull))

    def _may_pull(self, record: Record) -> bool:
        return SMALL_BYTES < record.size <= PULLED_BYTES_MAX

    def _answer_by_pulling(self, peer: NodeId, transfer: int, record: Record) -> None:
        """Answer the offer of one large artifact by downloading it from the sender and from other downloaders."""
        running = self.incoming.get(self.arriving.get(record.digest, ("", 0)))
        if running is not None and running.peer == self.ctx.node and running.offered[0].key == record.key:
            running.offers[peer] = transfer
            if peer not in self.members.guests:
                self.swarms.on_seed(record.digest, peer)
            self.ctx.send(peer, m.Take(transfer, (m.FETCHING,), ((),)))
            return
        verdict = m.BUSY if self._is_full else self._verdicts([record])[0]
        if not verdict:
            self._reserve_fetch(record, request=0, offered_by=peer, offers={peer: transfer})
            return
        self._send_holdings(peer, [record.digest] if verdict == m.HAVE else [])
        self.ctx.send(peer, m.Take(transfer, (verdict,), ((),)))

    def _close_repeated_offers(self, offer: Incoming) -> None:
        """Close a peer's earlier offers of the same versions: a peer repeats an offer only after it has failed.

        Versions are compared instead of digests, because the same data may be in flight under two names.
        """
        keys = {record.key for record in offer.offered}
        similar = [each for each in self.incoming.values() if each.peer == offer.peer and each.answers == offer.answers]
        for earlier in similar:
            is_repeated = any(record.key in keys for record in earlier.accepted())
            if is_repeated and not self.publications.is_under_way(earlier):
                self._close(earlier)

    def _fetch_instead(self, peer: NodeId, record: Record, verdict: str) -> str:
        """Queue a fetch of an offered artifact, because this node cannot be dialled and so cannot receive uploads."""
        if verdict or self._is_queue_full:
            return verdict or m.BUSY
        wanted = Wanted(record, self.ctx.now_ms, peer)
        wanted.unbatched_until_ms = self.wanted.get(record.digest, wanted).unbatched_until_ms
        self.wanted[record.digest] = wanted
        return m.BUSY

    def _verdicts(self, records: list[Record], unproven: Collection[Digest] = ()) -> list[str]:
        """Return "" (accept) or a refusal for each offered record. Duplicate content is transferred only once."""
        verdicts = []
        coming: set[Digest] = set()
        for record in records:
            verdict = m.BUSY if record.digest in coming else self._verdict(record, record.digest in unproven)
            if not verdict:
                coming.add(record.digest)
            elif verdict == m.HAVE:
                self.publications.name_held(record)
            verdicts.append(verdict)
        return verdicts

    def _verdict(self, record: Record, unproven: bool) -> str:
        """Return why an offered artifact is refused, or "" to accept it. A borrowed part is copied instead."""
        if self.stopping:
            return m.LEAVING
        is_requested = record.digest in self.requested_uploads.open
        refusal = "" if is_requested else self.policy.refusal(record)
        if refusal:
            return refusal
        if self.policy.retirements.has_dropped_parts(record):  # the sender must first learn which copies are gone
            return m.BUSY
        if self.members.is_store_failing:  # its files may be gone, and the sender may delete its own after HAVE
            return self._disk_failure()
        if self.policy.can_acknowledge(record) and not unproven:
            known = self.ctx.catalog.record(record.key) is not None
            return m.HAVE if known else "its record could not be written"
        if record.digest in self.arriving:
            return m.BUSY
        is_copying = self.recording and self.publications.copy_if_borrowed(record)
        if is_copying:
            return m.BUSY  # the sender offers it again, and then gets HAVE
        if not (is_requested or self.policy.backlog.may_take(self.members.own, record)):
            return f"the disk of {self.ctx.node} is at its cap"
        if not self.recording:
            return self._disk_failure()
        return ""

    def _reserve(self, incoming: Incoming, parcels: tuple[OfferItem, ...]) -> None:
        backlog = self.policy.backlog
        only_copies = frozenset(item.record.digest for item in parcels if backlog.is_only_copy(item.record))
        self.ctx.emit(Reserve(incoming.peer, incoming.transfer, parcels, only_copies))

    def _disk_failure(self) -> str:
        return f"the disk of {self.ctx.node} does not take writes"  # peers recognize these words

    def _send_holdings(self, peer: NodeId, have: list[Digest]) -> None:
        """Tell a peer that our store already has these digests, since its offer shows that it does not know."""
        catalog = self.ctx.catalog
        holdings = [each for digest in have for each in catalog.holdings(digest) if each.store == self.ctx.store]
        if holdings:
            self.ctx.send(peer, m.RowsMessage(Rows(holdings=tuple(holdings))))

    def on_reserved(self, event: Reserved) -> None:
        """Once disk space is reserved, tell the sender which chunks to upload, or start our own download."""
        incoming = self.incoming.get((event.peer, event.transfer))
        if incoming is None:
            self.ctx.emit(Unreserve(event.peer, event.transfer))
            return
        reservations = iter(zip(event.refused, event.missing, strict=True))  # one for each accepted record
        missing: list[tuple[ChunkRange, ...]] = []  # one for each offered record
        for index, verdict in enumerate(incoming.verdicts):
            refusal, ranges = ("", ()) if verdict else next(reservations)
            if refusal:
                incoming.verdicts[index] = refusal
                digest = incoming.offered[index].digest
                if self.arriving.get(digest) == incoming.key:
                    del self.arriving[digest]
            missing.append(ranges)
        if incoming.peer == self.ctx.node:
            for peer, transfer in incoming.offers.items():
                self.ctx.send(peer, m.take_of(transfer, [incoming.verdicts[0] or m.FETCHING]))
            self._start_fetch(incoming, missing[0])
            return
        self.requested_uploads.on_judged(incoming)
        self.ctx.send(incoming.peer, m.take_of(incoming.transfer, incoming.verdicts, missing))
        accepted = incoming.accepted()
        size = size_of_all(accepted)
        incoming.deadline_ms = self.ctx.now_ms + upload_timeout_ms(size)
        if not accepted:
            self._close(incoming)

    # --- fetches ---

    def on_records(self, records: list[Record], backlog: bool) -> None:
        """Queue downloads for newly learned records that policy always stores on this node.

        The others are checked against placement later, since their origin may push them meanwhile. Records from a bulk
        catch-up (`backlog`) are never pushed, and are left to the next periodic scan.
        """
        wanted = {record.key: record for record in records if self.policy.wants(record)}
        if not backlog:
            self.expected.add((record for record in records if record.key not in wanted), self.ctx.now_ms)
        self.ctx.catalog.expect(digests=[record.digest for record in wanted.values()])
        for record in wanted.values():
            self.consider(record)

    def _consider_due(self) -> None:
        due = self.expected.overdue(self.ctx.now_ms, self.pushing())
        self.ctx.catalog.expect([record.name for record in due], [record.digest for record in due])
        for record in due:
            self.consider(record, waited=True)

    def consider(self, record: Record, waited: bool = False) -> None:
        """Queue a fetch if our store should hold this record."""
        if self._is_queue_full or self.stopping or not self.policy.places_here(record):
            return
        if self.ctx.holds(record.digest):
            self.publications.name_held(record)
        elif record.digest not in self.arriving and self.members.own.accepting and self.policy.receives_for_store():
            is_late = age_ms(record.hlc, self.ctx.now_ms) >= PUSH_GRACE_MS
            is_backlog = is_late and is_newest_first(self.ctx, record)
            is_due = waited or is_backlog or self._order.is_catching_up(record)
            wait_ms = 0 if is_due or not self.policy.is_target(record) else PUSH_GRACE_MS
            wanted = Wanted(record, self.ctx.now_ms + wait_ms, optional=True, is_backlog=is_backlog)
            self._order.add(self.wanted.setdefault(record.digest, wanted))

    def fetch_again(self, record: Record, damaged: bool = False) -> None:
        """Queue a download of an artifact that we lost, because our copy was corrupt or too few others exist."""
        if self.policy.receives(record.kind) and not self.policy.drops(record) and not self._is_queue_full:
            self.wanted.setdefault(record.digest, Wanted(record, self.ctx.now_ms))
            if damaged:
                self.publications.expect_repair(record)

    def fetch_for_peer(self, record: Record) -> None:
        """Queue one attempt to download a version that lacks copies, for a peer that cannot offer it to us."""
        may_fit = self.policy.backlog.may_take(self.members.own, record)
        can_take = may_fit and not self.stopping and not self._is_queue_full
        is_needless = self.ctx.holds(record.digest) or self.policy.enough(record)
        if can_take and not is_needless and not self.policy.refusal(record):
            self.wanted.setdefault(record.digest, Wanted(record, self.ctx.now_ms, optional=True, is_for_peer=True))

    def fetch_for_user(self, request: int, record: Record, direct: bool = False) -> None:
        """Fetch an artifact into staging for `spore get`, without becoming a holder."""
        sources = holders(self.ctx, self.members, record.digest)
        if not sources:
            advice = "try again when one is back"
            if record.origin in (self.ctx.node, *self.members.alive) and not self.ctx.catalog.holdings(record.digest):
                advice = f"no node reports a copy: if that lasts, look for the cause in the log of {record.origin}"
            why = Reason(Code.HOLDERS_DOWN, f"no reachable node holds {record.name}; {advice}")
            self.ctx.answer(request, why, record)
            return
        dialable = any(self.members.peers[node].address for node in sources)
        if not dialable and self.requested_uploads.begin(request, record, is_relayed=direct):
            return
        self._reserve_fetch(record, request, direct=direct)

    def pump(self) -> None:
        """Start the queued downloads that are due. Each takes the first of these ways that applies:

        - If this node cannot be dialled, it downloads small artifacts in batches from one holder.
        - It asks a holder to upload small artifacts, and large ones if that holder cannot be dialled.
        - It downloads any other artifact alone, a large one by ranges.

        A download stays queued while its way has no free slot.
        """
        newest = self._order.newest()
        if not self.wanted:  # this runs after every committed holding
            return
        now = self.ctx.now_ms
        upload_requests: dict[NodeId, list[Digest]] = {}  # by holder
        batches: dict[NodeId, Incoming] = {}  # by holder
        single_fetches = sum(each.peer == self.ctx.node and not each.source for each in self.incoming.values())
        running_batches = Counter(each.source or each.peer for each in self.incoming.values() if each.answers)
        fetchable = self._fetchable(now, newest)
        held_counts = Counter(chain.from_iterable(fetchable.values()))  # how many of these each node holds
        for digest in self._order.arrange(fetchable):
            wanted = self.wanted[digest]
            sources = fetchable[digest]
            source = self._choose_source(wanted, sources, held_counts)
            source_has_slot = running_batches[source] < ANSWERS_PER_PEER
            if self._should_batch(wanted, source):
                batch_count = running_batches.total() + len(batches)
                may_begin_batch = source_has_slot and batch_count < BATCHES_MAX and not self._is_full
                if source in batches or may_begin_batch:
                    self._add_to_batch(batches, source, wanted)
            elif self._should_request_upload(wanted.record, source) and not wanted.alone(now):
                if not self.members.connect(source):
                    wanted.tries += 1  # try the next holder while this one is being dialled
                    wanted.unconnected_ms = wanted.unconnected_ms or now
                    continue
                requested = upload_requests.setdefault(source, [])
                if source_has_slot and len(requested) < ASK_COUNT:
                    requested.append(digest)
                    wanted.tries += 1
                    self._asked[digest] = (source, now + _offer_timeout_ms(wanted, sources))
            elif single_fetches < self.ctx.routing.max_concurrent_syncs and not self._is_full:
                single_fetches += 1
                self._reserve_fetch(wanted.record, request=0, offered_by=wanted.offered_by)
        asked_holders = sorted(node for node, digests in upload_requests.items() if digests)
        for node in asked_holders:
            self._last_transfer += 1
            self.ctx.send(node, m.UploadRequest(self._last_transfer, tuple(upload_requests[node])))
        for incoming in batches.values():
            self._reserve(incoming, tuple(map(OfferItem, incoming.offered)))

    def _should_batch(self, wanted: Wanted, source: NodeId) -> bool:
        """Whether to download a small artifact in a batch, because no holder can upload one to this node."""
        own = self.members.own
        if own.address or not self.policy.backlog.may_take(own, wanted.record) or not self.members.is_hub(source):
            return False
        return wanted.record.size <= SMALL_BYTES and self.ctx.now_ms >= wanted.unbatched_until_ms

    def _add_to_batch(self, batches: dict[NodeId, Incoming], source: NodeId, wanted: Wanted) -> None:
        """Move a queued download into the batch that `pump` is collecting for a holder, unless that is full."""
        if source not in batches:
            self._last_transfer += 1
            batches[source] = Incoming(self.ctx.node, self._last_transfer, [], [], answers=True, source=source)
            self.incoming[batches[source].key] = batches[source]
        batch = batches[source]
        record = wanted.record
        if len(batch.offered) < ASK_COUNT and batch.size_bytes < BATCH_BYTES:
            batch.offered.append(record)
            batch.verdicts.append("")
            batch.size_bytes += record.size
            batch.wanted[record.digest] = self.wanted.pop(record.digest)
            self.arriving[record.digest] = batch.key

    def _is_running(self, digest: Digest) -> bool:
        return digest in self.arriving or digest in self._asked

    def _fetchable(self, now_ms: int, newest: list[Digest]) -> dict[Digest, list[NodeId]]:
        """Return the due downloads that have a live holder, each with its holders. Forget the unneeded ones."""
        fetchable = {}
        for digest in self._due_digests(now_ms, newest):
            wanted = self.wanted.pop(digest)
            is_held = self.policy.can_acknowledge(wanted.record) if wanted.offered_by else self.ctx.holds(digest)
            if is_held or digest in self.arriving:
                continue
            may_be_deleted = wanted.tries or is_save_part(wanted.record)
            if may_be_deleted and self.policy.refusal(wanted.record).code is Code.DELETED:
                continue  # it was deleted since the first attempt, or its save was skipped
            if wanted.optional and self._has_left_window(wanted.record):
                continue
            if wanted.is_for_peer and self.policy.enough(wanted.record) and not self._is_placed_here(digest):
                continue
            self.wanted[digest] = wanted  # moves it to the end of the queue
            sources = holders(self.ctx, self.members, digest, wanted.offered_by)
            if self._awaits_offer(wanted, sources):
                wanted.due_ms = now_ms + PUSH_GRACE_MS
            elif sources and not self._awaits_hub(wanted.record, sources):
                fetchable[digest] = sources
        return fetchable

    def _has_left_window(self, record: Record) -> bool:
        """Whether newer artifacts have made a queued download needless, under all names of its content."""
        return self.policy.windows.excludes(record) and not self._is_placed_here(record.digest)

    def _is_placed_here(self, digest: Digest) -> bool:
        return any(map(self.policy.places_here, self.ctx.catalog.sharers(digest)))

    def _choose_source(self, wanted: Wanted, sources: list[NodeId], held_counts: Counter[NodeId]) -> NodeId:
        """Choose the holder to ask. After the first attempt, the holders are tried in turn."""
        if not self.members.own.address:
            sources = list(filter(self.members.is_hub, sources)) or sources
        if wanted.tries:
            return sources[wanted.tries % len(sources)]
        if wanted.record.size > SMALL_BYTES:  # prefer a holder that can be dialled
            return next((node for node in sources if self.members.peers[node].address), sources[0])
        # A transfer costs far more than one small artifact, so prefer the holder of most. Full requests are spread.
        return max(sources, key=lambda node: min(held_counts[node], ASK_COUNT))

    def _awaits_hub(self, record: Record, sources: list[NodeId]) -> bool:
        """Whether a new artifact would need a relay. Its origin is probably uploading it to a node that we can dial."""
        if self.members.own.address or any(map(self.members.is_hub, sources)):
            return False
        return abs(self.ctx.now_ms - stamp_ms(record.hlc)) < PUSH_GRACE_MS

    def _awaits_offer(self, wanted: Wanted, sources: list[NodeId]) -> bool:
        """Whether only its origin has a save's part. The origin decides which save gets its uplink."""
        record = wanted.record
        if wanted.offered_by or sources != [record.origin] or record.origin not in self.members.sessions:
            return False
        return is_save_part(record) and not self.policy.wants(record)

    def _due_digests(self, now_ms: int, newest: list[Digest]) -> Collection[Digest]:
        """Return a bounded batch of the due fetches, postponing small artifacts whose origin is pushing to us."""
        due: dict[Digest, None] = {}
        pushing = self.pushing()
        for digest in chain(newest, self.wanted):
            wanted = self.wanted[digest]
            if wanted.due_ms > now_ms or digest in self._asked:
                continue
            if wanted.record.origin in pushing and wanted.record.size <= SMALL_BYTES:
                wanted.due_ms = now_ms + PUSH_GRACE_MS
                continue
            due[digest] = None
            if len(due) == EXAMINED_MAX + len(newest):
                break
        self.ctx.catalog.expect(digests=due)
        return due

    def senders(self) -> set[NodeId]:
        """Return the nodes whose offers we are receiving."""
        return {node for incoming in self.incoming.values() for node in (incoming.peer, *incoming.offers)}

    def pushing(self) -> set[NodeId]:
        """Return the peers that are pushing batches of small artifacts to us."""
        return {incoming.peer for incoming in self.incoming.values() if incoming.brings_small_ones()}

    def _should_request_upload(self, record: Record, source: NodeId) -> bool:
        """Whether to ask `source` to upload instead of downloading: the artifact is small, or we cannot dial it."""
        if not self.members.own.address:
            return False
        return record.size <= SMALL_BYTES or not self.members.peers[source].address

    def _reserve_fetch(
        self,
        record: Record,
        request: int,
        offered_by: NodeId = "",
        direct: bool = False,
        offers: dict[NodeId, int] | None = None,
    ) -> None:
        """Register a download of one artifact, and reserve its space. `request` is a user's `get`, or 0."""
        self._last_transfer += 1
        wanted = self.wanted.pop(record.digest, None)
        incoming = Incoming(self.ctx.node, self._last_transfer, [record], [""], request, direct, offered_by)
        incoming.offers = offers or {}
        incoming.optional = wanted.optional if wanted else bool(offers)
        incoming.tries = wanted.tries if wanted else 0
        self.incoming[incoming.key] = incoming
        self.arriving.setdefault(record.digest, incoming.key)  # a `get` may run beside a fetch of the same bytes
        self._reserve(incoming, (OfferItem(record),))

    def _start_fetch(self, incoming: Incoming, missing: tuple[ChunkRange, ...]) -> None:
        """Start a download whose reservation is answered: as a batch, as a swarm, or as a plain fetch."""
        accepted = incoming.accepted()
        record, *others = accepted or incoming.offered
        sources = holders(self.ctx, self.members, record.digest, incoming.offered_by or incoming.source)
        for offered, why in zip(incoming.offered, incoming.verdicts, strict=True):
            if why or not sources:
                self._fail_fetch(incoming, offered, why or "no reachable node holds it")
        if not (accepted and sources):
            self._close(incoming)
        elif others:
            self.ctx.emit(Fetch(incoming.transfer, record, (incoming.source,), others=tuple(others)))
        elif self._may_pull(record) and not incoming.request:
            self.swarms.begin(incoming.transfer, record, missing, sources)
        else:
            self.ctx.emit(Fetch(incoming.transfer, record, tuple(sources), direct=incoming.direct))

    def _on_swarm_ended(self, transfer: int, record: Record, error: str) -> None:
        """Finish a multi-source download. If it failed, retry as a plain fetch, which can use other transports."""
        incoming = self.incoming.get((self.ctx.node, transfer))
        if incoming is None:
            return
        sources = holders(self.ctx, self.members, record.digest, incoming.offered_by)
        if not error:
            self.on_arrived(Arrived(self.ctx.node, transfer, (record,)))
        elif sources:
            self.ctx.emit(Fetch(transfer, record, tuple(sources), direct=incoming.direct))
        else:
            self.on_arrived(Arrived(self.ctx.node, transfer, (), ((record, error),)))

    def cancel_offer(self, peer: NodeId, transfer: int) -> list[Record]:
        """Close an offer that its sender cannot upload, and return the records that we had accepted."""
        incoming = self.incoming.get((peer, transfer))
        if incoming is None or self.publications.is_under_way(incoming):
            return []
        self._close(incoming)
        return incoming.accepted()

    def on_unreachable(self, peer: NodeId, message: m.Unreachable) -> None:
        """Fetch the accepted artifacts ourselves, by any transport, because their sender cannot dial us."""
        for record in self.cancel_offer(peer, message.transfer):
            # With so early an `unconnected_ms`, `pump` does not ask for another upload.
            self.wanted[record.digest] = Wanted(record, self.ctx.now_ms, offered_by=peer, unconnected_ms=1)
        self.pump()

    # --- arrival ---

    def on_arrived(self, event: Arrived) -> None:
        """Move the completely received artifacts from staging to their final paths, and handle the failed ones."""
        incoming = self.incoming.get((event.peer, event.transfer))
        if incoming is None:
            return
        incoming.failed += [(record.digest, why) for record, why in event.failed]
        if incoming.peer == self.ctx.node:
            for record, why in event.failed:
                self._fail_fetch(incoming, record, why)
        if incoming.request and event.complete:
            self._answer_request(incoming, NO_REASON)
            self._close(incoming)
            return
        allowed = {record.digest: record for record in incoming.accepted()}
        complete = [allowed[record.digest] for record in event.complete if record.digest in allowed]
        complete = self.requested_uploads.on_transfer_ended(complete, incoming)
        if complete:
            self.publications.publish(complete, incoming)
        else:
            self.finish(incoming)

    def finish(self, incoming: Incoming) -> None:
        """End a transfer, with receipts for the committed artifacts and reasons for the others."""
        asked_by = {incoming.peer: incoming.transfer} if incoming.peer != self.ctx.node else incoming.offers
        if self.members.is_store_failing:
            incoming.failed += [(holding.digest, self._disk_failure()) for holding in incoming.holdings]
            incoming.holdings.clear()
        if asked_by:
            stored = {holding.digest for holding in incoming.holdings}
            failed = dict(incoming.failed)
            for record in incoming.accepted():
                if record.digest in stored:
                    self.expected.came(record)
                else:
                    failed.setdefault(record.digest, "the stream ended without it")
            for peer, transfer in asked_by.items():
                self.ctx.send(peer, m.Receipt(transfer, tuple(incoming.holdings), tuple(failed.items())))
        self._close(incoming)
        has_fetched = bool(incoming.holdings) and not self.members.own.address
        if incoming.answers or has_fetched or self._order.frees_slot(incoming.offered[0]):
            self.pump()

    def _fail_fetch(self, incoming: Incoming, record: Record, why: str) -> None:
        """Handle a failed download. A user's `get` tries an upload request, and a replica is queued again if needed."""
        if incoming.request:
            if self.requested_uploads.begin(incoming.request, record, is_relayed=incoming.direct):
                incoming.request = 0
            else:
                self._answer_request(incoming, not_fetched(record, why))
            return
        fresh = Wanted(record, due_ms=0, tries=incoming.tries, optional=incoming.optional)
        wanted = incoming.wanted.pop(record.digest, fresh)
        wanted.tries += 1
        wanted.unbatched_until_ms = self.ctx.now_ms + 2 * RETRY_MS
        if len(incoming.offered) > 1:  # a batch has tried only one holder
            self.wanted[record.digest] = wanted
            return
        will_retry = not wanted.optional or self.policy.places_here(record)
        if self._failures.should_report(record.digest, why, self.ctx.now_ms):
            need = "is not needed here" if self.policy.enough(record) else "still lacks copies"
            what = f"was not fetched and {'will be tried again' if will_retry else need}"
            self.ctx.report("warning", "fetch_failed", f"{record.name} {what}: {why}")
        if will_retry:
            self.wanted[record.digest] = replace(wanted, due_ms=self.ctx.now_ms + RETRY_MS, offered_by="")

    def _answer_request(self, incoming: Incoming, error: Reason) -> None:
        """Answer the request that waits for this fetch, exactly once."""
        request = incoming.request
        incoming.request = 0
        self.ctx.answer(request, error, incoming.offered[0])

    def _close(self, incoming: Incoming) -> None:
        """Forget a transfer and release its space. Queue again the fetches that it has not satisfied."""
        if incoming.request:
            self._answer_request(incoming, not_fetched(incoming.offered[0], "the transfer ended without the bytes"))
        self.incoming.pop(incoming.key, None)
        for record in incoming.offered:
            if self.arriving.get(record.digest) == incoming.key:
                del self.arriving[record.digest]
        for record in incoming.accepted():
            self._leftovers.add(record)
        for digest, wanted in incoming.wanted.items():
            if not self.ctx.holds(digest) and self.policy.places_here(wanted.record):
                wanted.due_ms = self.ctx.now_ms + RETRY_MS
                self.wanted.setdefault(digest, wanted)  # another holder is asked
        if incoming.peer == self.ctx.node:
            self.swarms.stop(incoming.offered[0], incoming.transfer)
        self.ctx.emit(Unreserve(incoming.peer, incoming.transfer))

    # --- maintenance ---

    def ask_again(self) -> None:
        """Repeat the upload requests, because we may have refused their offers while the disk was full."""
        self._asked.clear()

    def _abortable_replicas(self) -> list[Incoming]:
        return [
            each for each in self.incoming.values() if not each.request and not self.publications.is_under_way(each)
        ]

    def stop_barred(self) -> None:
        """Abort incoming transfers of kinds that this node may no longer store, except for a user's `get`."""
        barred = [digest for digest, wanted in self.wanted.items() if not self.policy.receives(wanted.record.kind)]
        for digest in barred:
            del self.wanted[digest]
        for incoming in self._abortable_replicas():
            refusals = [(record.digest, self.policy.refusal(record)) for record in incoming.accepted()]
            if any(why for _, why in refusals):
                incoming.failed += [(digest, why or "its batch was cancelled") for digest, why in refusals]
                self.finish(incoming)

    def _stop_retired(self) -> None:
        """Abort the transfers that have a large part which was retired meanwhile, except for a user's `get`.

        Such a part no longer counts against a guest's quota, so it must not stay in staging as one of a batch.
        """
        for incoming in self._abortable_replicas():
            large = [r for r in incoming.accepted() if r.size > SMALL_BYTES and is_composite(r.name)]
            unasked = [record for record in large if record.digest not in self.requested_uploads.open]
            if retired := [record for record in unasked if self.policy.retirements.covers(record)]:
                incoming.failed += [(record.digest, "it was deleted") for record in retired]
                self.finish(incoming)

    def session_down(self, peer: NodeId) -> None:
        """Cancel a disconnected peer's offers; it will offer them again. Verified chunks are kept for resuming."""
        self.requested_uploads.session_down(peer)
        uploads = [
            each for each in self.incoming.values() if each.peer == peer and not self.publications.is_under_way(each)
        ]
        for incoming in uploads:
            self._close(incoming)
        self._asked = {digest: (node, until_ms) for digest, (node, until_ms) in self._asked.items() if node != peer}
        self.swarms.on_gone(peer)
        # Remove the peer's offers from our fetches, and collect the fetches that have thus lost their last offer.
        abandoned = [each for each in self.incoming.values() if each.offers.pop(peer, 0) and not each.offers]
        for incoming in abandoned:
            is_unwanted = incoming.optional and not self.policy.places_here(incoming.offered[0])
            if is_unwanted and not self.publications.is_under_way(incoming):
                self._close(incoming)  # nothing needs it any more; received chunks stay in staging

    def tick(self) -> None:
        now = self.ctx.now_ms
        for incoming in list(self.incoming.values()):
            if incoming.deadline_ms and now > incoming.deadline_ms and not self.publications.is_under_way(incoming):
                self.finish(incoming)  # our own fetches have no deadline: the driver ends those that stall
        self._stop_retired()
        self._leftovers.tick(self.arriving)
        if self.recording:
            self.publications.record_the_rest()
        self._asked = {digest: (node, until_ms) for digest, (node, until_ms) in self._asked.items() if now < until_ms}
        self._consider_due()
        self.pump()


def _offer_timeout_ms(wanted: Wanted, sources: list[NodeId]) -> int:
    """Return how long to wait for an offer. The wait is short while some holder has not been tried."""
    return ASK_AGAIN_MS if wanted.tries < len(sources) else ASK_MS
