"""Applies the rows of a snapshot sync, in bulk where possible.

Nearly all rows are *plain*: every rule would accept them and none would act on them. A plain row is a holding of
another node under a new key, or another node's live record that is the only version of its name, is not expired and is
not wanted here. The manifest checks that the key or name is new, in the transaction that inserts it. All other rows go
through gossip/rumors.py after the plain rows of their page, so no rule is implemented twice.

Plain rows are not forwarded, because a node that lacks them runs its own snapshot sync.
"""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from math import inf

from protocol import messages as m
from protocol.clock import age_ms
from protocol.context import Context
from protocol.effects import ServeTable, TakeRows
from protocol.events import RowsTaken
from protocol.fleet import RESERVED_KIND
from protocol.gossip.rumors import Rumors, pages
from protocol.names import called, kind_in
from protocol.placement.ranking import wanted_by_role
from protocol.retention.versions.expiry import lifetime_ms
from protocol.transfers.inbound import Inbound
from protocol.values import CONFLICT_OF, DELETED_BYTES, Holding, NodeId, RecordKey, Rows
from protocol.wire.codec import record_of

WANTED_AT_ONCE = 10_000  # wanted records per kind: enough to fetch until the next sweep finds the rest
_CONFLICT, _REMOVAL = CONFLICT_OF.encode(), DELETED_BYTES.encode()  # meta keys that involve other versions


class SnapshotApplier:
    """Applies pages of a peer's manifest: bulk-inserts rows that need no action, then processes the others."""

    def __init__(self, ctx: Context, rumors: Rumors, inbound: Inbound) -> None:
        self.ctx = ctx
        self.rumors = rumors
        self.inbound = inbound
        self.tables = rumors.anti_entropy.tables
        self._others: deque[tuple[NodeId, m.TableRows]] = deque()  # one entry per waiting page
        self._wanted: Counter[str] = Counter()  # by kind, in this snapshot sync

    def on_wanted(self, peer: NodeId, wanted: m.TableWanted) -> None:
        self.ctx.emit(ServeTable(peer, wanted))

    def on_page(self, peer: NodeId, page: m.TablePage) -> None:
        if not self.tables.expects(peer, page):
            return
        if page.after == m.BEFORE_RECORDS:
            self._wanted.clear()
        if page.columns[0]:
            plain, others = self._records(page) if isinstance(page.after, RecordKey) else self._holdings(page)
            self._others.append((peer, others))
            self.ctx.emit(TakeRows(plain))
        self.tables.on_page(peer, page)

    def _holdings(self, page: m.TablePage) -> tuple[m.TableRows, m.TableRows]:
        rows, node = list(zip(*page.columns, strict=True)), self.ctx.node
        own = [row for row in rows if row[1] == node]
        return m.TableRows(holdings=[row for row in rows if row[1] != node]), m.TableRows(holdings=own)

    def _records(self, page: m.TablePage) -> tuple[m.TableRows, m.TableRows]:
        plain: list[m.TableRow] = []
        others: list[m.TableRow] = []
        versions = Counter([page.after[0], *page.columns[0]])
        node, now_ms, is_declared = self.ctx.node, self.ctx.now_ms, self.inbound.policy.declarations.is_declared
        for run in _by_kind(zip(*page.columns, strict=True)):
            age_ms_max = self._plain_age_ms(run[0][0], len(run))
            for row in run:
                name, hlc, origin, _, _, _, _, state, _, meta = row
                special = state or origin == node or versions[name] > 1 or _CONFLICT in meta or _REMOVAL in meta
                young = age_ms_max is not None and age_ms(hlc, now_ms) <= age_ms_max
                (plain if young and not special and not is_declared(name) else others).append(row)
        return m.TableRows(plain), m.TableRows(others)

    def _plain_age_ms(self, name: str, count: int) -> float | None:
        """Return the maximum age at which records of this kind may be bulk-inserted, or None if none may be."""
        kind = self.ctx.kind(name)
        if kind is None:
            return None if kind_in(name) == RESERVED_KIND else inf
        wanted = self.inbound.policy.receives(kind.name) and wanted_by_role(kind, self.ctx.host.role)
        if wanted and (kind.newest or self._wanted[kind.name] < WANTED_AT_ONCE):  # a window must see every record
            self._wanted[kind.name] += count
            return None
        return lifetime_ms(kind)

    def on_taken(self, event: RowsTaken) -> None:
        self.ctx.catalog.forget()
        peer, others = self._others.popleft()
        if event.error:
            self._others.clear()
            self.tables.on_commit_failed(peer)
            self.ctx.report("error", "commit_failed", f"the rows of {peer} will be requested again: {event.error}")
            return
        self.tables.on_page_committed()
        self.rumors.anti_entropy.on_backlog_page()
        self._observe([row[1] for row in event.new.records])
        if event.new.holdings:
            self.rumors.on_committed(Rows(holdings=self._still_valid(_as_values(event.new.holdings))), True)
        left = Rows(
            tuple(map(record_of, sorted([*others.records, *event.known.records]))),
            _as_values([*others.holdings, *event.known.holdings]),
        )
        for rows in pages(left) if left else ():
            self.rumors.on_rows(peer, rows, backlog=True)

    def _still_valid(self, holdings: tuple[Holding, ...]) -> tuple[Holding, ...]:
        """Drop the holdings of pending artifacts that a later commit retracted, so they do not count as copies."""
        backlog, catalog = self.inbound.policy.backlog, self.ctx.catalog
        if not backlog.open:
            return holdings
        return tuple([h for h in holdings if not backlog.awaits(h.digest) or catalog.holding(h.key) == h])

    def _observe(self, stamps: list[int]) -> None:
        """Advance our hybrid clock to the highest of these timestamps that is not too far in the future."""
        for hlc in sorted(stamps, reverse=True):
            self.ctx.clock.observe(hlc, self.ctx.now_ms)
            if hlc <= self.ctx.clock.last:
                return


def _by_kind(records: Iterable[m.TableRow]) -> list[list[m.TableRow]]:
    """Split sorted records into runs of one kind. Comparing name prefixes is faster than parsing each kind."""
    runs: list[list[m.TableRow]] = []
    beginning = "/"  # no name begins with this
    for row in records:
        if not row[0].startswith(beginning):
            beginning = "/".join(row[0].split("/")[: 1 if called(row[0]) == row[0] else 2]) + "/"
            runs.append([])
        runs[-1].append(row)
    return runs


def _as_values(rows: Sequence[m.TableRow]) -> tuple[Holding, ...]:
    """Convert rows to holdings with `tuple.__new__`, which is three times faster than the constructor."""
    if not rows:
        return ()
    digests, nodes, stores, stamps, presents = zip(*rows, strict=True)
    fields = zip(nodes, stores, digests, stamps, map(bool, presents), strict=True)
    return tuple(map(tuple.__new__, repeat(Holding), fields))
