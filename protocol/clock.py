"""Hybrid logical clocks: timestamps that order versions although wall clocks disagree.

A timestamp is one integer: 48 bits of milliseconds and 16 bits of counter (Kulkarni et al., "Logical Physical Clocks",
2014). Timestamps below `SCANNED_MAX` are reserved for files that a scan found without knowing their history. They rank
below every version whose write was observed (see `scanned`).
"""

from collections import deque

from protocol.values import FIRST_STAMP, MODIFIED, SAVED, Hlc, Record, number_in, text_in

COUNTER_BITS = 16
AGAIN = 1 << (COUNTER_BITS - 1)  # set in the timestamps of re-recorded versions
HLC_MAX = (1 << 63) - 1  # SQLite integers are signed; enough until the year 6429
FOLLOWED_MAX = HLC_MAX - (1 << 40)  # the clock ignores higher timestamps, so that it can always advance
UNHEARD = 1_000 << COUNTER_BITS  # skipped above a timestamp of an earlier run, which may have issued more
FUTURE_MS_MAX = 5 * 60 * 1000  # our clock does not follow a peer's that is further ahead than this
SCANNED_MAX = 1 << 34  # the seconds of a scanned file fit 34 bits until the year 2514
# 2001-01-01. Images, archives and unset clocks date files 1970, 1980, 1985 or 2000, which says nothing about their age.
DATED_MS_MIN = 978_307_200_000
SECOND_NS = 1_000_000_000
ROUNDED_NS = 1_000  # a timestamp in floating-point seconds is accurate to a quarter of a microsecond
LEADS_MAX = 256  # moments remembered for `stamp_at`; most files are ingested within seconds of being written


def stamp_ms(hlc: Hlc) -> int:
    """Return the wall-clock part of a hybrid timestamp in Unix milliseconds. Not valid for scanned files."""
    return hlc >> COUNTER_BITS


def written_ms(hlc: Hlc) -> int:
    """Return the time of any timestamp in Unix milliseconds. For the age of a user's data, use `version_age_ms`."""
    return hlc * 1000 if hlc < SCANNED_MAX else stamp_ms(hlc)


