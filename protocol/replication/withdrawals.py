"""Garbage-collects the holdings of content that no version has any more.

A retracted holding stays as a row, so that an older present holding cannot return. That matters only while a record has
the digest. After that the row is deleted, or a file that is saved all day would leave one row per version and copy. The
row is kept for ten minutes, until every live node has it. A node that later sends the older holding is corrected by the
holding's author (see gossip/rumors.py). Rows missed here, as after a restart, are deleted by the hourly cleanup.

A rental that is gone cannot retract its holdings, so each node does that for it, with the next sequence number. If the
rental returns with the content, it corrects that row too. A guest hears of no retraction, and forgets the rows at once.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import islice

from protocol.catalog import STATEMENTS_MAX
from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.values import Batch, Digest, Holding, Record, Rows

HEARD_MS = 600_000  # by then every live node has the retraction and has dropped the version
MISSED_MS = 2 * HEARD_MS  # an older retraction without a version has missed its turn here
NOTED_MAX = 100_000  # digests: 160 new versions a second, in some 10 MB
EXAMINED_MAX = 500  # digests examined per second: 20 ms of work
SEARCH_MS = 30_000  # between pages of the search for missed holdings, which covers a million digests in 17 hours


class Withdrawals:
    """Deletes the manifest rows of retracted copies after ten minutes, if no version has their digest."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self._expired: list[Digest] = []  # dropped since the last tick
        self._searched: Digest = b""
        self._search_ms = 0
        self._due_ms: dict[Digest, int] = {}  # the earliest first

    def note(self, holdings: Iterable[Holding]) -> None:
        """Start the waiting time of each retracted holding again."""
        for holding in holdings:
            if holding.present:
                continue
            self._due_ms.pop(holding.digest, None)
            if len(self._due_ms) < NOTED_MAX:
                self._due_ms[holding.digest] = self.ctx.now_ms + HEARD_MS

    def on_dropped(self, records: Iterable[Record]) -> None:
        """Note the expired versions. All nodes drop them together, so their abandoned holdings need not wait."""
        self._expired += [record.digest for record in records if self.ctx.scope or self.ctx.expired(record)]

    def tick(self, is_catching_up: bool) -> None:
        """Delete the next batch of rows whose waiting time has ended. A node that catches up may lack their records."""
        self._retract_abandoned(self._unrecorded(self._expired))
        self._expired = []
        self._search()
        earliest = islice(self._due_ms.items(), EXAMINED_MAX)
        due = [digest for digest, due_ms in earliest if due_ms <= self.ctx.now_ms]
        for digest in due:
            del self._due_ms[digest]
        holdings = self._unrecorded(due)
        self._forget([holding for holding in holdings if not holding.present])
        counts = Counter(holding.digest for holding in holdings)
        self.note(holding for holding in holdings if counts[holding.digest] >= STATEMENTS_MAX)  # more rows may follow
        if not is_catching_up:
            self._retract_abandoned(holdings)

    def _search(self) -> None:
        """Start the waiting time of holdings that no event has reported, such as those from before a restart."""
        if self.ctx.now_ms < self._search_ms or len(self._due_ms) >= NOTED_MAX:
            return
        self._search_ms = self.ctx.now_ms + SEARCH_MS
        page = self.ctx.catalog.held_after(self._searched, EXAMINED_MAX)
        self._searched = page[-1][0] if len(page) == EXAMINED_MAX else b""
        for digest, is_recorded in page:
            if not is_recorded:
                self._due_ms.setdefault(digest, self.ctx.now_ms + HEARD_MS)

    def _unrecorded(self, digests: list[Digest]) -> list[Holding]:
        """Return the holdings of those digests that no version has."""
        if not digests:
            return []
        catalog = self.ctx.catalog
        catalog.expect(digests=digests, shared=digests)
        unused = [digest for digest in digests if not (catalog.sharers(digest) or self.ctx.coming(digest))]
        return [holding for digest in unused for holding in catalog.statements(digest)]

    def _is_abandoned(self, holding: Holding) -> bool:
        """Whether this node cannot expect a retraction from a holding's author."""
        members = self.members
        if self.ctx.scope is not None:
            return holding.node != self.ctx.node
        if row := members.alive.get(holding.node):
            return row.store != holding.store  # a new machine has the name
        is_lost = members.is_ephemeral(holding.node) or holding.node in members.removed
        return is_lost and not members.counts(holding.node, holding.store) and holding.node != self.ctx.node

    def _retract_abandoned(self, holdings: list[Holding]) -> None:
        abandoned = [holding for holding in holdings if holding.present and self._is_abandoned(holding)]
        retractions = [holding._replace(seq=holding.seq + 1, present=False) for holding in abandoned]
        if not retractions:
            return
        self.ctx.commit(Batch(Rows(holdings=tuple(retractions))), lambda: None)
        if self.ctx.scope is None:
            self.note(retractions)
        else:  # a member may keep the content under another name, and would repeat its holding in a receipt
            self._forget(retractions)

    def _forget(self, retractions: list[Holding]) -> None:
        if retractions:
            self.ctx.commit(Batch(forget_holdings=tuple(holding.key for holding in retractions)), lambda: None)
