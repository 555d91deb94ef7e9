"""Lets the regular sweep skip the pages of runs' records in which it found nothing to do.

A page is read again when it gains a record or loses a copy, when the cluster changes, and otherwise about once an hour.
A page that is skipped by mistake thus delays a repair or a deletion. No answer about durability depends on the sweep.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import NamedTuple

from protocol.catalog import SHARERS_MAX
from protocol.context import Context
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.gossip.members import Membership
from protocol.values import Rows

KINDS = (WATCH_KIND, RESERVED_KIND)  # other kinds have series and expiry, which need every sweep
REST_SWEEPS = 60  # intervals for which a page is skipped; protections and surplus copies end by time alone
CHANGED_MAX = 10_000  # names between two sweeps; after more, all pages are read

Key = tuple[str, int, str]


class Page(NamedTuple):
    after: Key
    last: Key
    read_ms: int


class SettledPages:
    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self._pages: list[Page] = []  # that the running sweep has passed, in order
        self._ahead: list[Page] = []  # that it has yet to pass, in reverse order
        self._changed: set[str] = set()
        self._conditions: object = None  # under which the pages were read

    def forget(self) -> None:
        """Make the next sweep read all pages."""
        self._conditions = None
        self._changed = set()

    def on_rows(self, rows: Rows) -> None:
        """Note the names that have a new record or have lost a copy."""
        records = [*rows.records]
        for holding in rows.holdings:
            if not holding.present:
                sharers = self.ctx.catalog.sharers(holding.digest)
                records += sharers
                if len(sharers) >= SHARERS_MAX:
                    self.forget()
        self._changed |= {record.name for record in records}
        if len(self._changed) > CHANGED_MAX:
            self.forget()

    def begin(self) -> None:
        """Choose the pages that a new sweep skips."""
        conditions = self.members.copy_conditions()
        changed = sorted(self._changed)
        rest_ms = REST_SWEEPS * self.ctx.fleet.routing.auto_sync_interval_seconds * 1000
        self._ahead = []
        for page in self._pages[::-1] if conditions == self._conditions else ():
            at = bisect_left(changed, page.after[0])
            is_unchanged = at == len(changed) or changed[at] > page.last[0]
            if is_unchanged and 0 <= self.ctx.now_ms - page.read_ms < rest_ms:
                self._ahead.append(page)
        self.forget()
        self._pages = []
        self._conditions = conditions

    def add(self, after: Key, last: Key) -> None:
        self._pages.append(Page(after, last, self.ctx.now_ms))

    def skip(self, after: Key) -> Key:
        """Return the key after which the sweep continues, once it has read all records up to `after`."""
        while self._ahead and self._ahead[-1].after <= after:
            page = self._ahead.pop()
            if page.last > after:
                self._pages.append(Page(after, page.last, page.read_ms))
                after = page.last
        return after
