"""Decides on the records with which a guest ends history: retirements, changes of holds, and deletions of runs.

A retirement lists the snapshots of one epoch that may be deleted. A hold keeps one snapshot: a user's hold has a label
and lasts until it is released, and a protection has none and lasts seven days. `Guard` says which snapshots must stay.

Each record gets a `Decision`, which `Custody._apply_rules` carries out. A harmless record is committed at once. A
doubtful one is postponed until it is *settled*, which means that this member has the rows that the guest's other
sessions delivered. If the record still drops too much then, the member writes its own record in its place. It retries
a postponed record until that is committed, dropped or too old.

In the rules, `stated` is the content of the guest's record, and `known` is what this member has under the same name.
"""

from collections.abc import Callable, Collection, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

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


class Outcome(Enum):
    """The member's action on a guest's record."""

    COMMIT = "commit"
    PROTECT_AND_COMMIT = "protect and commit"  # first protect the snapshots of the run that the record deletes
    DROP = "drop"
    RETRY = "retry"  # postpone the record, and decide again later


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome for one record, and the reason for it."""

    outcome: Outcome
    reason: str
    own_records: Sequence[Declare] = ()  # the member writes these, whatever the outcome
    log_message: str = ""


@dataclass(slots=True)
class Postponed:
    """A record whose last outcome was RETRY. A newer record with the same name replaces it."""

    access: Access
    record: Record
    arrived_ms: int
    first_arrived_ms: int  # of the first of the records that it has replaced
    due_ms: int


@dataclass(slots=True)
class Token:
    """The postponed records and the recent refusals of one token."""

    postponed: dict[str, Postponed] = field(default_factory=dict)  # by the record's name
    over_quota_until_ms: int = 0
    holders_full_until_ms: int = 0
    next_purge_ms: int = 0

    def is_short_of_space(self, now_ms: int) -> bool:
        return now_ms < max(self.over_quota_until_ms, self.holders_full_until_ms)

    def retry_delay_ms(self, age_ms: int, now_ms: int) -> int:
        """Back off with a record's age, except for a young record that may free the space which an upload needs."""
        if age_ms < RETRY_MS and self.is_short_of_space(now_ms):
            return SETTLE_MS
        return min(RETRY_MS, max(SETTLE_MS, 2 * age_ms))


def is_guarded(record: Record) -> bool:
    return bool(retired_epoch(record.name) or held_snapshot(record.name) or deleted_stream(record.name))


