"""The procedures with which an attempt takes a run's lease, concludes it, and with which a user takes a run back.

    spore/run-claims/watch/NAME   written by a node that wants the lease; a live writer answers by rewriting the lease

A writer that finds another token in the lease stops its command. Two writers that start at the same time, or on both
sides of a partition, therefore become one as soon as their nodes can talk.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from protocol.errors import NO_REASON, Code, Reason
from protocol.events import CatchUp, Declare
from protocol.holds import Cause
from protocol.leases.procedures import Procedure, Timer, await_listings, catch_up, catch_up_with_listings, declare
from protocol.leases.quorum import Quorum
from protocol.run_states import INTERRUPTED, RUNNING, STOPPED
from protocol.scope import SLOW_LISTING
from protocol.streams import holding, order
from protocol.streams import lease_record as leases
from protocol.streams.lease_record import CLAIMS, LEASES, Lease
from protocol.streams.view import StreamView
from protocol.values import Hlc, NodeId, Record

# How long a writer has to answer a claim: on this node, on a live node, and on a node that seems to be down.
ANSWER_HERE_MS, ANSWER_ALIVE_MS, ANSWER_DOWN_MS = 3_000, 15_000, 1_000
ANNOUNCE_MS = 5_000  # for the peers to hear of a new term
SPREAD_MS = 15_000  # for the peers to commit a record, and to show that in a comparison
FIRST_TERM_MS = 2_000  # for all nodes to answer: a majority of replaced machines may not know that a run exists
CONCLUDE_MS = 500  # to hear of a later attempt, before the last snapshot of this one is called safe
CONCLUDE_WAITS_MS = (CONCLUDE_MS, 3_000)  # the second if no peer has answered yet; the link may be slow


@dataclass(frozen=True, slots=True)
class Granted:
    term: Hlc  # 0 if the attempt began without a majority; it then ranks below each attempt that had one


@dataclass(frozen=True, slots=True)
class LiveElsewhere:
    """The lease's writer has answered the claim."""

    node: NodeId


@dataclass(frozen=True, slots=True)
class Overtaken:
    """Another attempt has the lease. It began at the same time, or this node has only now heard of it."""


@dataclass(frozen=True, slots=True)
class NoMajority:
    """Too few nodes answer to outrank the writers that they may know."""


def is_claimed(view: StreamView, run: str) -> bool:
    """Whether a node waits for the lease's writer to prove that it is alive."""
    lease, claim = leases.current_lease(view.ctx, run), view.ctx.current(CLAIMS + run)
    return lease is not None and claim is not None and ("lease", lease.stamp) in claim.meta


def acquire(
    view: StreamView, timer: Timer, run: str, token: str, has_caught_up: bool, forced: bool = False
) -> Procedure[Granted | LiveElsewhere | Overtaken | NoMajority]:
    """Take a run's lease, unless its writer proves to be alive."""
    lease = leases.current_lease(view.ctx, run)
    if lease is None or lease.state != RUNNING:
        return (yield from take(view, timer, run, token, has_caught_up))
    writer = yield from _claim(view, timer, run, lease)
    if writer is not None:
        return LiveElsewhere(writer)
    if forced or lease.node == view.ctx.node:
        return (yield from take(view, timer, run, token, has_caught_up))
    return (yield from _displace(view, timer, run, token, lease))


def _displace(
    view: StreamView, timer: Timer, run: str, token: str, lease: Lease
) -> Procedure[Granted | LiveElsewhere | Overtaken | NoMajority]:
    """Replace a silent writer on another node. That needs a majority, because this node may be the one cut off."""
    if not (yield from _reach_majority(view, timer, run)):
        return NoMajority()
    newest = leases.current_lease(view.ctx, run)
    if newest is not None and newest != lease and newest.state != INTERRUPTED:
        return LiveElsewhere(newest.node)
    outcome = yield from take(view, timer, run, token, True)
    if outcome == Granted(0):
        yield leases.written(view.ctx, run, token, INTERRUPTED)
        return NoMajority()
    return outcome


