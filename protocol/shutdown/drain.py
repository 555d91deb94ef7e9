"""Drains a node: replicates everything that depends on it, so that it can be stopped.

The node stops accepting replicas and no longer counts its own store as a copy. It scans its records page by page, and
enqueues those with too few other copies. It reads the next page once they are durable. The drain is complete after a
pass that finds nothing. The state is not persisted, so a restarted agent accepts replicas again.

Local puts are still accepted, replicated and waited for. Only very recent ones are left to the final flush, or a node
with constant writes could never be drained.

If the fleet has too few other nodes, the drain fails at once and the node accepts replicas again. A first pass checks
that for all records before any is enqueued. On a shared root the other nodes keep the store's copies, so only this
node's pending artifacts depend on it.
"""

from collections.abc import Callable, Iterable

from protocol import shell
from protocol.context import Context
from protocol.effects import Scan
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.events import Drain, Scanned
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.replication.pending import ReplicationBacklog
from protocol.values import Holding, NodeId, Record, RecordKey, State

PAGE = 500  # records per event: 20 ms of work; also the most that the drain enqueues at a time
START = ("", 0, "")
RECENT_MS = 2_000  # a healthy fleet replicates an artifact within this time; older ones are waited for


class NodeDrain:
    """Runs one drain at a time. A second drain replaces the first, whose request fails."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        stop_accepting: Callable[[bool, bool], None],
        enqueue: Callable[[Record], None],
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.stop_accepting = stop_accepting
        self.enqueue = enqueue
        self.drain: Drain | None = None
        self.safe = False  # a pass found nothing that depends on this node
        self._op = 0  # the current scan; negative, because the sweep uses positive numbers
        self._short: dict[RecordKey, Record] = {}  # the records of this page that still lack copies
        self._found_any = False  # in this pass
        self._is_first_pass = False  # it only checks that the fleet has enough nodes
        self._stopped: frozenset[NodeId] = frozenset()  # the nodes that had left at the time of the request
        self._upto: int | None = None  # the last commit started before the request; the scan waits for it
        self._asked_ms = 0  # the time of the request: everything accepted earlier is waited for
        self._began_ms = 0  # the start of this pass
        self._after: tuple[str, int, str] = START

    @property
    def active(self) -> bool:
        return self.drain is not None

    def start(self, event: Drain) -> None:
        if self.drain is not None and self.drain.request:
            self._answer(Reason(Code.CANCELLED, "another drain replaced this one"))
        self._short.clear()
        self.safe = False
        if event.undo:
            self._end()
            self.ctx.answer(event.request)
            return
        self.drain, self._asked_ms, self._upto = event, self.ctx.now_ms, self.ctx.last_commit
        self._is_first_pass = True
        self._stopped = frozenset(filter(self.members.has_left, self.members.peers))
        self.backlog.without = b"" if self.members.root_peers() else self.ctx.store
        for pending in self.backlog.open.values():
            pending.receipts.pop(self.backlog.without, None)
        self.stop_accepting(True, True)

    def step(self) -> None:
        """Start the scan once everything accepted before the request is committed. Called after each event."""
        if self._upto is not None and not self.ctx.is_committing(self._upto):
            self._upto = None
            self._begin_pass()

    def tick(self) -> None:
        """Recheck the current page of records, read the next once all are durable, and enforce the deadline."""
        if self.drain is None or self.safe:
            return
        for record in list(self._short.values()):
            if not self._depends_on_us(record, self.ctx.catalog.holdings(record.digest)):
                del self._short[record.key]
                if not self.ctx.knows_record(record):  # it was dropped while its page was read
                    self.backlog.drop(record.key)
        if self._fail_if_impossible(self._short.values()):  # the last rental may have disappeared
            return
        if not self._short and not self._op and self._upto is None:
            self._advance()
        if self.drain.request and self.ctx.now_ms >= self.drain.deadline_ms:
            self._answer(self.why())

    def on_scanned(self, event: Scanned) -> None:
        """Enqueue the records of a scanned page that depend on this node."""
        if self.drain is None or event.op != self._op or self._upto is not None:
            return
        self._op = 0
        is_first_page = self._after == START
        self._after = START if event.last or not event.page else event.page[-1][0].key
        if is_first_page and self._after == START:  # the only page needs no pass of its own for the check
            self._is_first_pass = False
        dependent = [record for record, holdings in event.page if self._depends_on_us(record, holdings)]
        if self._fail_if_impossible(dependent):
            return
        for record in dependent:
            self._found_any |= self._is_first_pass or not self._is_recent(record)
            if not self._is_first_pass:
                self._short[record.key] = record
                self.enqueue(record)
        if not self._short:
            self._advance()

    def why(self) -> Reason:
        """Return why the drain is not complete, or `NO_REASON` if it is or none is running."""
        if self.drain is None or self.safe:
            return NO_REASON
        count = len(self._short)
        if not count:
            return Reason(Code.IN_PROGRESS, "the drain is still scanning this node's records; allow more time")
        first = next(iter(self._short.values()))
        around = self.backlog.pool_of(first, self._copies())
        pending = self.backlog.open.get(first.key)
        why = self.backlog.why(pending, around) if pending else "too few copies elsewhere"
        text = f"{count} artifacts or more depend on this node, such as {first.name} ({why})"
        return Reason(code_in(why, Code.UNDER_REPLICATED), text)

    def _end(self) -> None:
        self.drain = self._upto = None
        self._short.clear()
        self.backlog.without = b""
        for digest in dict.fromkeys(pending.record.digest for pending in self.backlog.open.values()):
            for holding in self.ctx.catalog.holdings(digest):
                if holding.store == self.ctx.store:  # our own copy counts again
                    self.backlog.on_holding(holding)
        self.stop_accepting(False, True)

    def _fail_if_impossible(self, records: Iterable[Record]) -> bool:
        """End the drain if a request awaits it and it cannot succeed. Returns whether it has ended."""
        if self.drain is None or not self.drain.request:
            return False
        if why := self._impossible(records):
            self._answer(why)
            self._end()
        return bool(why)

    def _impossible(self, records: Iterable[Record]) -> Reason:
        """Return why some records cannot get their copies even if every expected node came back, or `NO_REASON`."""
        too_few = [(most, needed, r.name) for r in records for most, needed in [self._most(r)] if most < needed]
        if not too_few:
            return NO_REASON
        most, needed, name = min(too_few)
        drain = shell.command("spore", "drain", "--copies", most)
        short = f"`{drain}`" if most else "stop the agent, which first flushes its backlog"
        return Reason(
            Code.NOT_ENOUGH_NODES,
            f"{name} needs {needed} copies beside this node's and its origin's, and there are nodes for {most}. "
            f"For a short stop: {short}. To remove this node permanently, let another one join first",
        )

    def _most(self, record: Record) -> tuple[int, int]:
        """Return how many other stores could ever hold a record, capped at the number needed, and that number."""
        members, needed = self.members, self._copies() or self.ctx.min_copies(record)
        stores = dict.fromkeys(self.backlog.receipts(record))
        for node in members.peers:
            if len(stores) >= needed:
                break
            row = members.row(node)
            store = row.store if row else node.encode()  # a listed node that has never connected
            theirs = node == record.origin or store in (self.ctx.store, self.backlog.origin_store(record))
            if not theirs and self._is_expected(node) and self.ctx.fleet.receives(node, record.kind):
                stores[store] = None
        return len(stores), needed

    def _is_expected(self, node: NodeId) -> bool:
        """Whether a node is up or worth waiting for. A persistent one that stops during the drain may be restarting."""
        members = self.members
        if members.is_ephemeral(node) or node in members.removed:
            return members.is_around(node)
        return not (node in self._stopped and members.has_left(node))

    def _advance(self) -> None:
        """Read the next page. After the last one, finish if the pass found nothing, else start another."""
        if self._after != START:
            self._read(self._after)
        elif self._found_any or self._left_behind():
            self._is_first_pass = False
            self._begin_pass()
        else:
            self.safe = True
            self.ctx.report("info", "drained", "nothing depends on this node any more: it may be stopped")
            self._answer(NO_REASON)

    def _is_recent(self, record: Record) -> bool:
        """Whether a record was accepted here so recently that the drain does not scan again because of it."""
        pending = self.backlog.open.get(record.key)
        return (
            pending is not None and pending.own and pending.since_ms > max(self._asked_ms, self._began_ms - RECENT_MS)
        )

    def _left_behind(self) -> bool:
        """Whether an artifact accepted during this pass has been pending for a while. The pass may have missed it."""
        until_ms = self.ctx.now_ms - RECENT_MS
        return any(self._began_ms <= pending.since_ms <= until_ms for pending in self.backlog.own_open())

    def _begin_pass(self) -> None:
        self._found_any = False
        self._began_ms = self.ctx.now_ms
        self._after = START
        self._read(START)

    def _read(self, after: tuple[str, int, str]) -> None:
        self._op -= 1
        self.ctx.emit(Scan(self._op, after, PAGE))

    def _depends_on_us(self, record: Record, holdings: tuple[Holding, ...]) -> bool:
        """Whether fewer copies than needed remain without this node."""
        if record.state is not State.LIVE or record.kind == RESERVED_KIND or not self.ctx.knows_record(record):
            return False
        ours = self.ctx.has_copy_among(holdings)
        if not (ours or self.ctx.accepted_here(record)):
            return False
        has_copies = self.backlog.suffice(record, self.backlog.receipts(record), self._copies())
        return not (has_copies or self._only_origin(record, holdings))

    def _only_origin(self, record: Record, holdings: tuple[Holding, ...]) -> bool:
        """Whether a one-copy drain may rely on the origin's own copy: the origin is up and no other node fits."""
        keeps = any(held.node == record.origin and held.present for held in holdings)
        alone = self._copies() == 1 and record.origin != self.ctx.node and self.members.is_alive(record.origin)
        return keeps and alone and self._most(record)[0] == 0

    def _copies(self) -> int:
        return self.drain.copies if self.drain is not None else 0

    def _answer(self, error: Reason) -> None:
        if self.drain is not None and self.drain.request:
            request, self.drain = self.drain.request, Drain(0, self.drain.copies, 0)
            self.ctx.answer(request, error, copies=len(self._short), durable=not error)
