"""The retention rules that all histories share: age, regressions and the starts of attempts, within one bound.

A policy describes its snapshots as `Point`s, and `choose` says which of them stay besides the last saves.
Live files and directory artifacts have no saves or attempts, so they use it only for regressions (see `shrinking`).
"""

from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum

from protocol.events import Declare
from protocol.holds import Cause, Hold, explanation
from protocol.streams import holding
from protocol.values import Record

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
EXTRA_MAX = 4  # checkpoints that age, regressions and starts keep together; each may have 100 GB
PROTECTED_FIRST = 2  # of those, the protected ones that no later progress displaces
AGED_MS_MAX = 7 * DAY_MS  # after its run has stopped, a snapshot is no longer kept for its age alone


class Rule(StrEnum):
    """Why a snapshot is kept."""

    CURRENT = "current"
    HELD = "held"
    PROTECTED = "protected"
    LAST_SAVES = "last_saves"
    LAST_CHANGES = "last_changes"
    HOURLY = "hourly"
    HOUR_OLDER = "hour_older"
    DAY_OLDER = "day_older"
    LAST_COMPLETE = "last_complete"
    BEFORE_DELETION = "before_deletion"
    REPLICATING = "replicating"
    OTHER_WRITER = "other_writer"
    SURPLUS = "surplus"  # no rule keeps it, and it has not been retired yet


_DESCRIPTIONS = {
    Rule.CURRENT: "current",
    Rule.PROTECTED: "protected: an attempt started from it",
    Rule.LAST_SAVES: "one of the last saves",
    Rule.LAST_CHANGES: "one of the last changes",
    Rule.HOURLY: "last of its hour",
    Rule.HOUR_OLDER: "for going back an hour",
    Rule.DAY_OLDER: "for going back a day",
    Rule.LAST_COMPLETE: "last complete scan",
    Rule.BEFORE_DELETION: "files are being deleted",
    Rule.REPLICATING: "a later one is not durable yet",
    Rule.OTHER_WRITER: "not continued by the current one",
    Rule.SURPLUS: "awaits pruning",
}


@dataclass(frozen=True, slots=True)
class Authorship:
    """The attempt that wrote a snapshot."""

    id: Hashable = None
    began_ms: int = 0
    saves: int = 0  # that it had made by then


@dataclass(frozen=True, slots=True)
class Point:
    """A snapshot that a user could go back to."""

    index: Record
    content: Hashable  # equal for snapshots with the same checkpoint; they count once
    time_ms: int
    progress: tuple[int, ...]  # higher is better
    attempt: Authorship = Authorship()


@dataclass(frozen=True, slots=True)
class Start:
    """A snapshot that an attempt started from; see `protocol.retention.starts`."""

    point: Point
    until_ms: int
    is_preferred: bool = False  # it outranks the snapshots that age keeps


@dataclass(frozen=True, slots=True)
class Protected:
    """A snapshot that preceded a regression. `recorded` is False while its protection is only a conclusion."""

    point: Point
    hold: Hold
    recorded: bool
    durable: bool
    is_extended: bool = False  # `hold` ends later than its record says


@dataclass(frozen=True, slots=True)
class Kept:
    """A snapshot and the rule that keeps it. `until_ms` is 0 if later snapshots or a user end that, and not time."""

    index: Record
    rule: Rule
    until_ms: int = 0
    hold: Hold | None = None
    start: Start | None = None

    @property
    def reason(self) -> str:
        if self.hold is None:
            return _DESCRIPTIONS[self.rule]
        if self.hold.label:
            return f"held as {self.hold.label}"
        return f"protected: {explanation(self.hold.cause)}"