def _reach_majority(
    view: StreamView, timer: Timer, run: str, for_all_ms: int = 0, names: Sequence[str] = ()
) -> Procedure[bool]:
    """Wait until a majority has answered, and up to `for_all_ms` for the other persistent nodes.

    A peer counts only once it has this node's records with these `names`. One whose disk takes no writes still answers.
    """
    since_ms = timer.now_ms()
    began_ms = timer.elapsed_ms()
    deadline_ms = began_ms + ANNOUNCE_MS
    all_deadline_ms = began_ms + for_all_ms

    def informed(answered: set[NodeId]) -> set[NodeId]:
        own = [record for record in map(view.ctx.current, names) if record and record.origin == view.ctx.node]
        return answered & view.peers_with(own, since_ms + 1) if own else answered

    yield CatchUp(Quorum.of(view).to_dial(), since_ms, run)
    while (yield from catch_up(view, timer, deadline_ms - timer.elapsed_ms(), run=run)):
        quorum, answered = Quorum.of(view), view.level_with(since_ms, run)
        waits_for_all = timer.elapsed_ms() < all_deadline_ms and quorum.expects_more_answers(answered)
        if quorum.may_start_term(informed(answered)) and not waits_for_all:
            return True
        if timer.elapsed_ms() >= deadline_ms:
            break
        yield CatchUp(Quorum.of(view).to_dial(), since_ms, run)
        yield timer.poll_ms
    return (yield from await_listings(view, timer, since_ms, lambda peers: _is_majority(view, informed(peers)), run))


def _is_majority(view: StreamView, answered: set[NodeId]) -> bool:
    quorum = Quorum.of(view)
    return quorum.has_caught_up(answered) and quorum.may_start_term(answered)