def utc_label(hlc: Hlc) -> str:
    """Return the time of a timestamp, or of Unix seconds, as `20260301T143000Z`."""
    days, seconds = divmod(written_ms(hlc) // 1000, 24 * 3600)
    year, month, day = _date_of(days)
    return f"{year}{month:02}{day:02}T{seconds // 3600:02}{seconds // 60 % 60:02}{seconds % 60:02}Z"


def _date_of(days: int) -> tuple[int, int, int]:
    """Return the year, month and day of a count of days since 1970. The core may not import `datetime`.

    See Neri and Schneider, "Euclidean affine functions and their application to calendar algorithms", 2022. Its years
    begin in March, so that a leap day is the last one.
    """
    days_since_year_0 = days + 719_468
    century, quarter_days = divmod(4 * days_since_year_0 + 3, 146_097)
    year_of_century, quarter_days = divmod(quarter_days | 3, 1_461)
    months_since_march, fifths = divmod(5 * (quarter_days // 4) + 2, 153)
    carried_year, month = divmod(months_since_march + 2, 12)
    return 100 * century + year_of_century + carried_year, month + 1, fifths // 5 + 1


def modified_ns(record: Record) -> int:
    """Return the modification time of a version's file, in nanoseconds since 1970.

    Replicas get the same time, so that the same file is the newest on every node. A version without a file, or from an
    older release, uses the time of its timestamp.
    """
    stated = number_in(record.meta, MODIFIED)
    return min(written_ms(record.hlc) * 1_000_000, HLC_MAX) if stated is None else stated


def is_same_mtime(found_ns: int, stated_ns: int) -> bool:
    """Whether a file has a modification time. Archivers and mounts may round it to seconds or to a float."""
    since_ns = stated_ns - found_ns
    return abs(since_ns) < ROUNDED_NS or (not found_ns % SECOND_NS and 0 < since_ns < SECOND_NS)


def saved_stamp(record: Record) -> Hlc:
    """Return when a version was saved, as a timestamp that orders checkpoints with different names.

    It is the time that the record states, else the modification time if that is plausible, else the timestamp.
    """
    saved = number_in(record.meta, SAVED)
    if saved is not None:
        return saved
    modified = number_in(record.meta, MODIFIED)
    if modified is None or record.hlc < SCANNED_MAX or modified // 1_000_000 > stamp_ms(record.hlc) + FUTURE_MS_MAX:
        return record.hlc
    return max(modified // 1_000_000, 0) << COUNTER_BITS


def written_stamp(record: Record) -> Hlc:
    """Return the timestamp of a change itself, even if it was recorded again later."""
    return first_stamp(record) or record.hlc


def first_stamp(record: Record) -> Hlc | None:
    """Return the timestamp that ranks a change which was recorded again, or None (see replication/causality.py).

    The field begins with its record's timestamp. It thus means nothing in the copy of a rollback or an undelete.
    """
    own, _, first = text_in(record.meta, FIRST_STAMP).partition("/")
    return min(int(first), record.hlc) if first.isdecimal() and own == str(record.hlc) else None


def age_ms(hlc: Hlc, now_ms: int) -> int:
    """Return the age of a timestamp that a clock has issued, such as that of a control record or a snapshot."""
    return now_ms - written_ms(hlc)


def version_ms(record: Record) -> int:
    """Return a version's date, for labels. A scanned file's timestamp only ranks it, so its mtime counts."""
    return modified_ns(record) // 1_000_000 if record.hlc < SCANNED_MAX else stamp_ms(record.hlc)


def version_age_ms(record: Record, now_ms: int) -> int | None:
    """Return how long ago a version was written, or None if that is unknown."""
    dated_ms = version_ms(record)
    return now_ms - dated_ms if dated_ms >= DATED_MS_MIN else None


def is_written_by(record: Record, time_ms: float) -> bool:
    """Whether a version is known to have been written at or before a time. An unknown age is never old."""
    return DATED_MS_MIN <= version_ms(record) <= time_ms


class HybridClock:
    """A hybrid logical clock: each timestamp exceeds all that this node has issued or adopted from peers."""

    def __init__(self, last: Hlc = 0) -> None:
        self.last = last
        self._leads: deque[tuple[int, int]] = deque(maxlen=LEADS_MAX)  # (now_ms, ms of `last`) while `last` was ahead

    def stamp(self, now_ms: int, above: Hlc = 0) -> Hlc:
        """Return a new timestamp, greater than all of ours and than `above`, that of the version being replaced.

        The clock advances to `above` unless that is too far in the future, so that no later timestamp repeats this one.
        """
        reach_ms = max(now_ms + FUTURE_MS_MAX, stamp_ms(self.last))
        self.last = max(self.last + 1, now_ms << COUNTER_BITS)
        self._note_lead(now_ms)
        if above < self.last:
            return self.last
        if stamp_ms(above) <= reach_ms:
            self.last = above + 1
        return above + 1

    def observe(self, hlc: Hlc, now_ms: int) -> None:
        """Advance the clock to a peer's timestamp, unless that is over `FUTURE_MS_MAX` ahead of our wall clock."""
        if stamp_ms(hlc) <= now_ms + FUTURE_MS_MAX:
            self.last = max(self.last, hlc)
            self._note_lead(now_ms)

    def stamp_at(self, then_ms: int) -> Hlc:
        """Return a timestamp for a past wall-clock time, raised above any that this clock had seen by then.

        A checkpoint saved on a node whose clock is slow thus ranks above the checkpoint that the run resumed from.
        """
        seen = (last_ms + 1 for at_ms, last_ms in reversed(self._leads) if at_ms <= then_ms)
        return max(then_ms, next(seen, 0)) << COUNTER_BITS

    def _note_lead(self, now_ms: int) -> None:
        last_ms = stamp_ms(self.last)
        if last_ms > now_ms and (not self._leads or last_ms > self._leads[-1][1]):
            self._leads.append((now_ms, last_ms))

    def restate(self, hlc: Hlc) -> None:
        """Advance to a timestamp that this node issued earlier, even if the wall clock has since gone back.

        A timestamp above `FOLLOWED_MAX` cannot be ours, and following it would exhaust the range.
        """
        if hlc <= FOLLOWED_MAX:
            self.last = max(self.last, hlc)

    def begin(self, last: Hlc, life: int) -> None:
        """Start above the last timestamp of earlier runs, at an offset that differs from run to run.

        A machine restored from an old image has already issued the next timestamps, and its wall clock may be behind.
        """
        self.restate(last)
        self.restate(last + life % UNHEARD)

    def remember(self, hlc: Hlc) -> None:
        """Advance well past a timestamp of ours that we forgot and a peer reported: we may have issued later ones."""
        self.restate(hlc)
        self.restate(hlc + UNHEARD)


def scanned(mtime_s: int) -> Hlc:
    """Return the timestamp of a file of unknown history: below every observed write, ordered by modification time."""
    return min(max(mtime_s, 1), SCANNED_MAX - 1)
