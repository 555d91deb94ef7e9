"""Copies metadata tables to a simulated node that is far behind, as `node.agent.transfers.snapshot_sync` does."""

from protocol.effects import Send, ServeTable, TakeRows
from protocol.events import RowsTaken
from protocol.gossip.rumors import pages
from protocol.messages import BEFORE_HOLDINGS, RowsMessage, TablePage, TableRow, TableRows, TableWanted
from protocol.values import Batch, Holding, HoldingKey, Record, RecordKey, Rows
from protocol.wire.codec import pack_value, record_of
from protocol.wire.rows import HOLDING_FIELDS, RECORD_FIELDS
from simulations.engine.manifest import Tables
from simulations.engine.rng import between
from simulations.fakes.process import SimProcess

PAGE_ROWS = 16  # small, so that a table of a hundred rows has several pages
COMMIT_MS = (1, 200)  # long enough for other commits to overtake a page


class SimTables:
    def __init__(self, node: SimProcess) -> None:
        self.node = node
        self._waiting: list[TableRows] = []

    def boot(self) -> None:
        self._waiting.clear()

    def serve(self, effect: ServeTable) -> None:
        self.node.later(between(self.node.random, 1, 20), self._serve, effect)

    def _serve(self, effect: ServeTable) -> None:
        catalog = self.node.disk.catalog
        if effect.wanted.after == BEFORE_HOLDINGS:
            for rows in pages(Rows(members=catalog.members())):
                self.node.send(Send(effect.peer, RowsMessage(rows, backlog=True)))
        self.node.send(Send(effect.peer, _read_page(catalog.tables, effect.wanted)))

    def take(self, effect: TakeRows) -> None:
        if not self._waiting:
            self.node.later(between(self.node.random, *COMMIT_MS), self._commit)
        self._waiting.append(effect.rows)

    def _commit(self) -> None:
        """Commit the received pages in one transaction. If it fails, report one error to the core for all of them."""
        node, group, self._waiting = self.node, self._waiting, []
        node.crash_point("crash_in_commit")
        if node.commits_fail:
            node.count_hit("table_page_refused")
            node.handle(RowsTaken(TableRows(), TableRows(), "the manifest does not take writes"))
            return
        answers = [self._commit_page(rows) for rows in group]
        node.crash_point("crash_in_commit")
        for answer in answers:
            if node.up:
                node.handle(answer)

    def _commit_page(self, page: TableRows) -> RowsTaken:
        catalog = self.node.disk.catalog
        tables = catalog.tables
        records = [row for row in page.records if catalog.record(RecordKey(*row[:3])) != record_of(row)]
        holdings = [row for row in page.holdings if catalog.holding(HoldingKey(*row[:3])) != _holding_of(row)]
        new = TableRows(
            [row for row in records if row[0] not in tables.names],
            [row for row in holdings if row[:3] not in tables.holdings],
        )
        known = TableRows(
            [row for row in records if row[0] in tables.names], [row for row in holdings if row[:3] in tables.holdings]
        )
        batch = Batch(Rows(tuple(map(record_of, new.records)), tuple(map(_holding_of, new.holdings))))
        catalog.apply([batch])
        self.node.env.oracle.committed(self.node.name, batch)
        return RowsTaken(new, known)


def _read_page(tables: Tables, wanted: TableWanted) -> TablePage:
    after, since = wanted.after, wanted.since
    if isinstance(after, RecordKey):
        width = RECORD_FIELDS
        rows = [_record_row(r) for key, r in sorted(tables.records.items()) if key > after and r.hlc >= since]
    else:
        width = HOLDING_FIELDS
        held = [h for key, h in sorted(tables.holdings.items()) if key > after and h.seq >= since]
        rows = [(h.digest, h.node, h.store, h.seq, int(h.present)) for h in held]
    return TablePage(after, [[row[column] for row in rows[:PAGE_ROWS]] for column in range(width)])


def _record_row(r: Record) -> TableRow:
    meta = pack_value(r.meta) if r.meta else b""
    return (r.name, r.hlc, r.origin, r.digest, r.blake3, r.size, r.mode, int(r.state), r.scope, meta)


def _holding_of(row: TableRow) -> Holding:
    digest, node, store, seq, present = row
    return Holding(node, store, digest, seq, bool(present))