def spread(view: StreamView, timer: Timer, names: Iterable[str]) -> Procedure[bool]:
    """Wait until every later term will know these control records. Returns False if that takes too long.

    Half of the persistent nodes are enough, because each majority has one of those.
    """
    records = [*filter(None, map(view.ctx.current, names))]
    since_ms = timer.now_ms() + 1  # a comparison in this millisecond may have come before the commit
    deadline_ms = timer.elapsed_ms() + SPREAD_MS
    while timer.elapsed_ms() < deadline_ms:
        quorum = Quorum.of(view)
        informed = view.peers_with(records, since_ms)
        if 2 * len(quorum.others - informed) <= quorum.present + len(quorum.absent) or _is_majority(view, informed):
            return True
        yield CatchUp(quorum.to_dial())
        yield from catch_up(view, timer, CONCLUDE_MS, CONCLUDE_MS // 2)
        yield timer.poll_ms
    return False


def take(view: StreamView, timer: Timer, run: str, token: str, has_caught_up: bool) -> Procedure[Granted | Overtaken]:
    """Take a lease whose writer has stopped."""
    if not has_caught_up or Quorum.of(view).is_outnumbered():
        yield leases.written(view.ctx, run, token, RUNNING)
        return Granted(0)
    is_first = leases.current_lease(view.ctx, run) is None
    term = leases.next_term(view.ctx, run)
    yield leases.written(view.ctx, run, token, RUNNING, announced=term)
    yield Declare(0, CLAIMS + run, (("announced", term),))
    return (yield from _start_term(view, timer, run, token, FIRST_TERM_MS if is_first else 0))


def _claim(view: StreamView, timer: Timer, run: str, lease: Lease) -> Procedure[NodeId | None]:
    """Ask the lease's writer for a sign of life. Returns its node if it gives one."""
    if view.members.has_left(lease.node):
        return None
    began_ms = timer.elapsed_ms()
    yield leases.claimed(view.ctx, run, lease)
    while (newest := leases.current_lease(view.ctx, run)) is None or newest == lease:
        if timer.elapsed_ms() - began_ms > _answer_ms(view, lease.node):
            return None
        yield timer.poll_ms
    return None if newest.state == INTERRUPTED else newest.node  # a writer that has just ended may have saved again


def _answer_ms(view: StreamView, writer: NodeId) -> int:
    if writer == view.ctx.node:
        return ANSWER_HERE_MS
    return ANSWER_ALIVE_MS if view.members.is_alive(writer) else ANSWER_DOWN_MS


def _start_term(
    view: StreamView, timer: Timer, run: str, token: str, for_all_ms: int
) -> Procedure[Granted | Overtaken]:
    """Start the announced term once a majority has stored the announcement."""
    has_majority = yield from _reach_majority(view, timer, run, for_all_ms, (LEASES + run, CLAIMS + run))
    lease = leases.current_lease(view.ctx, run)
    if lease is None or lease.token != token:
        return Overtaken()
    if not has_majority:
        return Granted(0)
    record = yield from declare(leases.started(run, lease))
    return Granted(record.hlc)


def conclude(view: StreamView, timer: Timer, run: str, token: str, forced: bool) -> Procedure[Reason]:
    """Return why another attempt may have replaced this one, whose durable snapshot is otherwise safe."""
    since_ms = timer.now_ms()
    is_informed = yield from _hear_of_successor(view, timer, run, (CONCLUDE_MS,) if forced else CONCLUDE_WAITS_MS)
    if not (is_informed or forced or Quorum.of(view).is_outnumbered()):
        is_informed = yield from await_listings(view, timer, since_ms, lambda answered: len(answered) > 0, run)
    lease = leases.current_lease(view.ctx, run)
    if lease is not None and lease.token != token:
        return Reason(Code.CONFLICT, f"{lease.node} has taken over the run")
    if forced:
        return NO_REASON
    if Quorum.of(view).is_outnumbered():
        why = "most persistent nodes cannot be reached, so another machine may have taken over the run"
        return Reason(Code.PEER_UNREACHABLE, why)
    if not is_informed:
        why = SLOW_LISTING if view.is_listing(since_ms, run) else "no member answers"
        return Reason(Code.PEER_UNREACHABLE, f"{why}, so another machine may have taken over the run")
    return NO_REASON


def _hear_of_successor(view: StreamView, timer: Timer, run: str, waits_ms: Sequence[int]) -> Procedure[bool]:
    """Catch up briefly. Returns False if the count of live nodes may be outdated, because none of them answers."""
    since_ms = timer.now_ms()
    for patience_ms in waits_ms:
        yield from catch_up(view, timer, patience_ms, CONCLUDE_MS // 2, run)
        quorum = Quorum.of(view)
        expects_answer = view.ctx.scope is not None or quorum.others > quorum.absent
        if view.level_with(since_ms, run) or not expects_answer:
            return True
        if quorum.is_outnumbered():
            break
    return False


def roll_back(
    view: StreamView, timer: Timer, run: str, token: str, index: Record | None, more: Callable[[], Sequence[Declare]]
) -> Procedure[Granted | LiveElsewhere | Overtaken | NoMajority]:
    """Make a snapshot the one that the next attempt continues.

    `more` builds the events that concern the run's multi-host saves. Without an `index`, only those apply.
    """
    if not (yield from catch_up_with_listings(view, timer, ANSWER_ALIVE_MS)):
        return NoMajority()
    outcome = yield from acquire(view, timer, run, token, True)
    if not isinstance(outcome, Granted):
        return outcome
    if outcome.term:
        if index is not None:
            yield holding.protect(index, Cause.ROLLED_BACK, timer.now_ms())  # a cut-off writer may be retiring it
        for event in more():
            yield from declare(event)
    lease = leases.current_lease(view.ctx, run)
    if lease is None or lease.token != token:
        return Overtaken()
    result = order.result_for(view, run, index, outcome.term) if index is not None and outcome.term else None
    yield leases.written(view.ctx, run, token, STOPPED, result=result)
    return outcome if outcome.term else NoMajority()
