"""The rows of a peer's tables: which go to the disk in bulk, and which the way of all news.

Nearly all are *plain*: every rule would let them in, and nothing would follow from them. That is a holding of another
node under a key that we do not know, and a live record of another node that is the only version of its name, is not
too old, and is not wanted here. Whether we know a key or a name the manifest says, in the transaction that takes them.
All others are heard one by one (see gossip/news.py), after the plain ones of their page: no rule is stated twice.

Plain rows are not passed on: whoever else lacks them reads a table, too.
"""

from __future__ import annotations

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
from protocol.transfers.inbound import Inbound
from protocol.values import CONFLICT_OF, DELETED_BYTES, Holding, NodeId, RecordKey, Rows
from protocol.wire.codec import record_of

WANTED_AT_ONCE = 10_000  # of a kind that is to lie here: enough to fetch until the sweep that follows finds the rest
_SIBLING, _REMOVAL = CONFLICT_OF.encode(), DELETED_BYTES.encode()  # in a packed meta: other versions have a say


class SnapshotApplier:
    """Sorts each page, and acts on it once its plain rows are committed."""

    def __init__(self, ctx: Context, rumors: Rumors, inbound: Inbound) -> None:
        self.ctx = ctx
        self.rumors = rumors
        self.inbound = inbound
        self.tables = rumors.anti_entropy.tables
        self._others: deque[tuple[NodeId, m.TableRows]] = deque()  # of each page that waits
        self._wanted: Counter[str] = Counter()  # by kind, in this reading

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
        """The plain ones, and the others."""
        rows, node = list(zip(*page.columns, strict=True)), self.ctx.node
        own = [row for row in rows if row[1] == node]
        return m.TableRows(holdings=[row for row in rows if row[1] != node]), m.TableRows(holdings=own)

    def _records(self, page: m.TablePage) -> tuple[m.TableRows, m.TableRows]:
        """The plain ones, and the others."""
        plain: list[m.TableRow] = []
        others: list[m.TableRow] = []
        versions = Counter([page.after[0], *page.columns[0]])
        node, now_ms, is_declared = self.ctx.node, self.ctx.now_ms, self.inbound.policy.declarations.is_declared
        for run in _by_kind(zip(*page.columns, strict=True)):
            age_ms_max = self._plain_age_ms(run[0][0], len(run))
            for row in run:
                name, hlc, origin, _, _, _, _, state, _, meta = row
                special = state or origin == node or versions[name] > 1 or _SIBLING in meta or _REMOVAL in meta
                young = age_ms_max is not None and age_ms(hlc, now_ms) <= age_ms_max
                (plain if young and not special and not is_declared(name) else others).append(row)
        return m.TableRows(plain), m.TableRows(others)

    def _plain_age_ms(self, name: str, count: int) -> float | None:
        """Up to which age so many records of this name's kind can be plain; None where none is."""
        kind = self.ctx.kind(name)
        if kind is None:
            return None if kind_in(name) == RESERVED_KIND else inf
        wanted = self.inbound.policy.receives(kind.name) and wanted_by_role(kind, self.ctx.host.role)
        if wanted and self._wanted[kind.name] < WANTED_AT_ONCE:
            self._wanted[kind.name] += count
            return None
        return inf if kind.expire_after_seconds is None else kind.expire_after_seconds * 1000

    def on_taken(self, event: RowsTaken) -> None:
        self.ctx.catalog.forget()
        peer, others = self._others.popleft()
        if event.error:
            self._others.clear()
            self.tables.refused(peer)
            self.ctx.report("error", "commit_failed", f"the rows of {peer} will be requested again: {event.error}")
            return
        self.tables.taken()
        self.rumors.anti_entropy.fed()
        self._observe([row[1] for row in event.new.records])
        if event.new.holdings:
            self.rumors.heard(Rows(holdings=self._standing(_as_values(event.new.holdings))), True)
        left = Rows(
            tuple(map(record_of, sorted([*others.records, *event.known.records]))),
            _as_values([*others.holdings, *event.known.holdings]),
        )
        for rows in pages(left) if left else ():
            self.rumors.on_rows(peer, rows, backlog=True)

    def _standing(self, holdings: tuple[Holding, ...]) -> tuple[Holding, ...]:
        """Other commits were heard of since these were taken: what they withdrew must not count as a receipt now."""
        backlog, catalog = self.inbound.policy.backlog, self.ctx.catalog
        if not backlog.open:
            return holdings
        return tuple([h for h in holdings if not backlog.awaits(h.digest) or catalog.holding(h.key) == h])

    def _observe(self, stamps: list[int]) -> None:
        """Our clock follows the highest that it may follow."""
        for hlc in sorted(stamps, reverse=True):
            self.ctx.clock.observe(hlc, self.ctx.now_ms)
            if hlc <= self.ctx.clock.last:
                return


def _by_kind(records: Iterable[m.TableRow]) -> list[list[m.TableRow]]:
    """Ascending records in runs of one kind each: their names begin alike, which is told sooner than a kind."""
    runs: list[list[m.TableRow]] = []
    beginning = "/"  # of no name
    for row in records:
        if not row[0].startswith(beginning):
            beginning = f"{row[0].removesuffix(called(row[0]))}{kind_in(row[0])}/"
            runs.append([])
        runs[-1].append(row)
    return runs


def _as_values(rows: Sequence[m.TableRow]) -> tuple[Holding, ...]:
    """Made as tuples are: the constructor of `Holding` takes three times as long."""
    if not rows:
        return ()
    digests, nodes, stores, stamps, presents = zip(*rows, strict=True)
    fields = zip(nodes, stores, digests, stamps, map(bool, presents), strict=True)
    return tuple(map(tuple.__new__, repeat(Holding), fields))
