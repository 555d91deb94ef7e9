"""Chooses the snapshots that a guest may not retire.

The policy reads steps, times and ancestry from records, and a guest may state anything there. The guard therefore adds
rules that depend only on who wrote a snapshot, and on when the members received it.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from protocol.clock import stamp_ms
from protocol.events import Declare
from protocol.guests.history import History, is_about, keeps_by_age
from protocol.guests.quotas import quota_of
from protocol.guests.records import is_ours
from protocol.holds import Cause, Hold
from protocol.names import called
from protocol.retention import keeping
from protocol.retention.keeping import Point, Protected
from protocol.scope import Access
from protocol.streams import holding
from protocol.streams.view import StreamView
from protocol.values import Record, size_of_all, sorted_meta

TIMELY_MS = 10 * 60_000  # an index that reached the members this close to its timestamp proves its age
SAVES_WITH_FIRST = 5  # a quota of this many saves has space for the first protected one as well as the best


@dataclass(frozen=True, slots=True)
class Pressure:
    """The reasons for which a token's uploads were recently refused."""

    over_quota: bool = False
    holders_full: bool = False


class Guard:
    """Applies the rules to one history and one token, at one moment."""

    def __init__(self, view: StreamView, access: Access, history: History, pressure: Pressure) -> None:
        self._view, self._access, self._history, self._pressure = view, access, history, pressure
        self._now_ms = view.ctx.now_ms
        self._durable = {point.index for point in history.points if view.was_replicated(point.index)}
        self._ended = {event.name for event in history.decisions if ("released", 1) in event.meta}  # by the policy
        self._foreign: dict[Record, bool] = {}
        self._protected: list[Protected] = []
        for hold in history.holds:
            point = history.point_of(hold) if hold.is_active(self._now_ms) and not hold.label else None
            if point is not None:
                self._protected.append(Protected(point, hold, True, point.index in self._durable))

    def unreleasable(self) -> set[Record]:
        """Return the snapshots whose protection a guest may not end."""
        regressions = [each for each in self._protected if each.hold.cause != Cause.HANDED_OVER]
        foreign = [each for each in regressions if self._is_foreign(each.point.index)]
        required = {*self._chosen(foreign), *self._handed_over(), *self._best(regressions)}
        required.update(index for index in self._first(regressions) if self._has_space_for(index))
        if self._is_short():
            return required
        return {*required, *self._chosen(regressions)}

    def required(self) -> set[Record]:
        """Return the snapshots that a guest may not retire, besides those with an active hold or protection."""
        history = self._history
        if not history.is_run:
            return set()
        timely = [point for point in history.points if self._is_timely(point.index)]
        by_time_alone = {*self._by_age(history.points), *self._by_age(timely), *self._newest(timely)}
        extra = {*history.kept, *by_time_alone}
        if self._is_short():
            yielding = {*history.starts} - by_time_alone
            extra = {index for index in extra - yielding if self._is_foreign(index)}
        return {*extra, *self._newest(history.points)}

    def decisions(self) -> list[Declare]:
        """Return the events that record the protections that are due, and release those that the bound has ended.

        A new protection runs for seven days by this member's clock, whatever the guest's records say.
        """
        required = self.unreleasable()
        ending = [each.hold for each in self._protected if each.point.index not in required]
        events = [holding.released(hold) for hold in ending if hold.name in self._ended]
        for event in self._history.decisions:
            if event.name not in self._ended:
                meta = dict(event.meta) | {"until": self._now_ms + holding.PROTECTED_MS}
                events.append(replace(event, meta=sorted_meta(meta)))
        names = {event.name for event in events}
        return [*events, *(event for event in self.handovers() if event.name not in names)]

    def handovers(self) -> list[Declare]:
        """Return the events that protect the last snapshots of the writers from which the token took the name.

        They also release the snapshots of earlier handovers, so that a run with many writers stays bounded.
        """
        protected, last = {each.point.index for each in self._protected}, self._handed_over()
        due = [index for index in last if index not in protected and not self._has_expired(index)]
        events = [holding.protect(index, Cause.HANDED_OVER, self._now_ms) for index in due]
        earlier = [each for each in self._protected if each.point.index not in last]
        return [*events, *(holding.released(each.hold) for each in earlier if each.hold.cause == Cause.HANDED_OVER)]

    def before_deletion(self) -> list[Declare]:
        """Return the events that protect the current snapshot of a run that a guest deletes."""
        protected = {each.point.index for each in self._protected}
        due = [index for index in self._newest(self._history.points) if index not in protected]
        return [holding.protect(index, Cause.DELETED, self._now_ms) for index in due]

    # --- the rules ---

    def _chosen(self, protected: Sequence[Protected]) -> list[Record]:
        """Return the protected snapshots within the bound. The policy may have given some places to older ones."""
        chosen = keeping.choose(protected, (), (), self._now_ms, self._durable.__contains__)
        return [each.index for each in chosen if self._is_foreign(each.index) or _name_of(each.hold) not in self._ended]

    def _best(self, protected: Iterable[Protected]) -> list[Record]:
        ranked = sorted(protected, key=lambda each: (each.durable, each.point.progress, -self._decided_ms(each)))
        return [each.point.index for each in ranked[-1:]]

    def _first(self, protected: Iterable[Protected]) -> list[Record]:
        """Return the snapshot that was protected first, because no step that is stated later can displace it."""
        ranked = sorted((each for each in protected if each.durable), key=self._decided_ms)
        return [each.point.index for each in ranked[:1]]

    def _handed_over(self) -> list[Record]:
        """Return the last snapshot of the members, and that of the other tokens."""
        if not self._history.is_run:
            return []
        guests = self._view.members.guests
        foreign = [point for point in self._history.points if self._is_foreign(point.index)]
        by_members = [point for point in foreign if point.index.origin not in guests]
        by_guests = [point for point in foreign if point.index.origin in guests]
        return [*self._newest(by_members), *self._newest(by_guests)]

    def _newest(self, points: Sequence[Point]) -> list[Record]:
        """Return the first snapshot and the first that has its copies. A checkpoint may consist of several saves."""
        durable = [point for point in points if point.index in self._durable]
        chosen = [*points[:1], *durable[:1]]
        beside = [p for p in points if any(_is_same_checkpoint(p, each) for each in chosen)]
        return list(dict.fromkeys(point.index for point in (*chosen, *beside)))

    def _by_age(self, points: Sequence[Point]) -> list[Record]:
        """Return what the age rule keeps if no protection competes with it, and no snapshot stands for another."""
        by_time = sorted(points, key=lambda point: point.index.order, reverse=True)
        aged = [*by_time[:1], *(point for point in by_time[1:] if keeps_by_age(point.index, by_time[0].index))]
        distinct = [Point(p.index, p.index.key, stamp_ms(p.index.hlc), p.progress) for p in aged]
        chosen = keeping.choose((), distinct, (), self._now_ms, self._durable.__contains__)
        return [each.index for each in chosen]

    # --- evidence ---

    def _is_foreign(self, index: Record) -> bool:
        """Whether no guest of the token wrote a snapshot, or any share of a save."""
        if index not in self._foreign:
            save = self._view.save_of(index)
            writers = [share.origin for share in save.indexes.values()] if save else [index.origin]
            self._foreign[index] = not any(is_ours(self._view.members, self._access, node) for node in writers)
        return self._foreign[index]

    def _is_short(self) -> bool:
        return self._pressure.over_quota or self._pressure.holders_full

    def _has_space_for(self, index: Record) -> bool:
        size_bytes = size_of_all(self._view.content_records(index))
        is_small_quota = quota_of(self._view.ctx, self._access.scope) < SAVES_WITH_FIRST * size_bytes
        return not (self._pressure.holders_full or (self._pressure.over_quota and is_small_quota))

    def _received_ms(self, index: Record) -> int:
        """Return when a member first stored an index. Guests state no holdings."""
        stamps = (stamp_ms(held.seq) for held in self._view.ctx.catalog.holdings(index.digest))
        return min(stamps, default=self._now_ms)

    def _is_timely(self, index: Record) -> bool:
        return self._is_foreign(index) or abs(self._received_ms(index) - stamp_ms(index.hlc)) <= TIMELY_MS

    def _decided_ms(self, protected: Protected) -> int:
        return max(protected.hold.until_ms - holding.PROTECTED_MS, self._received_ms(protected.point.index))

    def _has_expired(self, index: Record) -> bool:
        """Whether a snapshot, or a later one of a former writer, has had its seven days."""
        for hold in self._history.holds:
            if hold.cause == Cause.HANDED_OVER and not hold.released and hold.until_ms <= self._now_ms:
                is_later = hold.until_ms - holding.PROTECTED_MS >= stamp_ms(index.hlc)
                if (is_about(hold, index) or is_later) and hold.author not in self._view.members.guests:
                    return True
        return False


def _is_same_checkpoint(one: Point, other: Point) -> bool:
    return one.content == other.content and called(one.index.name) != called(other.index.name)


def _name_of(hold: Hold | None) -> str:
    return hold.name if hold else ""