class Custody:
    """Commits, postpones or replaces the guarded records of this member's guests."""

    def __init__(self, view: StreamView, rumors: Rumors, declare: Callable[[Declare], None]) -> None:
        self.view = view
        self.ctx = view.ctx
        self.rumors = rumors
        self._declare = declare
        self._tokens: dict[str, Token] = {}

    def _token(self, access: Access) -> Token:
        return self._tokens.setdefault(access.scope.token_id, Token())

    def keep_only(self, tokens: Container[str]) -> None:
        """Forget the other tokens, once they have no postponed records."""
        self._tokens = {name: token for name, token in self._tokens.items() if name in tokens or token.postponed}

    # --- events from the gateway ---

    def on_record(self, access: Access, record: Record) -> None:
        """Handle a guest's record for which `is_guarded` is true."""
        postponed = self._token(access).postponed
        earlier = postponed.get(record.name)
        if earlier is not None and earlier.record.order > record.order:
            return
        if self._apply_rules(access, record, is_settled=False) is not Outcome.RETRY:
            postponed.pop(record.name, None)
            return
        now_ms = self.ctx.now_ms
        waiting = Postponed(access, record, arrived_ms=now_ms, first_arrived_ms=now_ms, due_ms=now_ms + SETTLE_MS)
        if earlier is not None:  # a guest that keeps replacing its record must not delay the decision
            waiting.first_arrived_ms = earlier.first_arrived_ms
            waiting.due_ms = min(earlier.due_ms, waiting.due_ms)
        if earlier is not None or len(postponed) < POSTPONED_MAX:
            postponed[record.name] = waiting

    def on_forbidden(self, record: Record) -> None:
        """Undo a refused deletion. The guest would repeat it until the snapshots of the other writers have expired."""
        stream = deleted_stream(record.name)
        stated = Deletion.of(record)
        if not stream or stated is None or stated.undone or not self._is_newest(record):
            return
        known = Deletion.of(self.ctx.current(record.name)) or Deletion(stream, undone=1)
        if known.undone:  # a deletion that is in force stays
            self._post([Declare(0, record.name, known.meta(), hlc=record.hlc + 1)])  # the guest's clock may be ahead

    def on_upload(self, access: Access, record: Record) -> None:
        """Protect the last snapshot of a member or another token when a guest adds one to its run."""
        if not is_index(record.name) or record.kind != WATCH_KIND or is_output(record.name):
            return
        stream = called(record.name)
        known = deleting.indexes_below(self.view, top_of(stream))
        if not all(is_ours(self.view.members, access, index.origin) for index in known):
            self._post(self._guard(access, stream, is_shared(record)).handovers())

    def on_refusal(self, access: Access, limit: Limit) -> None:
        """Relax the guard for a while, and retire a deleted run, if an upload was refused for lack of space."""
        token = self._token(access)
        now_ms = self.ctx.now_ms
        was_short = token.is_short_of_space(now_ms)
        if limit is Limit.QUOTA:
            token.over_quota_until_ms = now_ms + PRESSURE_MS
        elif limit is Limit.DISK:
            token.holders_full_until_ms = now_ms + PRESSURE_MS
        else:
            return
        if not was_short:  # the relaxed guard may allow the postponed records
            for each in token.postponed.values():
                each.due_ms = min(each.due_ms, now_ms + SETTLE_MS)
        if now_ms >= token.next_purge_ms:
            token.next_purge_ms = now_ms + PURGE_MS_MIN
            if limit is Limit.QUOTA or deleting.may_help(self.view, self.view.members.own):
                self._purge(access)

    def _purge(self, access: Access) -> None:
        """Retire the oldest deleted run that the token's guests wrote."""
        view = self.view
        if not view.is_up_to_date():
            return
        for run in deleting.deleted_runs(view):
            is_charged = any(is_ours(view.members, access, index.origin) for index in run.indexes)
            if is_charged and (events := deleting.purge(view, run)):
                self._post(events)
                self.ctx.report("info", "snapshot_retired", f"retired {run.stream}: it was deleted, and space is short")
                return

    # --- postponed records ---

    def tick(self) -> None:
        """Decide again on the postponed records that are due."""
        now_ms = self.ctx.now_ms
        for token in self._tokens.values():
            due = [each for each in token.postponed.values() if each.due_ms <= now_ms]
            for each in sorted(due, key=lambda each: each.record.name):  # holds sort before retirements
                age_ms = now_ms - each.arrived_ms
                each.due_ms = now_ms + token.retry_delay_ms(age_ms, now_ms)
                if self._retry(each, age_ms) is not Outcome.RETRY:
                    del token.postponed[each.record.name]

    def _retry(self, postponed: Postponed, age_ms: int) -> Outcome:
        is_committed_elsewhere = self.ctx.knows_record(postponed.record)
        if is_committed_elsewhere or age_ms > POSTPONED_MS_MAX:
            return Outcome.DROP
        return self._apply_rules(postponed.access, postponed.record, is_settled=not self._awaits_batch(postponed))

    def _awaits_batch(self, postponed: Postponed) -> bool:
        """Whether a database's holders may have accepted its pruning, and their rows may not have arrived yet.

        A busy fleet gossips the routine rows of live databases in delayed batches.
        """
        if not (self.rumors.batches.is_active and self.rumors.routine.covers(postponed.record)):
            return False
        accepted = self.ctx.current(postponed.record.name)
        accepted_ms = stamp_ms(accepted.hlc) if accepted else 0
        return self.ctx.now_ms - max(postponed.first_arrived_ms, accepted_ms) < RETRY_MS

    # --- the rules, which write nothing ---

    def _decide(self, access: Access, record: Record, is_settled: bool) -> Decision:
        if self.rumors.anti_entropy.is_catching_up():
            return Decision(Outcome.RETRY, "this member may not know all snapshots yet")
        if (retired := retired_epoch(record.name)) is not None:
            stream, epoch_name = retired
            return self._decide_retirement(access, record, stream, epoch_name, is_settled)
        if (hold := hold_of(record)) is not None:
            return self._decide_hold(access, record, hold, is_settled)
        deletion = Deletion.of(record)
        if deletion is None or deletion.undone:
            return Decision(Outcome.COMMIT, "it deletes nothing")
        return Decision(Outcome.PROTECT_AND_COMMIT, "a guest may delete its run, but the run must stay recoverable")

    def _decide_retirement(
        self, access: Access, record: Record, stream: str, epoch_name: str, is_settled: bool
    ) -> Decision:
        stated = retirement_of(record)
        epoch = self.view.epochs(stream).get(epoch_name)
        if epoch is None:
            return Decision(Outcome.COMMIT, "this member knows nothing of the epoch")
        if stated is None:
            return Decision(Outcome.DROP, "it is malformed, and would only erase the retirement that is in force")
        if not epoch.records:
            return Decision(Outcome.COMMIT, "the epoch has nothing left to drop")
        is_writer = epoch.is_shared or epoch.origin == access.node  # all hosts of a job write a shared epoch
        if not is_writer and pruning.is_active(self.view, epoch):
            return Decision(Outcome.RETRY, "another node may still be writing the epoch, and prunes it itself")

        leaving = [index for number, index in epoch.indexes.items() if stated.lists(number)]
        guard = self._guard(access, stream, epoch.is_shared, leaving)
        if hold_changes := guard.decisions():
            own_records = hold_changes if is_settled else ()
            return Decision(Outcome.RETRY, "the protections that are due or have ended come first", own_records)

        in_trash = filter(self.view.trash.hides, epoch.indexes.values())
        spared = _spared(epoch, {*guard.required(), *in_trash})
        drops_kept = any(stated.lists(number) for number in epoch.records if number in spared)
        spares_unknown = is_writer or _is_cautious(epoch, stated)
        if not drops_kept and spares_unknown and self._is_newest(record):
            return Decision(Outcome.COMMIT, "it drops nothing that must stay")
        if epoch.is_shared and drops_kept:
            return Decision(Outcome.RETRY, "the multi-host save must stay, and cannot be retired in part")
        if epoch.is_shared:
            return Decision(Outcome.DROP, "this member has the same retirement or a newer one")
        if not is_settled:
            return Decision(Outcome.RETRY, "rows that are still on their way may make it harmless")
        return _amended(stream, epoch, stated, spared)

    def _decide_hold(self, access: Access, record: Record, stated: Hold, is_settled: bool) -> Decision:
        known = hold_of(self.ctx.current(record.name))
        if known is None or not known.is_active(self.ctx.now_ms):
            if stated.label:
                return Decision(Outcome.COMMIT, "this user's hold replaces no active one")
            return self._decide_new_protection(record, stated, known)
        if not self._is_newest(record):
            return Decision(Outcome.DROP, "this member has the same hold or a newer one")
        if stated.label:
            if is_ours(self.view.members, access, known.author):
                return Decision(Outcome.COMMIT, "the token's guests may change their own hold")
            return _overruled(record, known, "a member or another token made the hold")
        if stated.is_active(self.ctx.now_ms):
            return _decide_changed_protection(record, stated, known)
        if self._may_release(access, known):
            return Decision(Outcome.COMMIT, "the guard no longer needs the protection")
        if not is_settled:
            return Decision(Outcome.RETRY, "rows that are still on their way may allow the release")
        return _overruled(record, known, "the snapshot must stay protected")

    def _decide_new_protection(self, record: Record, stated: Hold, ended: Hold | None) -> Decision:
        """Accept a protection only for the full time. A shorter one would keep every node from making its own."""
        until_ms = self.ctx.now_ms + holding.PROTECTED_MS
        if not stated.is_active(self.ctx.now_ms):
            return Decision(Outcome.DROP, "there is no active protection to release")
        if stated.cause == Cause.HANDED_OVER:
            return Decision(Outcome.DROP, "only members record handovers")
        if abs(stated.until_ms - until_ms) <= CLOCK_ERROR_MS:
            return Decision(Outcome.COMMIT, "it lasts the full time")
        if ended is not None:
            return Decision(Outcome.DROP, "it has the wrong duration, and the snapshot has had a protection before")
        return _overruled(record, replace(stated, until_ms=until_ms), "it has the wrong duration")

    def _may_release(self, access: Access, protection: Hold) -> bool:
        """Whether a guest may release a protection. Those of a deleted run always last their seven days."""
        index = self.view.at(protection.stream, protection.position)
        if index is None or self.view.trash.hides(index):
            return False
        guard = self._guard(access, protection.stream, is_shared(index))
        return not any(is_about(protection, required) for required in guard.unreleasable())

    def _guard(self, access: Access, stream: str, shared: bool, leaving: Collection[Record] = ()) -> Guard:
        token = self._token(access)
        now_ms = self.ctx.now_ms
        pressure = Pressure(
            over_quota=now_ms < token.over_quota_until_ms, holders_full=now_ms < token.holders_full_until_ms
        )
        return Guard(self.view, access, history_of(self.view, stream, shared, leaving), pressure)

    def _is_newest(self, record: Record) -> bool:
        known = self.ctx.current(record.name)
        return known is None or known.order < record.order

    # --- carrying out a decision ---

    def _apply_rules(self, access: Access, record: Record, is_settled: bool) -> Outcome:
        """Decide on a record, and carry the decision out. The caller postpones the record after RETRY."""
        decision = self._decide(access, record, is_settled)
        self._post(decision.own_records)
        if decision.log_message:
            self.ctx.report("info", "guest_refused", decision.log_message)
        if decision.outcome is Outcome.PROTECT_AND_COMMIT:
            self._protect_before_deletion(access, deleted_stream(record.name))
        if decision.outcome in (Outcome.COMMIT, Outcome.PROTECT_AND_COMMIT):
            self.rumors.on_rows(record.origin, Rows((record,)))
        return decision.outcome

    def _protect_before_deletion(self, access: Access, stream: str) -> None:
        """Protect the current snapshot of a run and any others that are due, and then do the same for its saves."""
        any_save = f"{stream}/save"  # all multi-host saves of a run have one history
        for name, shared in ((stream, False), (any_save, True)):
            guard = self._guard(access, name, shared)
            protections = [event for event in guard.decisions() if ("released", 1) not in event.meta]
            one_per_name = {event.name: event for event in (*guard.before_deletion(), *protections)}
            self._post(one_per_name.values())

    def _post(self, events: Iterable[Declare]) -> None:
        """Write this member's own records. While a name is being written, only an overruling record is added."""
        for event in events:
            known = self.ctx.current(event.name)
            is_being_written = known is not None and self.ctx.under_way(known)
            overrules_guest = event.hlc != 0
            if overrules_guest or not is_being_written:
                self._declare(event)


