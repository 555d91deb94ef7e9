"""Keeps the last state of a file whose machine was replaced under its name, or restored from an image.

A *state* is a whole version or a snapshot. If a writer's newest state does not descend from an older one (see
`lineage`), a *predecessor* wrote that one. Its last state that has reached a holder is recorded again as
`NAME~<its session>`. The copy has the original's timestamps and origin, so all nodes create identical records, and the
copy does not depend on the successor's survival. A later state that turns up gets the same name, and so the same file.

Hosts with one store id have equal sessions if their agents started in the same second, so only the origin tells their
states apart. Their copies share a stream, in which the same rule keeps the outranked one again, with the label twice.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from protocol.clock import age_ms, utc_label
from protocol.composites import AFTER, artifact_name, is_index, position_of
from protocol.events import Declare
from protocol.names import called, is_composite, name_apart
from protocol.retention import rewrites
from protocol.retention.live_retention import STEADY_MARK, LivePolicy, last_compared
from protocol.retention.shrinking import data_bytes
from protocol.retention.versions import conflicts
from protocol.retention.versions.lineage import (
    LINEAGE,
    PAGES,
    descends,
    is_outranked_by_predecessor,
    kept_label,
    session_of,
    states_of,
)
from protocol.streams import pruning
from protocol.streams.marks import is_paged
from protocol.streams.view import StreamView
from protocol.values import Batch, NodeId, Record, Rows, State, text_in

RETRY_MS_MIN, RETRY_MS_MAX = 500, 60_000  # between checks of a state that lacks content, which may never arrive
CHECKS_PER_TICK = 100  # each reads all states of a name
NAMES_MAX = 100_000  # remembered sessions; a forgotten one costs one more check
NO_AGENT = ("", "")


def former_states(view: StreamView, states: Sequence[Record]) -> list[Record]:
    """Return the states that predecessors wrote, newest first. A successor of an older release keeps them itself."""
    newest_by_writer: dict[str, Record] = {}
    former = []
    for state in states:
        newest = newest_by_writer.setdefault(view.ctx.writer(state.origin), state)
        if session_of(newest) and not descends(newest, state):
            former.append(state)
    return former


def last_states(view: StreamView, former: Sequence[Record]) -> list[Record]:
    """Return each predecessor's last stored state, and its later ones, which were only half sent."""
    stored: list[Record] = []
    last = []
    for state in former:
        if any(conflicts.continues(view.ctx, newer, state) for newer in reversed(stored)):
            continue
        last.append(state)
        if _is_stored(view, state):
            stored.append(state)
    return last


def _is_stored(view: StreamView, state: Record) -> bool:
    records = view.content_records(state)
    return bool(records) and all(_has_holder(view, record) for record in records)


def _has_holder(view: StreamView, record: Record) -> bool:
    """Whether a record's content can be read. Its origin's holding does not count: that was the former machine's."""
    if view.backlog.can_read(record):
        return True
    others = (held for held in view.backlog.copies_of(record.digest) if held.node != record.origin)
    return bool(view.members.counted(others))


def _agent_of(state: Record) -> tuple[NodeId, str]:
    """Identify the run of an agent that wrote a state, and its chain. All states without a session count as one run.

    One run begins several chains under a name if it deletes its originals.
    """
    session = session_of(state)
    return (state.origin, session + text_in(state.meta, LINEAGE)) if session else NO_AGENT


def _kept_name(index: Record) -> str:
    return name_apart(called(index.name), kept_label(index))


def _renamed(record: Record, stream: str) -> Record:
    """Return a part or an index as a record of another stream, in which it continues no earlier epoch."""
    prefix = record.name.partition("/")[0]
    meta = tuple(item for item in record.meta if item[0] != AFTER)
    return replace(record, name=f"{prefix}/{stream}/{position_of(record.name)}", meta=meta)


def is_kept(view: StreamView, state: Record) -> bool:
    """Whether a state or a later one of its session has a copy, or had one until a user deleted it."""
    ctx = view.ctx
    if not is_index(state.name):
        return conflicts.conflict_of(ctx, state) is not None or conflicts.is_meant(ctx, ctx.versions(state.name), state)
    name = _kept_name(state)
    copy = _renamed(state, name)
    if view.retirements.covers(copy) or view.whole(copy) is not None:
        return True
    if not session_of(state) and _was_kept_by_older_release(view, state):
        return True
    later = [version for version in ctx.versions(name) if version.order > state.order]
    if any(each.state is State.DELETED and _deletes(each, state) for each in later):
        return True
    return any(each.state is State.LIVE and each.origin == state.origin and _is_stored(view, each) for each in later)


