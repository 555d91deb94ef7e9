"""Audits this node: proves that all data which it stores would survive its destruction.

The audit lists every retained version that is stored here, regardless of its origin, and asks the other holders to
check their files. A recorded holding only selects the node to ask. A copy counts once its holder has confirmed it
during this audit. If too few copies are confirmed, the audit sends a copy to another node and then asks that node.

There are two requirements:

- The *minimum* applies to every version: one confirmed copy, on a persistent node if the fleet has one
  (`verdict.survives`).
- A version that was written here must also have finished its replication. It is confirmed on `min_copies` nodes if that
  many answer and have disk space.

Most digests take the fast path, `BulkChecks`. Each other digest gets an `Item`, which `review` revisits until its
copies are confirmed.

The *ending* nodes are this node and those that will be destroyed with it. Their copies never count.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from protocol.catalog import Holders
from protocol.errors import Code, Reason
from protocol.events import Audit
from protocol.fleet import RESERVED_KIND, ExternalStorage, matches_any
from protocol.messages import BUSY, HAVE, Confirmed
from protocol.placement.backup import path_in
from protocol.placement.ranking import PlacementCandidate, candidate_of, weight
from protocol.replication.only_copies import last_resorts
from protocol.replication.pending import NOT_RECORDED
from protocol.replication.policy import Policy
from protocol.retention.versions.rules import Retention
from protocol.shutdown.bulk_checks import BulkChecks
from protocol.shutdown.confirmations import Confirmations
from protocol.streams.trash import Trash
from protocol.transfers.outbound import Outbound
from protocol.values import Digest, Holding, NodeId, Record, State, StoreId
from protocol.verdict import CopyReport, Shortfall, survives

PAGE = 1_000  # digests listed per timer event: one full question to each holder
REVIEWS_MAX = 500  # unconfirmed digests examined per timer event: about 20 ms of work
RETRY_MS = 2_000  # a node that denied or refused a copy is tried again after this
FRESH_MS = 2_000  # when the audit ends, every node that it counts on must have answered this recently
EXPLAINED_MAX = 1_000  # shortfalls with a reason of their own; a reason costs a ranking of all stores
ENDING_MAX = 1_000  # nodes named in a question: the limit of the wire format
UNEXPLAINED = Reason(Code.UNCONFIRMED, "too few copies were confirmed; `spore risk --cluster` has details")


class Failure(NamedTuple):
    """A node denied having a copy, or refused to take one."""

    at_ms: int
    why: str
    refused: bool  # or it has failed twice; the node then gets a copy only to reach the minimum


@dataclass(slots=True)
class Item:
    """Data whose remote copies are not confirmed yet, with the record that requires the most copies of it."""

    record: Record
    wanted: int  # copies to confirm where possible
    confirmed: dict[StoreId, PlacementCandidate] = field(default_factory=dict)
    asked: tuple[NodeId, ...] = ()  # the nodes whose answer is outstanding
    sending_to: NodeId = ""  # the node to which the audit has offered a copy
    failures: dict[NodeId, Failure] | None = None  # the last failure of each node


class AuditRun:
    """One attempt at an audit. `Audits` feeds it answers and timer events."""

    def __init__(self, event: Audit, number: int, policy: Policy, retention: Retention, outbound: Outbound) -> None:
        self.event = event
        self.policy = policy
        self.retention = retention
        self.outbound = outbound
        self.ctx = policy.ctx
        self.members = policy.members
        self.backlog = policy.backlog
        self._trash = Trash(self.ctx)
        self._persistent: dict[str, bool] = {}  # a cache by kind: whether the fleet has a persistent node for it

        # The nodes and stores that will be destroyed.
        known = [*sorted(self.members.peers), *sorted(self.members.gone if event.ending else ())]
        group = [node for node in known if event.ending and matches_any(event.ending, node)]
        self.ending = {self.ctx.node, *group}
        self._ending_stores = {row.store for node in group if (row := self.members.row(node))} | {self.ctx.store}

        # The listing of the data to audit.
        self._represented = dict.fromkeys(event.represented)  # an ordered set; see `Audit.represented`
        self._listed_upto = b""  # the cursor for the store's next page
        self.listed = False  # all pages were added

        # The digests whose copies are not confirmed yet.
        ending_in_questions = () if event.brief else (self.ctx.node, *group)[:ENDING_MAX]
        self.questions = Confirmations(self.ctx, self.members, number, ending_in_questions)
        self._bulk = BulkChecks(self.questions)
        self._items: dict[Digest, Item] = {}
        self._review_queue: deque[Digest] = deque()  # round-robin; `review` discards the digests of finished items

        # The results. `_bulk` adds to `_proven` too.
        self._proven = self._bulk.proven  # for each confirmed digest: whether a persistent node has confirmed it
        self._for_bucket: list[Shortfall] = []  # confirmed only on ephemeral nodes, so a bucket must have them too

        # The final check that the nodes which have confirmed copies are still alive.
        self._last_confirmed: dict[NodeId, tuple[Digest, int]] = {}  # each node's last confirmed digest, and the time
        self._rechecks: dict[NodeId, Digest] | None = None  # the unanswered final questions; None until they are sent
        self.void = False  # a node has failed this check, so the audit must start again

    # --- scope ---

    def begin_listing(self) -> None:
        """Start the audit with our pending artifacts, the request's extra digests, and the store's first page."""
        if self.event.only_represented:
            self._add_digests(self._represented)
            self.listed = True
            return
        for pending in self.backlog.own_open():  # small artifacts exist only in the log
            self.add(pending.record, ())
        self._add_digests(self._represented)
        self.list_page()

    def list_page(self) -> None:
        """Add the store's next page of digests to the audit, grouped by ownership, kind and holders."""
        page = self.ctx.catalog.stored(self._listed_upto, PAGE)
        self.listed = page.last is None
        self._listed_upto = page.last or b""
        rows_per_digest = Counter(row[0] for row in page.rows)
        groups: dict[tuple[bool, str, Holders], list[Digest]] = {}
        individual: dict[Digest, None] = {}  # the digests that cannot take the fast path
        for digest, origin, kind, holders in page.rows:
            if rows_per_digest[digest] > 1 or digest in self._items or self.backlog.awaits(digest):
                individual[digest] = None
            else:
                is_own = origin == self.ctx.node
                groups.setdefault((is_own, kind, holders), []).append(digest)
        for (_, _, holders), digests in groups.items():
            if candidates := self._holders_for_bulk(digests[0], holders):
                self._bulk.add(digests, candidates)
            else:
                individual |= dict.fromkeys(digests)
        self._add_digests(individual)

    def _holders_for_bulk(self, sample: Digest, holders: Holders) -> list[PlacementCandidate]:
        """Return the holders to ask about digests placed like `sample`, or [] if too few copies are recorded."""
        record = next(iter(self.ctx.catalog.sharers(sample)), None)  # a commit may just have dropped it
        if record is None or record.kind == RESERVED_KIND or (self.event.drain and self.members.root_peers()):
            return []
        is_own = record.origin == self.ctx.node
        wanted = self.event.copies or (self.ctx.min_copies(record) if is_own else 1)
        candidates = self._ranked(Holding(node, store, sample, 0) for node, store in holders)
        chosen = [candidate for candidate in candidates if not self.questions.is_silent(candidate.node)][:wanted]
        needs_persistent = self._needs_persistent(record) or bool(self._buckets())
        return chosen if len(chosen) == wanted and survives(chosen, needs_persistent) else []

    def _add_digests(self, digests: Collection[Digest]) -> None:
        """Add every live record that has one of these digests."""
        catalog = self.ctx.catalog
        catalog.expect(digests=digests, shared=digests)  # prefetches the rows
        for digest in digests:
            for record in catalog.sharers(digest):
                self.add(record, catalog.holdings(digest))

    def add(self, record: Record, holdings: Iterable[Holding]) -> None:
        """Add a version to the audit if its data is on this node, and ask its holders to confirm their copies."""
        if record.state is not State.LIVE or record.kind == RESERVED_KIND:
            return
        if self._trash.hides(record):
            return  # the copies of a deleted run need no confirmation
        is_own = self.ctx.accepted_here(record)
        is_own_pending = is_own and record.key in self.backlog.open
        has_local_holding = self.ctx.has_copy_among(holdings)
        if not has_local_holding and not self._is_here(record):
            return
        if not is_own_pending:
            if has_local_holding and self.event.drain and self.members.root_peers():
                return  # a node that shares the root continues to serve it
            if record.digest in self._proven:
                return
        wanted = self.event.copies or (self.policy.copies_needed(record) if is_own else 1)
        existing = self._items.get(record.digest)
        if existing is not None:  # several records have this digest, and the item keeps the strictest
            if is_own_pending or wanted > existing.wanted:
                existing.record = record
                existing.wanted = max(wanted, existing.wanted)
            return
        item = Item(record, wanted)
        self._items[record.digest] = item
        self._review_queue.append(record.digest)
        if not self._is_replicating(item):
            self._ask_holders(item, holdings)

    def _is_here(self, record: Record) -> bool:
        return record.digest in self._represented or self._can_send(record)

    def _is_on_ending_peer(self, record: Record) -> bool:
        """Whether another ending node has a copy. Its own audit misses a copy that arrived after its listing."""
        copies = self.backlog.copies_of(record.digest)
        return any(held.node in self.ending and held.node != self.ctx.node for held in copies)

    def _can_send(self, record: Record) -> bool:
        return self.backlog.has_pending(record.digest) or bool(self.ctx.places(record.digest))

    def _is_replicating(self, item: Item) -> bool:
        """Whether ordinary replication of a version written here is still in progress."""
        return not self.event.copies and self.backlog.has_pending(item.record.digest)

    def _drop_if_obsolete(self, item: Item) -> bool:
        """Whether an item's content was dropped or is no longer stored here.

        If so, this removes the item, and adds the current version of its name instead. Otherwise it may switch the item
        to another retained record with the same digest.
        """
        record = item.record
        ctx = self.ctx
        if self.backlog.has_pending(record.digest):
            return False
        alternatives = (other for other in ctx.catalog.sharers(record.digest) if not self.retention.beyond(other))
        is_retained = ctx.knows_record(record) and not self.retention.beyond(record)
        retained = record if is_retained else next(alternatives, None)
        if retained is not None and (self._is_here(retained) or self._is_on_ending_peer(retained)):
            item.record = retained
            return False
        del self._items[record.digest]
        successor = ctx.current(record.name)
        if successor is not None and successor.digest != record.digest:
            if record.digest in self._represented:
                self._represented[successor.digest] = None
            self.add(successor, ctx.catalog.holdings(successor.digest))
        return True

    # --- requirements ---

    def _needs_persistent(self, record: Record) -> bool:
        if self.event.copies:  # a short stop: this node's own disk survives
            return False
        kind = record.kind
        if kind not in self._persistent:
            self._persistent[kind] = bool(self._persistent_nodes(kind))
        return self._persistent[kind]

    def _persistent_nodes(self, kind: str) -> list[NodeId]:
        """Return the persistent nodes that may hold a kind and whose stores survive, whether or not they are up."""
        members = self.members
        fleet = self.ctx.fleet
        same_root = fleet.nfs_members(self.ctx.node)
        found = []
        for node in members.peers:
            if node in self.ending or node in members.removed or members.is_ephemeral(node):
                continue
            row = members.row(node)
            has_ending_store = row.store in self._ending_stores if row else node in same_root
            if not has_ending_store and fleet.receives(node, kind):
                found.append(node)
        return sorted(found)

    def _needs_bucket(self, record: Record) -> bool:
        """Whether a bucket must have a version, because the fleet has no persistent node for it."""
        kind = self.ctx.kind(record.name)
        if kind is None or self.event.drain or self.event.only_represented or self._needs_persistent(record):
            return False
        return any(path_in(each, record, kind.namespace == "node") is not None for each in self._buckets())

    def _buckets(self) -> list[ExternalStorage]:
        return [storage for storage in self.ctx.routing.allowed_external_storage if storage.url]

    def _surviving_store(self, node: NodeId) -> PlacementCandidate | None:
        """Return a node's store, or None if the node is down or is about to be destroyed together with this one."""
        row = self.members.alive.get(node)
        if row is None or node in self.ending or row.store in self._ending_stores:
            return None
        candidate = candidate_of(row)
        return candidate._replace(ephemeral=True) if self.ctx.fleet.host(node).ephemeral else candidate

    def _deficit(self, item: Item, candidates: Iterable[PlacementCandidate]) -> tuple[int, bool]:
        """Return how many copies are wanted beyond `candidates`, and whether those are below the minimum."""
        stores = {candidate.store: candidate for candidate in candidates}
        missing_copies = item.wanted - len(stores)
        is_below_minimum = not survives(stores.values(), self._needs_persistent(item.record))
        return missing_copies, is_below_minimum

    # --- asking ---

    def _expected(self, item: Item) -> list[PlacementCandidate]:
        """Return the confirmed copies, and those whose holders are expected to answer."""
        waiting = (self._surviving_store(node) for node in item.asked if not self.questions.is_silent(node))
        return [*item.confirmed.values(), *(candidate for candidate in waiting if candidate is not None)]

    def _ask_holders(self, item: Item, holdings: Iterable[Holding]) -> None:
        """Ask as many recorded holders to confirm their copies as are needed to reach the required number."""
        expected = self._expected(item)
        for candidate in self._ranked(holdings):
            if candidate.node in item.asked or not self._may_retry(item, candidate.node) or candidate in expected:
                continue
            missing_copies, is_below_minimum = self._deficit(item, expected)
            if missing_copies > 0 or (is_below_minimum and not candidate.ephemeral):
                self._ask(item, candidate.node)
                if not self.questions.is_silent(candidate.node):
                    expected.append(candidate)

    def _ranked(self, holdings: Iterable[Holding]) -> list[PlacementCandidate]:
        """Return one live node per surviving store that has a copy, persistent and connected nodes first."""
        ordered = sorted(holdings, key=lambda h: h.node in self.members.alive)  # a live holder comes last and wins
        candidates = {c.store: c for c in map(self._holder, ordered) if c is not None}
        return sorted(candidates.values(), key=lambda c: (c.ephemeral, c.node not in self.members.sessions))

    def _holder(self, holding: Holding) -> PlacementCandidate | None:
        """Return the node to ask about a copy: its holder or, if that is down, a node on the same root."""
        if holding.store in self._ending_stores:
            return None
        candidate = self._surviving_store(holding.node)
        if candidate is not None and candidate.store == holding.store:
            return candidate
        root_peers = (node for node, row in self.members.alive.items() if row.store == holding.store)
        return next(filter(None, map(self._surviving_store, root_peers)), None)

    def _may_retry(self, item: Item, node: NodeId) -> bool:
        failure = item.failures.get(node) if item.failures else None
        return failure is None or self.ctx.now_ms - failure.at_ms >= RETRY_MS

    def _ask(self, item: Item, node: NodeId) -> None:
        item.asked += (node,)
        self.questions.ask(node, item.record.digest)

    def on_confirmed(self, node: NodeId, answer: Confirmed) -> None:
        """Process a holder's answer, which lists the digests that it was asked about and those that it has."""
        if not self.questions.accept(node, answer):
            return
        candidate = self._surviving_store(node)
        held = set(answer.held) if candidate is not None else set()
        if answer.held and candidate is not None:
            self._last_confirmed[node] = (answer.held[-1], self.ctx.now_ms)
        if self._rechecks and self._rechecks.get(node) in answer.asked:
            rechecked_digest = self._rechecks.pop(node)
            self.void |= rechecked_digest not in held
        denied = self._bulk.on_answer(node, answer.asked, held)
        self._add_digests(denied)
        for digest in answer.asked if self._items else ():
            item = self._items.get(digest)
            if item is None or node not in item.asked:
                continue
            item.asked = tuple([other for other in item.asked if other != node])
            if candidate is None or digest not in held:
                self._fail(item, node, "the node does not confirm its copy", refused=False)
                continue
            item.confirmed[candidate.store] = candidate
            if len(item.confirmed) >= item.wanted:
                self._finish_if_proven(item)

    def _fail(self, item: Item, node: NodeId, why: str, *, refused: bool) -> None:
        item.failures = item.failures or {}
        has_failed_before = node in item.failures  # a second failure counts as a refusal
        item.failures[node] = Failure(self.ctx.now_ms, why, refused or has_failed_before)

    def _finish_if_proven(self, item: Item) -> bool:
        """Finish an item whose replication has ended and whose copies meet the minimum. Return whether it finished."""
        record = item.record
        candidates = item.confirmed.values()
        if self._is_replicating(item) or not survives(candidates, self._needs_persistent(record)):
            return False
        del self._items[record.digest]
        has_persistent_copy = survives(candidates, needs_persistent=True)
        if not has_persistent_copy and self._needs_bucket(record):
            why = Reason(Code.EPHEMERAL_ONLY, "only ephemeral nodes hold it")
            self._for_bucket.append(Shortfall(record, why, needs_bucket=True))
        else:
            self._proven[record.digest] = has_persistent_copy
        return True

    # --- sending copies ---

    def review(self) -> None:
        """For a batch of unconfirmed digests, ask further holders to confirm, or send a copy to another node."""
        self._add_digests(self._bulk.take_unanswered(REVIEWS_MAX, only_silent=True))
        offered = self.outbound.open_offers()
        offers: dict[NodeId, list[Record]] = {}
        for _ in range(min(REVIEWS_MAX, len(self._items))):
            while self._review_queue and self._review_queue[0] not in self._items:
                self._review_queue.popleft()
            if not self._review_queue:
                break
            item = self._items[self._review_queue[0]]
            self._review_queue.rotate(-1)
            is_being_sent = (item.sending_to, item.record.digest) in offered
            if not is_being_sent and (target := self._review(item)):
                offers.setdefault(target, []).append(item.record)
        for node, records in offers.items():
            for record in self.outbound.offer_to(node, list(dict.fromkeys(records))):
                if record.digest in self._items:
                    self._items[record.digest].sending_to = node

    def _review(self, item: Item) -> NodeId:
        """Ask further holders about one unconfirmed digest. Returns the node to send a copy to, or ""."""
        if item.sending_to:  # the transfer has ended
            self._ask(item, item.sending_to)
            item.sending_to = ""
        if len(item.confirmed) >= item.wanted and self._finish_if_proven(item):
            return ""
        if self._is_replicating(item) or self._is_covered(item) or self._drop_if_obsolete(item):
            return ""
        self._ask_holders(item, self.backlog.copies_of(item.record.digest))
        if self._is_covered(item):
            return ""
        expected = self._expected(item)
        _, is_below_minimum = self._deficit(item, expected)
        targets = [candidate.node for candidate in self._targets(item, expected, is_below_minimum)]
        if not targets:
            if len(expected) == len(item.confirmed):  # no answer is outstanding, so the minimum must suffice
                self._finish_if_proven(item)
            return ""
        if self.outbound.held and self.backlog.own_open():  # an evacuation uploads this node's new data first
            return ""
        if self.members.connect(targets[0]):
            return targets[0]
        self._ask(item, targets[0])  # the question dials the node, or shows that it is unreachable
        return ""

    def _is_covered(self, item: Item) -> bool:
        """Whether an item will have enough copies if all outstanding answers confirm one."""
        missing_copies, is_below_minimum = self._deficit(item, self._expected(item))
        return missing_copies <= 0 and not is_below_minimum

    def _targets(
        self, item: Item, expected: list[PlacementCandidate], is_below_minimum: bool
    ) -> list[PlacementCandidate]:
        """Return the stores that could accept a copy now, best first.

        Three kinds of nodes are eligible only for an item that is below the minimum, and rank last: the version's
        origin, the `last_resorts`, and nodes that have refused a copy. An evacuation sends only such items.
        """
        record = item.record
        failures = item.failures or {}
        is_evacuating = self.outbound.held
        if (is_evacuating and not is_below_minimum) or not self._can_send(record):
            return []
        needs_persistent = is_below_minimum and self._needs_persistent(record)
        fallbacks = last_resorts(self.members, record.kind) if is_below_minimum else []
        ranked = []
        for eligible in [*self.members.candidates(b"", record.kind), *fallbacks]:
            candidate = self._surviving_store(eligible.node)
            if candidate is None:
                continue
            if candidate in expected or candidate.node in item.asked or self.questions.is_silent(candidate.node):
                continue
            is_origin = candidate.node == record.origin
            if (needs_persistent and candidate.ephemeral) or (is_origin and not is_below_minimum):
                continue
            failure = failures.get(candidate.node)
            has_refused = failure is not None and failure.refused
            if has_refused and not (is_below_minimum and self._may_retry(item, candidate.node)):
                continue
            drawbacks = (has_refused, candidate in fallbacks, is_origin, candidate.ephemeral)  # the worst one first
            ranked.append((drawbacks, weight(record.ranked_by, candidate.store), candidate))
        return [candidate for _, _, candidate in sorted(ranked)]

    def on_refused(self, node: NodeId, record: Record, why: str) -> None:
        """Process a refused offer. After HAVE, the next review asks the node to confirm. BUSY is not a failure."""
        item = self._items.get(record.digest)
        if item is not None and item.sending_to == node and why != HAVE:
            item.sending_to = ""
            if why != BUSY:
                self._fail(item, node, why, refused=True)

    # --- the result ---

    def is_finished(self) -> bool:
        """Whether all copies are confirmed. Holders that answered long ago are asked again: they may have died."""
        if not self.listed or self._items or self._bulk:
            return False
        if self._rechecks is None:
            self._rechecks = {}
            for node, (digest, confirmed_ms) in self._last_confirmed.items():
                if self.ctx.now_ms - confirmed_ms > FRESH_MS:
                    self._rechecks[node] = digest
                    self.questions.ask(node, digest)
        self.void |= any(map(self.questions.is_silent, self._rechecks))
        self.void |= not all(node in self.members.alive for node in self._last_confirmed)
        return not (self._rechecks or self.void)

    def report(self, finished: bool) -> CopyReport:
        """Return the audit's result so far. Unless `finished` is set, it never says that destruction is safe."""
        self._add_digests(self._bulk.take_unanswered(EXPLAINED_MAX, only_silent=False))
        shortfalls = (*self._shortfalls(), *self._for_bucket)
        # An unfinished audit is complete if its items are the only remaining obstacle. They are reported as shortfalls.
        only_items_remain = self.listed and bool(self._items) and not (self._bulk or self.void)
        confirmed = len(self._proven)
        ephemeral_only = confirmed - sum(self._proven.values())
        return CopyReport(finished or only_items_remain, confirmed, ephemeral_only, shortfalls)

    def _shortfalls(self) -> Iterator[Shortfall]:
        """Yield the unconfirmed versions, beginning with those that have never left this node."""
        uncopied = {pending.record.digest for pending in self.backlog.own_open() if not pending.receipts}
        items = sorted(self._items.values(), key=lambda item: item.record.digest not in uncopied)
        for index, item in enumerate(items):
            why = self._why(item) if index < EXPLAINED_MAX else UNEXPLAINED
            unreplicated = [pending.record for pending in self.backlog.of(item.record.digest) if pending.own]
            for record in unreplicated or [item.record]:
                yield Shortfall(record, why, self._needs_bucket(record))

    def _why(self, item: Item) -> Reason:
        """Explain why an item is not confirmed, and what the user can do."""
        record = item.record
        if self._is_replicating(item):
            pending = next((pending for pending in self.backlog.of(record.digest) if pending.own), None)
            return self.backlog.why(pending, self.backlog.pool_of(pending.record)) if pending else NOT_RECORDED
        details = [f"{node}: {failure.why}" for node, failure in sorted((item.failures or {}).items())]
        details += [f"{node} has not answered" for node in item.asked]
        if item.sending_to:
            details.append(f"being sent to {item.sending_to}")
        detail_text = f" ({'; '.join(details[:3])})" if details else ""
        if not item.confirmed:
            why = f"no other node confirms a copy{detail_text}; start one of its holders, or add a node with free space"
            return Reason(Code.UNCONFIRMED, why)
        if survives(item.confirmed.values(), self._needs_persistent(record)):
            why = f"{len(item.confirmed)} of {item.wanted} copies are confirmed{detail_text}; ask again"
            return Reason(Code.UNCONFIRMED, why)
        nodes = ", ".join(self._persistent_nodes(record.kind)[:3])
        why = f"only ephemeral nodes confirm a copy{detail_text}; start a persistent node ({nodes}) or free space on it"
        return Reason(Code.EPHEMERAL_ONLY, why)
