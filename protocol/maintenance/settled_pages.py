"""Lets the sweep skip the pages of records in which it found nothing to do.

A page is read again when it gains a record or loses a copy, when a record expires, and when one of its *premises*
changes, such as that a holder's copies count. The other pages take turns within a fixed budget, which covers a small
manifest in every sweep. A page that is skipped by mistake thus delays a repair or a deletion. No answer about
durability depends on the sweep.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple

from protocol.catalog import SHARERS_MAX
from protocol.clock import version_ms
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.context import Context
from protocol.fleet import RESERVED_KIND, WATCH_KIND
from protocol.gossip.live_members import placement_fields
from protocol.gossip.members import Membership
from protocol.names import INDEX_KIND, PART_KIND, folder_name, is_composite
from protocol.retention.versions.aged_originals import age_limit_ms
from protocol.retention.versions.expiry import lifetime_ms
from protocol.shares.records import is_shared
from protocol.values import Digest, Holding, NodeId, Record, Rows, State, StoreId

BUDGET_RECORDS = 1_000  # settled records that are read per interval: about 0.3% of a core
RESTING_KINDS = (WATCH_KIND, RESERVED_KIND)
REST_SWEEPS = 60  # intervals before their pages get a turn; protections and surplus copies end by time alone
CHANGED_MAX = 10_000  # names that are collected before their pages are looked up

Key = tuple[str, int, str]
Entry = tuple[Record, tuple[Holding, ...]]
Question = tuple[Callable[..., object], tuple[object, ...]]  # a function and its arguments
Premise = tuple[Question, object]  # with the answer under which a page was read


class Page(NamedTuple):
    after: Key
    last: Key
    record_count: int
    turn_ms: float  # from then on, the budget may be spent on it
    expires_ms: float
    premises: tuple[Premise, ...]
    lost: tuple[Digest, ...]  # without a copy that counts


class SettledPages:
    def __init__(self, ctx: Context, members: Membership) -> None:
        self.ctx = ctx
        self.members = members
        self._pages: list[Page] = []  # that the running sweep has passed, in order
        self._ahead: list[Page] = []  # that it has yet to pass, in reverse order
        self._changed: set[str] = set()
        self._premises: dict[Premise, Premise] = {}  # pages share equal ones, to save memory
        self._lost: set[Digest] = set()  # of all pages
        self._is_scan_outdated = False  # the records that are being read may lack a change which is no longer noted
        self._conditions: object = None  # the premises of all pages
        self._began_ms = 0

    def forget(self) -> None:
        """Make the next sweep read all pages."""
        self._conditions = None

    def on_rows(self, rows: Rows) -> None:
        """Note the names that have a new record, have lost a copy, or have a copy again."""
        records = [*rows.records]
        for holding in rows.holdings:
            if not holding.present or holding.digest in self._lost:
                sharers = self.ctx.catalog.sharers(holding.digest)
                records += sharers
                if len(sharers) >= SHARERS_MAX:
                    self.forget()
        self._changed |= {record.name for record in records}
        if len(self._changed) > CHANGED_MAX:
            self._drop_changed()

    def on_declared(self, name: str) -> None:
        """Note that a pin, a broadcast or a clean-up has changed which nodes want an artifact."""
        self._changed |= {name, folder_name(name)}
        for form in (INDEX_KIND, PART_KIND):
            self.on_rows(Rows(self.ctx.catalog.below(f"{form}/{name}", EPOCH_RECORDS_MAX)))

    def _drop_changed(self) -> None:
        changed = sorted(self._changed)

        def is_unchanged(page: Page) -> bool:
            at = bisect_left(changed, page.after[0])
            return at == len(changed) or changed[at] > page.last[0]

        self._pages = list(filter(is_unchanged, self._pages))
        self._ahead = list(filter(is_unchanged, self._ahead))
        self._changed = set()
        self._is_scan_outdated = True

    def begin(self) -> None:
        """Choose the pages that a new sweep skips."""
        ctx = self.ctx
        roles_on_root = {self.members.alive[node].role for node in self.members.root_peers()}
        conditions = (ctx.fleet, ctx.catalog.resets, roles_on_root)
        if conditions != self._conditions or ctx.now_ms < self._began_ms:
            self._pages = []
        self._drop_changed()
        self._premises = {premise: premise for page in self._pages for premise in page.premises}
        broken = {premise for premise in self._premises if _answered(premise[0]) != premise}
        valid = [page for page in self._pages if ctx.now_ms <= page.expires_ms and broken.isdisjoint(page.premises)]
        valid.sort(key=lambda page: page.turn_ms, reverse=True)
        budget = BUDGET_RECORDS * min(1, (ctx.now_ms - self._began_ms) / self._interval_ms())
        while valid and budget > 0 and valid[-1].turn_ms <= ctx.now_ms:
            budget -= valid.pop().record_count
        self._ahead = sorted(valid, reverse=True)
        self._lost = {digest for page in valid for digest in page.lost}
        self._pages = []
        self._conditions = conditions
        self._began_ms = ctx.now_ms

    def skip(self, after: Key) -> Key:
        """Return the key after which the sweep continues, once it has read all records up to `after`."""
        self._is_scan_outdated = False
        while self._ahead and self._ahead[-1].after <= after:
            page = self._ahead.pop()
            if page.last > after:
                self._pages.append(page._replace(after=after))
                after = page.last
        return after

    def add(self, after: Key, entries: Sequence[Entry], lost: set[Digest], omitted: int = 0) -> None:
        """Remember consecutive records that need nothing, or whose content is `lost`, so that nothing can be done."""
        if self._is_scan_outdated:
            return
        live = [entry for entry in entries if entry[0].state is State.LIVE and entry[0].kind != RESERVED_KIND]
        lost_here = tuple(record.digest for record, _ in live if record.digest in lost)
        questions = {each: None for entry in live for each in self._questions(*entry, entry[0].digest in lost)}
        expires_ms = min((self._expires_ms(record) for record, _ in live), default=inf)
        rests = all(record.kind in RESTING_KINDS for record, _ in entries)
        turn_ms = self.ctx.now_ms + (REST_SWEEPS * self._interval_ms() if rests else 0)
        premises = tuple(self._premises.setdefault(each, each) for each in map(_answered, questions))
        count = len(entries) + omitted
        self._pages.append(Page(after, entries[-1][0].key, count, turn_ms, expires_ms, premises, lost_here))
        self._lost.update(lost_here)

    def _interval_ms(self) -> float:
        return self.ctx.routing.auto_sync_interval_seconds * 1000

    def _expires_ms(self, record: Record) -> float:
        """Return when a version next reaches `expire_after` or `delete_originals_after`."""
        if is_composite(record.name):
            return inf
        written_ms = version_ms(record)
        limits_ms = (lifetime_ms(self.ctx.kind(record.name)), age_limit_ms(self.ctx, record), inf)
        return min(written_ms + limit_ms for limit_ms in limits_ms if written_ms + limit_ms >= self.ctx.now_ms)

    # --- premises ---

    def _questions(self, record: Record, holdings: tuple[Holding, ...], is_lost: bool) -> list[Question]:
        """Return the facts about the cluster that decide whether a version needs work.

        The origin's copy does not count towards durability. The nodes without a copy matter only if they could improve
        the placement: persistent ones if the copies share a domain, and ephemeral ones if a copy is ephemeral too.
        """
        if is_lost:
            return [(self._standing, (held.node, held.store)) for held in holdings]
        relevant = (held for held in holdings if held.node != record.origin or held.store == self.ctx.store)
        holders = [(held.node, held.store) for held in relevant if self.members.counts(held.node, held.store)]
        questions: list[Question] = [(self._standing, holder) for holder in holders]
        questions.append((self._copies, (record.kind, record.origin)))
        remote = (node for node, _ in holders if node != record.origin)
        rows = filter(None, map(self.members.current_row, remote))
        domains = [row.domain for row in rows if not row.ephemeral]
        copies = self.ctx.min_copies(record)
        if len(set(domains)) < copies or is_shared(record):
            questions.append((self._stores, (len(domains) < copies,)))
        return questions

    def _standing(self, node: NodeId, store: StoreId) -> object:
        members = self.members
        row = members.current_row(node)
        placed = row and (row.domain, row.ephemeral, row.excluded)
        return members.counts(node, store) and (members.maintains(node, store), node in members.root_peers(), placed)

    def _copies(self, kind: str, origin: NodeId) -> int:
        return self.ctx.policy_copies(self.ctx.fleet.kind(kind), origin)

    def _stores(self, with_ephemeral: bool) -> object:
        rows = (self.members.own, *self.members.alive.values())
        eligible = (row for row in rows if not row.excluded and (with_ephemeral or not row.ephemeral))
        return frozenset(map(placement_fields, eligible))


def _answered(question: Question) -> Premise:
    function, arguments = question
    return question, function(*arguments)