def _deletes(tombstone: Record, state: Record) -> bool:
    """Whether the deleted copy had this state or a later one. The user may have deleted an earlier state's copy."""
    return (tombstone.deleted_version or tombstone.order) >= state.order


def _was_kept_by_older_release(view: StreamView, index: Record) -> bool:
    """Whether the stream `NAME~<the snapshot's time>` has inherited this index."""
    prefix = name_apart(called(index.name), utc_label(index.hlc))
    sharers = (record for record in view.ctx.catalog.sharers(index.digest) if not is_index(record.name))
    return any(called(record.name).startswith(prefix) for record in sharers)


def retire_history(view: StreamView, stream: str, policy: LivePolicy) -> list[Declare]:
    """Retire the predecessors' snapshots that are too old for the policy, once their last states are kept and durable.

    A last snapshot stays for a day after its successor's start, so that its holders know the copy's records by then.
    """
    ctx = view.ctx
    states = states_of(ctx, stream)
    former = former_states(view, states)
    if not former or not view.is_up_to_date():
        return []
    last = last_states(view, former)
    safe = [state for state in last if is_kept(view, state) and _is_durable(view, state)]
    staying = set(policy.by_age(former, ctx.now_ms))
    day_ago = utc_label((ctx.now_ms - pruning.GRACE_MS) // 1000)
    old_sessions = {session_of(state): state for state in states if "" < session_of(state) < day_ago}
    for state in last:
        rewritten = rewrites.preceding([state, *former], ctx.now_ms)
        staying.update(rewritten)
        successors = (each for each in old_sessions.values() if each.order > state.order and not descends(each, state))
        if rewritten or state not in safe or not any(successors):
            staying.add(state)
    leaving = (state for state in former if is_index(state.name) and state not in staying)
    surplus = [index for index in leaving if any(index == s or conflicts.continues(ctx, s, index) for s in safe)]
    return pruning.retire_snapshots(view, stream, surplus)


def thin_departed(view: StreamView, stream: str) -> list[Declare]:
    """Retire the history of a live file whose ephemeral or removed writer is down, a day after its last snapshot.

    The last durable snapshot and all later ones stay. So do those that may have the only rows from before a reset, for
    which the writer can no longer check: the last one with a sample, and each one whose successor is smaller or
    awaited a check.
    """
    members = view.members
    snapshots = [state for state in states_of(view.ctx, stream) if is_index(state.name)]
    if len(snapshots) < 2 or age_ms(snapshots[0].hlc, view.ctx.now_ms) <= pruning.GRACE_MS:
        return []
    writer = snapshots[0].origin
    if members.is_alive(writer) or not (members.is_ephemeral(writer) or writer in members.removed):
        return []
    last = next((index for index in snapshots if _is_durable(view, index)), None)
    if last is None or not view.is_up_to_date():
        return []
    history = [last, *(index for index in snapshots if conflicts.continues(view.ctx, last, index))]
    sampled = last_compared(history)
    outgrown = []
    for newer, older in pairwise(history):
        is_checked = STEADY_MARK in newer.meta or any(index.order >= newer.order for index in sampled)
        if (is_checked or (PAGES, "log") in newer.meta) and data_bytes(older) <= data_bytes(newer):
            outgrown.append(older)
    staying = sampled + rewrites.preceding(history, view.ctx.now_ms)
    return pruning.retire_snapshots(view, stream, [index for index in outgrown if index not in staying])


def _is_durable(view: StreamView, state: Record) -> bool:
    return _is_stored(view, state) and view.has_copies(view.content_records(state))


class _Check(NamedTuple):
    due_ms: int = 0
    pause_ms: int = RETRY_MS_MIN  # until the next one, if this one leaves a state without a copy
    since_ms: int = 0  # of the first check that did
    agent: tuple[NodeId, str] | None = None  # the writer of the state that made this check due


_AT_ONCE = _Check()


class Predecessors:
    """Records the missing copies on the successor and on the holders. It checks a name when its session changes."""

    def __init__(self, view: StreamView, tell: Callable[[Rows], None]) -> None:
        self._view = view
        self._ctx = view.ctx
        self._tell = tell
        self._agents: dict[str, tuple[NodeId, str]] = {}  # by name, the writer of its newest state at the last check
        self._checks: dict[str, _Check] = {}  # by name
        self._swept: Record | None = None  # the sweep's previous record

    def before_commit(self, record: Record) -> None:
        """Record the copies that this node's new state calls for, so that its peers hear of them first."""
        name = artifact_name(record.name)
        if _agent_of(record) in (NO_AGENT, self._agents.get(name)):
            return
        if earlier := states_of(self._ctx, name):
            self._check(name, sorted([record, *earlier], key=lambda state: state.order, reverse=True))

    def on_record(self, record: Record) -> None:
        """Check a name after a state from another session has been committed."""
        name = artifact_name(record.name)
        agent = _agent_of(record)
        if name in self._agents:
            is_due = agent != self._agents[name] and (name == record.name or is_paged(record))
        elif is_composite(record.name):
            is_due = is_paged(record)
        else:  # most files are written once, and a new node receives a million
            is_due = bool(session_of(record)) and len(self._ctx.versions(name)) > 1
        previous = self._agents.get(name) or self._checks.get(name, _AT_ONCE).agent  # the first check may still be due
        if is_due and agent != previous:
            # An outranked state may be that of a successor whose clock is behind, and whose member row is on its way.
            is_behind = previous is not None and is_outranked_by_predecessor(self._ctx, record)
            self._checks[name] = _Check(self._ctx.now_ms + conflicts.WRITER_MS if is_behind else 0, agent=agent)

    def on_swept(self, record: Record) -> None:
        """Check each stream, and each name with two sessions, once after a start: a copy may have been due."""
        before = self._swept
        self._swept = record
        is_mixed = before is not None and before.name == record.name and _agent_of(before) != _agent_of(record)
        if (is_mixed or (is_index(record.name) and is_paged(record))) and called(record.name) not in self._agents:
            self._checks.setdefault(called(record.name), _AT_ONCE)

    def tick(self, is_catching_up: bool) -> None:
        if is_catching_up:
            return  # later states and their copies may be about to arrive
        due = [name for name, check in self._checks.items() if check.due_ms <= self._ctx.now_ms]
        for name in due[:CHECKS_PER_TICK]:
            self._check(name, states_of(self._ctx, name))

    def _check(self, name: str, states: Sequence[Record]) -> None:
        """Record a name's missing copies. The check is repeated until none is missing, because a commit can fail."""
        view = self._view
        check = self._checks.pop(name, _AT_ONCE)
        if len(self._agents) >= NAMES_MAX:
            self._agents.clear()
        self._agents[name] = _agent_of(states[0]) if states else NO_AGENT
        if self._ctx.scope is not None:
            return  # the members keep a guest's states
        last = last_states(view, former_states(view, states))
        missing = [state for state in last if _needs_copy(view, state, states[0])]
        since_ms = check.since_ms or self._ctx.now_ms
        may_wait = self._ctx.now_ms - since_ms < conflicts.SUCCESSOR_MS
        for state in missing:
            if may_wait and conflicts.awaits_next_state(view.members, state):
                continue
            is_ours = state.origin == self._ctx.node or self._ctx.holds(state.digest)
            is_overdue = check.pause_ms > conflicts.WRITER_MS  # its holders have not recorded the copy in time
            if (is_ours or is_overdue) and _is_stored(view, state):
                self._keep(state)
        if missing:
            pause_ms = min(2 * check.pause_ms, RETRY_MS_MAX)
            self._checks[name] = _Check(self._ctx.now_ms + check.pause_ms, pause_ms, since_ms)

    def _keep(self, state: Record) -> None:
        if is_index(state.name):
            name = _kept_name(state)
            copies = [_renamed(record, name) for record in self._view.content_records(state)]
        else:
            copies = [conflicts.copy_of(self._ctx, state)]
        rows = Rows(tuple(copy for copy in copies if not self._ctx.knows_record(copy)))

        def done() -> None:
            self._tell(rows)
            message = f"{called(state.name)} has a new file or writer; its previous content is kept as"
            self._ctx.report("warning", "begun_anew", f"{message} {called(copies[-1].name)}")

        self._ctx.commit(Batch(rows), done)


def _needs_copy(view: StreamView, state: Record, newest: Record) -> bool:
    """Whether a last state lacks its copy. A whole version needs none while the name has the same content."""
    if not is_index(state.name) and (state.digest == newest.digest or not conflicts.are_kept(view.ctx, state.name)):
        return False
    return not is_kept(view, state)
