"""The streams that keep the output of a run's command, and the rules that bound them.

Each host of a run has the stream `watch/RUN/spore-output-HOST`. A *session* is the output of one attempt that one agent
process has received. It continues no other session, so two machines that write at once lose nothing. Each index is a
segment of text, and needs the session's earlier segments as its parts.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import islice

from protocol.composites import Meta, position_of
from protocol.events import Declare
from protocol.fleet import WATCH_KIND
from protocol.multimap import grouped
from protocol.names import OUTPUT_STREAM
from protocol.names import is_output as is_output  # noqa: PLC0414 - a part of this module's interface
from protocol.streams import pruning
from protocol.streams.view import StreamView
from protocol.values import Record, number_in, text_in

SESSION_BYTES_MAX = 4 << 20  # about 40,000 lines of text
STREAM_BYTES_MAX = 16 << 20  # all sessions of a host, which is far less than a checkpoint
SESSIONS_MAX = 20  # each has a few records on every node
FAN_IN = 8  # segments merged at once; a byte is then sent at most six times
FINAL_BYTES = 512 << 10  # a larger segment is never merged


def hosts_of(view: StreamView, run: str) -> list[int]:
    """Return the hosts of a run that have output."""
    matches = [OUTPUT_STREAM.fullmatch(name) for name in view.names(f"{WATCH_KIND}/{run}", shared=False)]
    return sorted(int(match[1]) for match in matches if match)


@dataclass(frozen=True, slots=True)
class Facts:
    """The metadata of an index. Positions count the characters since the session began."""

    session: str
    attempt: str
    began_ms: int  # above that of every session that the writer knew
    end: int
    kept_bytes: int
    user: str  # who may read it, besides root and the agent's user

    @staticmethod
    def of(index: Record) -> Facts:
        meta = index.meta
        began_ms = number_in(meta, "began", 0)
        end = number_in(meta, "end", 0)
        kept_bytes = max(0, number_in(meta, "kept", 0))
        user = text_in(meta, "private_to")
        return Facts(text_in(meta, "line"), text_in(meta, "attempt"), began_ms, end, kept_bytes, user)

    def meta(self) -> Meta:
        """`spore rm` deletes by `line`. `keep_last` exempts the snapshots from the age rule of watches."""
        return (
            ("line", self.session),
            ("attempt", self.attempt),
            ("began", self.began_ms),
            ("end", self.end),
            ("kept", self.kept_bytes),
            ("private_to", self.user),
            ("keep_last", 1),
        )


def sessions_of(view: StreamView, stream: str) -> list[list[Record]]:
    """Return the indexes of each session, newest first. The oldest session comes first."""
    sessions = grouped(view.snapshots(stream), lambda index: text_in(index.meta, "line"))
    return sorted(sessions.values(), key=lambda indexes: (Facts.of(indexes[0]).began_ms, indexes[0].order))


def next_began_ms(view: StreamView, stream: str) -> int:
    """Return the beginning of a new session. It follows the known ones even if this node's clock is behind."""
    known = [Facts.of(indexes[0]).began_ms for indexes in sessions_of(view, stream)]
    day_ahead_ms = view.ctx.now_ms + pruning.GRACE_MS  # a guest may state any number
    return max([view.ctx.now_ms, *(began_ms + 1 for began_ms in known if began_ms < day_ahead_ms)])


def kept_count(sessions: Sequence[Sequence[Record]]) -> int:
    """Return how many of the newest sessions stay."""
    count = 0
    total_bytes = 0
    for indexes in reversed(sessions):
        total_bytes += min(SESSION_BYTES_MAX, Facts.of(indexes[0]).kept_bytes)
        if count == SESSIONS_MAX or total_bytes > STREAM_BYTES_MAX:
            break
        count += 1
    return count


def kept_snapshots(view: StreamView, stream: str) -> list[Record]:
    """Return the newest complete snapshot of each session that stays. A guest may not retire these."""
    sessions = sessions_of(view, stream)
    kept: list[Record] = []
    for indexes in sessions[len(sessions) - kept_count(sessions) :]:
        kept += islice(filter(view.whole, indexes), 1)
    return kept


def retire_old_sessions(view: StreamView, stream: str, own_session: str) -> list[Declare]:
    """Return the events that retire the sessions beyond the bounds, except the caller's."""
    sessions = sessions_of(view, stream)
    old = sessions[: len(sessions) - kept_count(sessions)]
    others = [index for indexes in old for index in indexes if Facts.of(index).session != own_session]
    if not others:
        return []
    epochs = view.epochs(stream)
    names = sorted({position_of(index.name).epoch for index in others})
    return [event for name in names for event in pruning.delete_epoch(stream, epochs[name])]


@dataclass(frozen=True, slots=True)
class SegmentShape:
    size_bytes: int
    level: int  # how often its text has been merged


def merge_plan(earlier: Sequence[SegmentShape], is_last: bool) -> tuple[int, int]:
    """Return how many of the last segments the next one absorbs, and its level. A session's last takes all it may."""
    levels: list[int] = []  # one for each segment that may be merged, newest first
    total_bytes = 0
    for shape in reversed(earlier):
        if shape.size_bytes >= FINAL_BYTES:
            break
        levels.append(shape.level)
        total_bytes += shape.size_bytes
    if is_last or total_bytes >= FINAL_BYTES:
        return len(levels), 0
    count = 0
    level = 0
    while levels[count : count + FAN_IN - 1] == [level] * (FAN_IN - 1):
        count += FAN_IN - 1
        level += 1
    return count, level


def surplus_count(sizes: Sequence[int]) -> int:
    """Return how many of a session's oldest segments exceed its bound. The newest always stays."""
    total_bytes = sum(sizes)
    count = 0
    while total_bytes > SESSION_BYTES_MAX and count < len(sizes) - 1:
        total_bytes -= sizes[count]
        count += 1
    return count
