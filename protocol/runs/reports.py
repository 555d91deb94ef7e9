"""The report that the writer of a run replicates about each attempt.

    spore/runs/watch/NAME/attempt-SLOT

Members do not know a guest's snapshot until it is uploaded, and only the writer knows why an upload fails. The report
has both. It is for display and alerts: no rule that deletes data or says "safe" reads it. A guest may state anything.
"""

import re
from dataclasses import dataclass

from protocol.composites import Meta
from protocol.context import Context
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Declare
from protocol.runs.texts import COMMAND_BYTES_MAX, EDITED_BYTES_MAX, WHY_BYTES_MAX, clipped
from protocol.streams.lease_record import LEASES
from protocol.values import NodeId, Record, State, number_in, text_in

ATTEMPT = "/attempt-"
ATTEMPTS_MAX = 32  # per run; later attempts reuse the slots, so a crash loop does not grow the manifest
NUMBER_MAX = 1 << 46  # above any step, size or time in milliseconds, and within the range of dates
_POINT = re.compile(r"([0-9a-f]{8}),([0-9]{0,14}),([0-9]{1,9}),([0-9]{0,9})")
_CODES = {str(code): code for code in Code}


@dataclass(frozen=True, slots=True)
class Point:
    """One save of an attempt. `durable_ms` is 0 if it has not been durable."""

    mark: str  # see `Checkpoint.mark`
    step: int | None
    saved_ms: int
    durable_ms: int = 0


@dataclass(frozen=True, slots=True)
class Report:
    """One attempt, as its writer last described it."""

    number: int  # the first attempt of a run has 1
    token: str  # of its lease
    node: NodeId = ""
    user: int = 0  # who may read `command`, besides root and the agent's user
    command: str = ""
    state: str = ""
    exit_code: int | None = None
    started_ms: int = 0
    seen_ms: int = 0  # when the command was last known to run
    resumed: str = ""  # the mark of the checkpoint that it began with
    resumed_step: int | None = None
    points: tuple[Point, ...] = ()  # oldest first; a long attempt keeps a sample of its earlier saves
    interval_ms: int = 0  # the longest of the recent times between saves; 0 until there are two saves
    save_bytes: int = 0
    behind_ms: int = 0  # since when a change has waited for its copies; 0 unless that has lasted a while
    waiting: int = 0  # the saves since then
    why: Reason = NO_REASON
    edited: str = ""  # the source files that had changed since the checkpoint that spore passed to the command
    started_over: bool = False  # the command repeats the work of a checkpoint that it did not get or read
    repeats_work: bool = False  # it has read no save, and has saved only steps that the run had reached
    unseeded: bool = False  # the next attempt will not get the random numbers that this one drew before it trained

    def point(self, mark: str) -> Point | None:
        for point in self.points:
            if point.mark == mark:
                return point
        return None

    def meta(self) -> Meta:
        fields: dict[str, str | int | None] = {
            "number": self.number,
            "token": self.token,
            "user": self.user,
            "command": clipped(self.command, COMMAND_BYTES_MAX),
            "state": self.state,
            "exit": self.exit_code,
            "started": self.started_ms,
            "seen": self.seen_ms,
            "resumed": self.resumed,
            "from": self.resumed_step,
            "saves": points_text(self.points, self.started_ms),
            "interval": self.interval_ms,
            "save_bytes": self.save_bytes,
            "behind": self.behind_ms,
            "waiting": self.waiting,
            "why": clipped(self.why, WHY_BYTES_MAX),
            "code": str(self.why.code) if self.why else "",
            "edited": clipped(self.edited, EDITED_BYTES_MAX),
            "over": 1 if self.started_over else None,
            "repeats": 1 if self.repeats_work else None,
            "unseeded": 1 if self.unseeded else None,
        }
        stated = [(key, value) for key, value in fields.items() if value is not None and value != ""]
        return tuple(
            sorted((key, min(value, NUMBER_MAX) if isinstance(value, int) else value) for key, value in stated)
        )


def points_text(points: tuple[Point, ...], started_ms: int) -> str:
    """Encode each save as its mark, its step, its seconds since the start, and its seconds until it was durable."""
    words = []
    for point in points:
        step = "" if point.step is None or point.step > NUMBER_MAX else str(point.step)
        seconds = max(0, point.saved_ms - started_ms) // 1000
        delay = str(max(0, point.durable_ms - point.saved_ms) // 1000) if point.durable_ms else ""
        words.append(f"{point.mark},{step},{seconds},{delay}")
    return " ".join(words)


def _points(text: str, started_ms: int) -> tuple[Point, ...]:
    points = []
    for word in text.split():
        found = _POINT.fullmatch(word)
        if found is not None:
            saved_ms = started_ms + 1000 * int(found[3])
            durable_ms = saved_ms + 1000 * int(found[4]) if found[4] else 0
            points.append(Point(found[1], int(found[2]) if found[2] else None, saved_ms, durable_ms))
    return tuple(points)


def _count(meta: Meta, key: str) -> int:
    """Like `_number`, for a field whose default is 0."""
    return _number(meta, key) or 0


def _number(meta: Meta, key: str) -> int | None:
    number = number_in(meta, key)
    return number if number is not None and 0 <= number <= NUMBER_MAX else None


def report_of(record: Record | None) -> Report | None:
    """Parse a report. Malformed fields get their defaults."""
    if record is None or record.state is not State.LIVE:
        return None
    meta = record.meta
    started_ms = _count(meta, "started")
    why = clipped(text_in(meta, "why"), WHY_BYTES_MAX)
    return Report(
        number=_count(meta, "number"),
        token=text_in(meta, "token"),
        node=record.origin,
        user=_count(meta, "user"),
        command=clipped(text_in(meta, "command"), COMMAND_BYTES_MAX),
        state=clipped(text_in(meta, "state"), 20),
        exit_code=_number(meta, "exit"),
        started_ms=started_ms,
        seen_ms=_number(meta, "seen") or started_ms,
        resumed=text_in(meta, "resumed"),
        resumed_step=_number(meta, "from"),
        points=_points(text_in(meta, "saves"), started_ms),
        interval_ms=_count(meta, "interval"),
        save_bytes=_count(meta, "save_bytes"),
        behind_ms=_count(meta, "behind"),
        waiting=_count(meta, "waiting"),
        why=Reason(_CODES.get(text_in(meta, "code"), Code.UNSPECIFIED), why) if why else NO_REASON,
        edited=clipped(text_in(meta, "edited"), EDITED_BYTES_MAX),
        started_over=_number(meta, "over") == 1,
        repeats_work=_number(meta, "repeats") == 1,
        unseeded=_number(meta, "unseeded") == 1,
    )


def reports_of(ctx: Context, run: str) -> list[Report]:
    """Return the reports of a run's last attempts, oldest first."""
    prefix = f"{LEASES}{run}{ATTEMPT}"
    newest: dict[str, Record] = {}
    for record in ctx.catalog.below(LEASES + run, 64 * ATTEMPTS_MAX):  # the seats' leases sort after the reports
        if record.name.startswith(prefix):
            newest[record.name] = record
    reports = [report for report in map(report_of, newest.values()) if report is not None]
    reports.sort(key=lambda report: (report.number, report.started_ms))
    return reports[-ATTEMPTS_MAX:]


def declared(run: str, report: Report) -> Declare:
    return Declare(0, f"{LEASES}{run}{ATTEMPT}{report.number % ATTEMPTS_MAX}", report.meta())
