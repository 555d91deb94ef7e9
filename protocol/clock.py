"""Hybrid logical clocks: stamps that order versions although no two wall clocks agree.

A stamp is one integer: 48 bits of milliseconds, 16 bits of counter (Kulkarni et al., "Logical Physical Clocks",
2014). Stamps below `SCANNED_MAX` are kept for files found without knowledge of what they replace: they rank below
every written version (see `scanned`).
"""

from __future__ import annotations

from collections import deque

from protocol.values import MODIFIED, SAVED, Hlc, Record, number_in

COUNTER_BITS = 16
HLC_MAX = (1 << 63) - 1  # SQLite integers are signed: stamps stay below this until the year 6429
FOLLOWED_MAX = HLC_MAX - (1 << 40)  # our clock follows no stamp above: each of ours must have room for its successors
UNHEARD = 1_000 << COUNTER_BITS  # numbers left out above one of an earlier life: it may have gone on from there
FUTURE_MS_MAX = 5 * 60 * 1000  # our clock does not follow a peer's that is further ahead than this
SCANNED_MAX = 1 << 34  # a written stamp has milliseconds above bit 16; seconds fit 34 bits until the year 2514
LEADS_MAX = 256  # moments remembered for `stamp_at`; most files are ingested within seconds of being written


def stamp_ms(hlc: Hlc) -> int:
    """Milliseconds since 1970 that a written stamp stands for."""
    return hlc >> COUNTER_BITS


def written_ms(hlc: Hlc) -> int:
    """When a version was written, in milliseconds since 1970, or, where nobody knows that, its file modified."""
    return hlc * 1000 if hlc < SCANNED_MAX else stamp_ms(hlc)


def modified_ns(record: Record) -> int:
    """When the file of a version was last modified, in nanoseconds since 1970. Its copies say the same, so that the
    newest file is the same one everywhere. Of what had no file, or is of an older release: when it was written."""
    stated = number_in(record.meta, MODIFIED)
    return min(written_ms(record.hlc) * 1_000_000, HLC_MAX) if stated is None else stated


def saved_stamp(record: Record) -> Hlc:
    """Return the save time that ranks a version among other names (see copies/save_times.py).

    It is the time that the record states, else the modification time if that is plausible, else the stamp.
    """
    saved = number_in(record.meta, SAVED)
    if saved is not None:
        return saved
    modified = number_in(record.meta, MODIFIED)
    if modified is None or record.hlc < SCANNED_MAX or modified // 1_000_000 > stamp_ms(record.hlc) + FUTURE_MS_MAX:
        return record.hlc
    return max(modified // 1_000_000, 0) << COUNTER_BITS


def age_ms(hlc: Hlc, now_ms: int) -> int:
    """How old a version is."""
    return now_ms - written_ms(hlc)


class HybridClock:
    """Hands out stamps of one node, each above every stamp it made by its own clock or followed before."""

    def __init__(self, last: Hlc = 0) -> None:
        self.last = last
        self._leads: deque[tuple[int, int]] = deque(maxlen=LEADS_MAX)  # (now_ms, ms of `last`) while `last` was ahead

    def stamp(self, now_ms: int, above: Hlc = 0) -> Hlc:
        """A new stamp: above all of ours, and above `above` (the version it replaces), however far ahead that is.

        What is within reach is followed, so that no later stamp is the same one.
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
        """Follow a peer's stamp, unless it lies more than `FUTURE_MS_MAX` ahead of our own wall clock."""
        if stamp_ms(hlc) <= now_ms + FUTURE_MS_MAX:
            self.last = max(self.last, hlc)
            self._note_lead(now_ms)

    def stamp_at(self, then_ms: int) -> Hlc:
        """Return the stamp of an earlier moment: its time, or more if this clock had already seen a later stamp then.

        A checkpoint saved on a node whose clock is slow thus ranks above the checkpoint that the run resumed from.
        """
        seen = (last_ms + 1 for at_ms, last_ms in reversed(self._leads) if at_ms <= then_ms)
        return max(then_ms, next(seen, 0)) << COUNTER_BITS

    def _note_lead(self, now_ms: int) -> None:
        last_ms = stamp_ms(self.last)
        if last_ms > now_ms and (not self._leads or last_ms > self._leads[-1][1]):
            self._leads.append((now_ms, last_ms))

    def restate(self, hlc: Hlc) -> None:
        """Never fall behind what we ourselves once said, even if our wall clock did.

        What lies above `FOLLOWED_MAX` no clock of ours has said: following it would leave no stamp to go on with.
        """
        if hlc <= FOLLOWED_MAX:
            self.last = max(self.last, hlc)

    def begin(self, last: Hlc, life: int) -> None:
        """Go on above the last stamp of earlier lives. A machine that was set back to an old image has given the next
        ones already, and forgotten it: where the wall clock is behind, each life begins at another place above."""
        self.restate(last)
        self.restate(last + life % UNHEARD)

    def remember(self, hlc: Hlc) -> None:
        """A peer knows this of an earlier life of ours, which we do not: others may have heard what was said next."""
        self.restate(hlc)
        self.restate(hlc + UNHEARD)


def scanned(mtime_s: int) -> Hlc:
    """The stamp of a file found without manifest knowledge: below every written version, ordered by modification."""
    return min(max(mtime_s, 1), SCANNED_MAX - 1)
