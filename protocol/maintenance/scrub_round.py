"""Paces the scrubber: one round reads every stored file, spread evenly over the scrub period.

An interrupted round resumes where it stopped. A late round catches up, but never faster than `rate_bytes_per_second`.
"""

from dataclasses import dataclass

DAY_MS = 86_400_000
AIM = 0.9  # aim to finish in this share of the period, to leave slack for new files and downtime
WAIT_MS_MAX = 60_000  # a changed period takes effect within a minute
RATE_BYTES_PER_SECOND_MIN = 50_000_000  # a third of a slow disk: training reads from it as well
CATCH_UP = 4  # times the even rate, for rounds that are late


@dataclass(frozen=True, slots=True)
class Round:
    """The progress of the current round, which the scrubber stores in the manifest."""

    began_ms: int
    done_bytes: int = 0
    after: str = ""  # the last path scrubbed; paths are read in sorted order
    through: bool = False  # the round is complete; the next begins when the period is over

    def encoded(self) -> str:
        return f"{self.began_ms} {self.done_bytes} {int(self.through)} {self.after}"


def decoded(text: str | None) -> Round | None:
    """Parse a stored round. Returns None if it is missing or malformed."""
    parts = (text or "").split(" ", 3)
    if len(parts) != 4 or not all(part.isdecimal() for part in parts[:3]):
        return None
    return Round(int(parts[0]), int(parts[1]), parts[3], parts[2] == "1")


def wait_ms(now: Round, now_ms: int, period_ms: float, total_bytes: int) -> int:
    """How long until the next file, or the next round, is due; a minute at most. A period of 0 means never."""
    if not period_ms:
        return WAIT_MS_MAX
    if now.through:
        return int(min(WAIT_MS_MAX, max(0.0, now.began_ms + period_ms - now_ms)))
    share = now.done_bytes / total_bytes if total_bytes else 0.0
    due_ms = now.began_ms + AIM * period_ms * min(1.0, share)
    return int(min(WAIT_MS_MAX, max(0.0, due_ms - now_ms)))


def rate_bytes_per_second(period_ms: float, total_bytes: int) -> float:
    """Return the read rate: low, unless the store is so large that the period requires more."""
    even = total_bytes * 1000 / period_ms if period_ms else 0.0
    return max(RATE_BYTES_PER_SECOND_MIN, CATCH_UP * even)
