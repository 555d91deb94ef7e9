"""The form of a procedure that spans several events, and the one that the others build on: catching up.

A procedure is a generator, so the agent and the simulator execute the same steps. It yields one of these:

- a `Declare`; the driver answers with the committed record, or abandons the procedure if the write fails
- a `CatchUp`, which the driver posts
- a pause in milliseconds
"""

from collections.abc import Callable, Generator
from typing import Protocol

from protocol.composites import position_of
from protocol.events import CatchUp, Declare
from protocol.gossip.anti_entropy import AntiEntropy
from protocol.leases.quorum import Quorum
from protocol.names import called
from protocol.streams.view import StreamView
from protocol.values import NodeId, Record

PROBE_MS_MIN, PROBE_MS_MAX = 50, 1_000  # between requests for the peers' sketches
STRAGGLERS_MS = 2_000  # for the remaining peers once enough have answered; a destroyed one never does
LISTINGS_MS_MAX = 45_000  # `spore run` takes an agent for hung after a minute without an answer

type Procedure[T] = Generator[Declare | CatchUp | int, Record | None, T]


class Timer(Protocol):
    """The driver's time, which passes while a procedure waits."""

    @property
    def poll_ms(self) -> int: ...

    def now_ms(self) -> int:
        """Return the time that the core's events carry."""

    def elapsed_ms(self) -> int:
        """Return the time since any fixed moment."""


def declare(event: Declare) -> Procedure[Record]:
    record = yield event
    assert record is not None, "the driver answers a declaration with its record"
    return record


def catch_up(
    view: StreamView, timer: Timer, patience_ms: int, stragglers_ms: int = STRAGGLERS_MS, run: str = ""
) -> Procedure[bool]:
    """Wait until this node has all the records that enough peers have now. Returns False if that takes too long.

    A caller that reads the records of only one `run` names it, so that a guest need not list its whole scope.
    """
    since_ms, began_ms = timer.now_ms(), timer.elapsed_ms()
    probe_at_ms, pause_ms = began_ms, PROBE_MS_MIN
    while True:
        if timer.elapsed_ms() >= probe_at_ms:
            yield CatchUp(since_ms=since_ms, run=run)
            probe_at_ms = timer.elapsed_ms() + pause_ms
            pause_ms = min(PROBE_MS_MAX, pause_ms * 3 // 2) if view.members.sessions else PROBE_MS_MIN
        answered = view.level_with(since_ms, run)
        waited_ms = timer.elapsed_ms() - began_ms
        has_all = answered.issuperset(view.members.sessions) or waited_ms > stragglers_ms
        if has_all and Quorum.of(view).has_caught_up(answered):
            return True
        if waited_ms > patience_ms:
            return False
        yield timer.poll_ms


def catch_up_with_peers(view: StreamView, anti_entropy: AntiEntropy, timer: Timer, patience_ms: int) -> Procedure[bool]:
    """Wait for the rows of every peer that answers. Unlike `catch_up`, this needs no majority, but only one answer.

    Returns False if this node is cut off, or still behind after `patience_ms` without a page of a backlog or listing.
    """
    since_ms = timer.now_ms()
    began_ms = advanced_ms = timer.elapsed_ms()
    pause_ms = PROBE_MS_MIN
    members = view.members
    while timer.elapsed_ms() - advanced_ms <= patience_ms:
        if not (members.has_contact() or members.alive or Quorum.of(view).others):
            return True
        yield CatchUp(since_ms=since_ms)
        yield pause_ms
        pause_ms = min(PROBE_MS_MAX, pause_ms * 3 // 2)
        answered = anti_entropy.level_with(since_ms)
        is_late = timer.elapsed_ms() - began_ms > STRAGGLERS_MS
        others = members.sessions.keys() - answered
        if answered and all(is_late and not anti_entropy.progress.is_behind(peer, since_ms) for peer in others):
            return True
        if is_late and not members.has_contact():
            break
        if anti_entropy.is_listing(since_ms) if view.ctx.scope else anti_entropy.is_receiving_backlog():
            advanced_ms = timer.elapsed_ms()
    return False


def inform_writer(
    view: StreamView, anti_entropy: AntiEntropy, timer: Timer, index: Record, patience_ms: int
) -> Procedure[bool]:
    """Give a snapshot's writer the holdings that its pruning needs. Returns False if it may prune without them.

    A guest compares no rows, and a node behind NAT cannot be dialed, so neither can acknowledge them. A writer that has
    left without ending its epoch may return.
    """
    members = view.members
    writer = index.origin
    if writer in members.removed:
        return True
    epoch = view.epochs(called(index.name)).get(position_of(index.name).epoch)
    if epoch is None or epoch.is_shared or (epoch.retirement is not None and epoch.retirement.ended):
        return True
    if view.ctx.scope is not None or not (members.is_alive(writer) and members.can_be_reached(writer)):
        return False
    since_ms = timer.now_ms()
    deadline_ms = timer.elapsed_ms() + patience_ms
    pause_ms = PROBE_MS_MIN
    while timer.elapsed_ms() < deadline_ms:
        yield CatchUp((writer,), since_ms)
        yield pause_ms
        pause_ms = min(PROBE_MS_MAX, pause_ms * 3 // 2)
        has_answered = writer in view.level_with(since_ms)
        if has_answered and not anti_entropy.progress.lacked_holdings(writer, view.content_records(index)):
            return True
    return False


def catch_up_with_listings(view: StreamView, timer: Timer, patience_ms: int, run: str = "") -> Procedure[bool]:
    """Catch up, and on a guest go on waiting while the members' listings arrive."""
    since_ms = timer.now_ms()
    if (yield from catch_up(view, timer, patience_ms, run=run)):
        return True
    return (yield from await_listings(view, timer, since_ms, lambda peers: Quorum.of(view).has_caught_up(peers), run))


def await_listings(
    view: StreamView, timer: Timer, since_ms: int, is_enough: Callable[[set[NodeId]], bool], run: str = ""
) -> Procedure[bool]:
    """Extend a guest's wait for the members' records, which has ended without enough answers. A member returns at once.

    A guest catches up by listing its scope, page by page, which can take longer than any fixed wait.
    """
    if view.ctx.scope is None:
        return False
    deadline_ms = timer.elapsed_ms() + LISTINGS_MS_MAX
    while timer.elapsed_ms() < deadline_ms and view.is_listing(since_ms, run):
        if is_enough(view.level_with(since_ms, run)):
            return True
        yield CatchUp(since_ms=since_ms, run=run)  # a listing that began too early may just have ended
        yield timer.poll_ms
    return is_enough(view.level_with(since_ms, run))