def _amended(stream: str, epoch: Epoch, stated: Retirement, spared: Numbers) -> Decision:
    """Retire the harmless part of a refused retirement. The rest may become harmless, so the guest's is retried."""
    spared_indexes = [number for number in epoch.indexes if number in spared]
    amendment = pruning.amend(stream, epoch, stated, spared_indexes)
    refused = [f"{epoch.name}/{number:08x}" for number in spared_indexes if stated.lists(number)]
    message = ""
    if amendment and refused:
        message = f"a guest may not retire snapshot {', '.join(refused)} of {stream}, which the history rules keep"
    return Decision(Outcome.RETRY, "it may drop a snapshot that must stay, or is outdated", amendment, message)


def _decide_changed_protection(record: Record, stated: Hold, known: Hold) -> Decision:
    """Decide on an active protection that would replace another active one."""
    if _is_equivalent(stated, known):
        return Decision(Outcome.COMMIT, "the guest has made the same decision as a member")
    if known.cause == Cause.HANDED_OVER:
        return _overruled(record, replace(known, cause=stated.cause), "a guest may change only a handover's cause")
    return _overruled(record, known, "a guest may not change an active protection")


def _overruled(record: Record, hold: Hold, reason: str) -> Decision:
    """Drop a guest's record, and write `hold` with a later timestamp, so that the guest adopts it too."""
    replacement = replace(holding.declared(hold), hlc=record.hlc + 1)
    return Decision(Outcome.DROP, reason, [replacement])