def choose(
    protected: Sequence[Protected],
    points: Sequence[Point],
    kept_anyway: Collection[Hashable],
    now_ms: int,
    is_durable: Callable[[Record], bool],
    starts: Sequence[Start] = (),
) -> list[Kept]:
    """Return what regressions, starts and age keep. `points` are newest first; `kept_anyway` has the last saves.

    At most `EXTRA_MAX` durable checkpoints stay, in this order: the best protected ones, the preferred starts, the
    protected and aged ones with the most progress, and the other starts. A snapshot that is not durable displaces none.
    """
    ranked = _distinct(sorted(protected, key=_protection_rank, reverse=True))
    durable = [each for each in ranked if each.durable]
    regressed = [(each.point, kept_by_protection(each)) for each in durable[:EXTRA_MAX]]
    aged = [each for each in _by_age(points, now_ms, is_durable) if each[0].content not in kept_anyway]
    first = regressed[:PROTECTED_FIRST]
    rest = sorted([*regressed[PROTECTED_FIRST:], *aged], key=lambda each: each[0].progress, reverse=True)
    uploading = [kept_by_protection(each) for each in ranked[:EXTRA_MAX] if not each.durable]
    started = []
    for start in starts:
        kept = Kept(start.point.index, Rule.PROTECTED, start.until_ms, start=start)
        if is_durable(kept.index):
            started.append((start.point, kept))
            (first if start.is_preferred else rest).append((start.point, kept))
        else:
            uploading.append(kept)
    places = list(dict.fromkeys(point.content for point, _ in (*first, *rest)))[:EXTRA_MAX]
    chosen: dict[Hashable, Kept] = {}
    for point, kept in (*regressed, *started, *aged):
        if point.content in places:
            # The attempt may have changed other files before its regression, so its start stays as well.
            chosen.setdefault(kept.start or point.content, kept)
    return [*chosen.values(), *uploading]


def changes(protected: Iterable[Protected], kept: Iterable[Kept]) -> list[Declare]:
    """Return the events that record the new protections among `kept`, and release those that the bound has ended."""
    staying = {each.hold for each in kept}
    events = []
    for each in protected:
        if each.hold in staying and (each.is_extended or not each.recorded):
            events.append(holding.declared(each.hold))
        elif each.recorded and each.hold not in staying:
            events.append(holding.released(each.hold))
    return events


def is_regression(hold: Hold) -> bool:
    """Whether a record protects the snapshot before a regression. Only such protections count against the bound."""
    return not hold.label and hold.cause != Cause.HANDED_OVER


def _protection_rank(protected: Protected) -> tuple[tuple[int, ...], bool, int]:
    """Among equals, an earlier decision stays, so that a crash loop changes nothing."""
    return protected.point.progress, protected.recorded, -protected.point.time_ms


def _distinct(ranked: Iterable[Protected]) -> list[Protected]:
    """Return the best protection of each content, which is a durable one if there is any."""
    chosen: dict[Hashable, Protected] = {}
    for each in sorted(ranked, key=lambda each: not each.durable):
        chosen.setdefault(each.point.content, each)
    return sorted(chosen.values(), key=_protection_rank, reverse=True)


def kept_by(rule: Rule, indexes: Iterable[Record]) -> list[Kept]:
    return [Kept(index, rule) for index in indexes]


def kept_by_protection(protected: Protected) -> Kept:
    return Kept(protected.point.index, Rule.PROTECTED, protected.hold.until_ms, protected.hold)


def _by_age(points: Sequence[Point], now_ms: int, is_durable: Callable[[Record], bool]) -> list[tuple[Point, Kept]]:
    """For an hour and a day, return the newest point that is that much older than the newest one, and its successor.

    The successor is the oldest point within the period. It must stay, because it is the next to reach that age.
    """
    if not points or now_ms >= points[0].time_ms + AGED_MS_MAX:
        return []
    newest_ms = min(points[0].time_ms, now_ms)
    until_ms = points[0].time_ms + AGED_MS_MAX
    found = []
    for rule, period_ms in ((Rule.HOUR_OLDER, HOUR_MS), (Rule.DAY_OLDER, DAY_MS)):
        older = [point for point in points if newest_ms - point.time_ms >= period_ms]
        within = [point for point in reversed(points) if newest_ms - point.time_ms < period_ms]
        for candidates in (older, within):
            point = next((each for each in candidates if is_durable(each.index)), None)
            if point is not None:
                found.append((point, Kept(point.index, rule, until_ms)))
    return found
