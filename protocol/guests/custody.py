"""Decides on the records with which a guest ends history: retirements, changes of holds, and deletions of runs.

A record that drops nothing which the guard keeps is committed at once. Any other is decided a moment later, when this
member has the rows that the guest's other sessions delivered. If it still drops too much, the member writes its own
record in its place, and tries the guest's again from time to time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from dataclasses import dataclass, field, replace

from protocol.clock import stamp_ms
from protocol.composites import Numbers, Retirement, is_index, retired_epoch, retirement_of
from protocol.errors import Limit
from protocol.events import Declare
from protocol.fleet import WATCH_KIND
from protocol.gossip.rumors import Rumors
from protocol.guests.guard import Guard, Pressure
from protocol.guests.history import history_of, is_about
from protocol.guests.records import is_ours
from protocol.holds import Cause, Hold, held_snapshot, hold_of
from protocol.names import called
from protocol.retention import deleting
from protocol.scope import Access
from protocol.shares.records import is_shared
from protocol.streams import holding, pruning
from protocol.streams.output import is_output
from protocol.streams.trash import Deletion, deleted_stream, top_of
from protocol.streams.view import Epoch, StreamView
from protocol.values import Record, Rows

SETTLE_MS = 3_000  # gossip takes far less
RETRY_MS = 60_000
POSTPONED_MS_MAX = 15 * 60_000  # the guest lists its scope again within ten minutes, and then repeats what it wants
POSTPONED_MAX = 1_000  # per token
PRESSURE_MS = 60_000  # a refused guest offers its data again several times within this time
PURGE_MS_MIN = 10_000  # between deleted runs that are retired for one token
CLOCK_ERROR_MS = 10 * 60_000  # by which a guest's protection may be shorter or longer than seven days


@dataclass(slots=True)
class Postponed:
    access: Access
    record: Record
    since_ms: int
    due_ms: int
    first_ms: int  # when the first of the records that it has replaced arrived


@dataclass(slots=True)
class Token:
    """The postponed records and the recent refusals of one token."""

    postponed: dict[str, Postponed] = field(default_factory=dict)  # by the record's name
    over_quota_until_ms: int = 0
    holders_full_until_ms: int = 0
    purge_ms: int = 0


def is_guarded(record: Record) -> bool:
    return bool(retired_epoch(record.name) or held_snapshot(record.name) or deleted_stream(record.name))


class Custody:
    """Commits, postpones or replaces the guarded records of this member's guests."""

    def __init__(self, view: StreamView, rumors: Rumors, declare: Callable[[Declare], None]) -> None:
        self.view, self.ctx, self.rumors, self._declare = view, view.ctx, rumors, declare
        self._tokens: dict[str, Token] = {}

    def _token(self, access: Access) -> Token:
        return self._tokens.setdefault(access.scope.token_id, Token())

    def keep_only(self, tokens: Container[str]) -> None:
        self._tokens = {name: token for name, token in self._tokens.items() if name in tokens or token.postponed}

    def on_record(self, access: Access, record: Record) -> None:
        """Handle a guest's record for which `is_guarded` is true."""
        postponed = self._token(access).postponed
        earlier = postponed.get(record.name)
        if earlier is not None and earlier.record.order > record.order:
            return
        if self._decide(access, record, is_settled=False):
            postponed.pop(record.name, None)
        elif earlier is not None:
            due_ms = min(earlier.due_ms, self.ctx.now_ms + SETTLE_MS)
            postponed[record.name] = Postponed(access, record, self.ctx.now_ms, due_ms, earlier.first_ms)
        elif len(postponed) < POSTPONED_MAX:
            now_ms = self.ctx.now_ms
            postponed[record.name] = Postponed(access, record, now_ms, now_ms + SETTLE_MS, now_ms)

    def on_forbidden(self, record: Record) -> None:
        """Undo a refused deletion. The guest would repeat it until the snapshots of the other writers have expired."""
        stream, stated = deleted_stream(record.name), Deletion.of(record)
        if not stream or stated is None or stated.undone or not self._is_newest(record):
            return
        undone = Deletion.of(self.ctx.current(record.name)) or Deletion(stream, undone=1)
        if undone.undone:  # a deletion that is in force stays
            self._post([Declare(0, record.name, undone.meta(), hlc=record.hlc + 1)])  # the guest's clock may be ahead

    def on_upload(self, access: Access, record: Record) -> None:
        """Protect the last snapshot of a member or another token when a guest adds one to its run."""
        if not is_index(record.name) or record.kind != WATCH_KIND or is_output(record.name):
            return
        stream = called(record.name)
        known = deleting.indexes_below(self.view, top_of(stream))
        if not all(is_ours(self.view.members, access, index.origin) for index in known):
            self._post(self._guard(access, stream, is_shared(record)).handovers())

    def on_refusal(self, access: Access, limit: Limit) -> None:
        """Let history give way for a while if a guest's upload was refused for lack of space."""
        token, now_ms = self._token(access), self.ctx.now_ms
        was_short = now_ms < max(token.over_quota_until_ms, token.holders_full_until_ms)
        if limit is Limit.QUOTA:
            token.over_quota_until_ms = now_ms + PRESSURE_MS
        elif limit is Limit.DISK:
            token.holders_full_until_ms = now_ms + PRESSURE_MS
        else:
            return
        for each in () if was_short else token.postponed.values():
            each.due_ms = min(each.due_ms, now_ms + SETTLE_MS)
        if now_ms >= token.purge_ms:
            token.purge_ms = now_ms + PURGE_MS_MIN
            if limit is Limit.QUOTA or deleting.may_help(self.view, self.view.members.own):
                self._purge(access)

    def _purge(self, access: Access) -> None:
        """Retire the oldest deleted run that the token's guests wrote."""
        view = self.view
        for run in deleting.deleted_runs(view) if view.is_up_to_date() else ():
            is_charged = any(is_ours(view.members, access, index.origin) for index in run.indexes)
            if is_charged and (events := deleting.purge(view, run)):
                self._post(events)
                self.ctx.report("info", "snapshot_retired", f"retired {run.stream}: it was deleted, and space is short")
                return

    def tick(self) -> None:
        now_ms = self.ctx.now_ms
        for token in self._tokens.values():
            due = [each for each in token.postponed.values() if each.due_ms <= now_ms]
            for each in sorted(due, key=lambda each: each.record.name):  # holds sort before retirements
                age_ms = now_ms - each.since_ms
                is_urgent = age_ms < RETRY_MS and now_ms < max(token.over_quota_until_ms, token.holders_full_until_ms)
                each.due_ms = now_ms + (SETTLE_MS if is_urgent else min(RETRY_MS, max(SETTLE_MS, 2 * age_ms)))
                is_over = self.ctx.knows_record(each.record) or age_ms > POSTPONED_MS_MAX
                if is_over or self._decide(each.access, each.record, is_settled=not self._awaits_batch(each)):
                    del token.postponed[each.record.name]

    def _awaits_batch(self, postponed: Postponed) -> bool:
        """Whether a database's holders may have accepted its pruning, and their rows may still be in a batch."""
        if not (self.rumors.batches.is_active and self.rumors.routine.covers(postponed.record)):
            return False
        accepted = self.ctx.current(postponed.record.name)
        return self.ctx.now_ms - max(postponed.first_ms, stamp_ms(accepted.hlc) if accepted else 0) < RETRY_MS

    # --- decisions ---

    def _decide(self, access: Access, record: Record, is_settled: bool) -> bool:
        """Commit a record if it is harmless. Returns False if it must be tried again."""
        if self.rumors.anti_entropy.is_catching_up():
            return False
        if (found := retired_epoch(record.name)) is not None:
            return self._on_retirement(access, record, *found, is_settled)
        if (hold := hold_of(record)) is not None:
            return self._on_hold(access, record, hold, is_settled)
        return self._on_deletion(access, record)

    def _on_retirement(self, access: Access, record: Record, stream: str, name: str, is_settled: bool) -> bool:
        stated, epoch = retirement_of(record), self.view.epochs(stream).get(name)
        if epoch is None or (stated is not None and not epoch.records):
            return self._commit(record)
        if stated is None:
            return True  # it would only erase the retirement that is in force
        is_own = epoch.is_shared or epoch.origin == access.node
        if not is_own and pruning.is_active(self.view, epoch):
            return False
        leaving = [index for number, index in epoch.indexes.items() if stated.lists(number)]
        guard = self._guard(access, stream, epoch.is_shared, leaving)
        if decisions := guard.decisions():
            self._post(decisions if is_settled else ())
            return False
        spared = _spared(epoch, {*guard.required(), *filter(self.view.trash.hides, epoch.indexes.values())})
        drops_kept = any(stated.lists(number) for number in epoch.records if number in spared)
        if not drops_kept and (is_own or _is_cautious(epoch, stated)) and self._is_newest(record):
            return self._commit(record)
        if is_settled and not epoch.is_shared:
            self._amend(stream, epoch, stated, [number for number in epoch.indexes if number in spared])
        return epoch.is_shared and not drops_kept

    def _amend(self, stream: str, epoch: Epoch, stated: Retirement, spared: list[int]) -> None:
        if events := pruning.amend(stream, epoch, stated, spared):
            self._post(events)
            if kept := [f"{epoch.name}/{number:08x}" for number in spared if stated.lists(number)]:
                why = f"a guest may not retire snapshot {', '.join(kept)} of {stream}, which the history rules keep"
                self.ctx.report("info", "guest_refused", why)

    def _on_hold(self, access: Access, record: Record, stated: Hold, is_settled: bool) -> bool:
        known = hold_of(self.ctx.current(record.name))
        if known is None or not known.is_active(self.ctx.now_ms):
            return self._commit(record) if stated.label else self._on_new_protection(record, stated, known)
        if not self._is_newest(record):
            return True
        if stated.label:
            if is_ours(self.view.members, access, known.author):
                return self._commit(record)
        elif stated.is_active(self.ctx.now_ms):
            if _is_equivalent(stated, known):
                return self._commit(record)
            if known.cause == Cause.HANDED_OVER:
                known = replace(known, cause=stated.cause)
        else:
            if self._may_release(access, known):
                return self._commit(record)
            if not is_settled:
                return False
        self._post([replace(holding.declared(known), hlc=record.hlc + 1)])
        return True

    def _may_release(self, access: Access, protection: Hold) -> bool:
        """Nothing competes with the protections of a deleted run, so they last their seven days."""
        index = self.view.at(protection.stream, protection.position)
        if index is None or self.view.trash.hides(index):
            return False
        guard = self._guard(access, protection.stream, is_shared(index))
        return not any(is_about(protection, required) for required in guard.unreleasable())

    def _on_new_protection(self, record: Record, stated: Hold, known: Hold | None) -> bool:
        """Accept a protection for the full time. A shorter one would keep every node from making its own."""
        until_ms = self.ctx.now_ms + holding.PROTECTED_MS
        if not stated.is_active(self.ctx.now_ms) or stated.cause == Cause.HANDED_OVER:
            return True
        if abs(stated.until_ms - until_ms) <= CLOCK_ERROR_MS:
            return self._commit(record)
        if known is None:
            self._post([replace(holding.declared(replace(stated, until_ms=until_ms)), hlc=record.hlc + 1)])
        return True

    def _on_deletion(self, access: Access, record: Record) -> bool:
        deletion, stream = Deletion.of(record), deleted_stream(record.name)
        if deletion is not None and not deletion.undone:
            for name, shared in ((stream, False), (f"{stream}/save", True)):
                guard = self._guard(access, name, shared)
                protections = [event for event in guard.decisions() if ("released", 1) not in event.meta]
                self._post({event.name: event for event in (*guard.before_deletion(), *protections)}.values())
        return self._commit(record)

    def _guard(self, access: Access, stream: str, shared: bool, leaving: Collection[Record] = ()) -> Guard:
        token, now_ms = self._token(access), self.ctx.now_ms
        pressure = Pressure(now_ms < token.over_quota_until_ms, now_ms < token.holders_full_until_ms)
        return Guard(self.view, access, history_of(self.view, stream, shared, leaving), pressure)

    def _is_newest(self, record: Record) -> bool:
        known = self.ctx.current(record.name)
        return known is None or known.order < record.order

    def _commit(self, record: Record) -> bool:
        self.rumors.on_rows(record.origin, Rows((record,)))
        return True

    def _post(self, events: Iterable[Declare]) -> None:
        for event in events:
            known = self.ctx.current(event.name)
            if known is None or not self.ctx.under_way(known) or event.hlc:
                self._declare(event)


def _spared(epoch: Epoch, kept: Container[Record]) -> Numbers:
    """Return the numbers of an epoch that must stay."""
    indexes = {number: index for number, index in epoch.indexes.items() if index in kept}
    if epoch.is_shared and (indexes or epoch.holds):
        return Numbers.of(epoch.records)
    held = {number: index for number, index in epoch.indexes.items() if number in pruning.held_numbers(epoch)}
    return pruning.needed_by(indexes | held)


def _is_equivalent(stated: Hold, known: Hold) -> bool:
    """Whether a guest has made the decision that a member made at the same time. Only members record handovers."""
    is_as_long = known.until_ms <= stated.until_ms <= known.until_ms + CLOCK_ERROR_MS
    return is_as_long and stated.needs == known.needs and stated.cause != Cause.HANDED_OVER


def _is_cautious(epoch: Epoch, stated: Retirement) -> bool:
    """Whether the retirement of another node's epoch becomes void if that node turns out to have a later snapshot."""
    before = epoch.retirement.through if epoch.retirement is not None else None
    return stated.through is not None and stated.through <= max([-1 if before is None else before, *epoch.indexes])