def _spared(epoch: Epoch, kept: Container[Record]) -> Numbers:
    """Return the numbers of an epoch that must stay: those of its `kept` and held snapshots, with their parts."""
    kept_indexes = {number: index for number, index in epoch.indexes.items() if index in kept}
    if epoch.is_shared and (kept_indexes or epoch.holds):  # the whole epoch is one multi-host save
        return Numbers.of(epoch.records)
    held_indexes = {number: index for number, index in epoch.indexes.items() if number in pruning.held_numbers(epoch)}
    return pruning.needed_by(kept_indexes | held_indexes)


def _is_equivalent(stated: Hold, known: Hold) -> bool:
    """Whether a guest has made the decision that a member made at the same time. Only members record handovers."""
    is_as_long = known.until_ms <= stated.until_ms <= known.until_ms + CLOCK_ERROR_MS
    return is_as_long and stated.needs == known.needs and stated.cause != Cause.HANDED_OVER


def _is_cautious(epoch: Epoch, stated: Retirement) -> bool:
    """Whether the retirement of another node's epoch becomes void if that node turns out to have a later snapshot."""
    if stated.through is None:  # it is unconditional
        return False
    known_indexes = [*epoch.indexes]
    if epoch.retirement is not None and epoch.retirement.through is not None:
        known_indexes.append(epoch.retirement.through)
    return stated.through <= max(known_indexes, default=-1)
