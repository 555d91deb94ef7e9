"""The lease of a run: which attempt may write it, how the last one ended, and with which snapshot.

The lease with the highest timestamp wins on every node, so the timestamp serves as a term. Only a node that has caught
up with the cluster starts a new term, by a large step. Every other write adds one. However often a node that is cut
off rewrites its lease, it therefore stays below any attempt that began meanwhile, and so do its snapshots.

A term comes from its node's clock, so one that nobody has heard of could outrank a later one. An attempt therefore
first announces its term in an ordinary write, and starts it if it still has the lease once a majority has stored that.
The writes of a node that was cut off can replace that announcement, so the run's claim repeats it. A claim has its
node's time as its timestamp, so only a later clock replaces it.
"""

from dataclasses import dataclass

from protocol.clock import COUNTER_BITS, FOLLOWED_MAX, SCANNED_MAX
from protocol.composites import Position
from protocol.context import Context
from protocol.events import Declare
from protocol.fleet import WATCH_KIND
from protocol.names import RESERVED_KIND
from protocol.values import Hlc, NodeId, Record, State, number_in, sorted_meta, text_in

LEASES = f"{RESERVED_KIND}/runs/{WATCH_KIND}/"
CLAIMS = f"{RESERVED_KIND}/run-claims/{WATCH_KIND}/"
TERM = 1_000 << COUNTER_BITS  # one second of timestamps: 65 million writes
RESULT_LEAD = 1 << 10  # generations; far below a term, and above the copies that others restored and watched unseen


@dataclass(frozen=True, slots=True)
class Result:
    """The snapshot that an attempt ended with, or that a user went back to. It is current until the run goes on."""

    position: Position
    above: int  # the highest generation that was known at that time

    @property
    def generation(self) -> int:
        return self.above + RESULT_LEAD


@dataclass(frozen=True, slots=True)
class Lease:
    state: str
    token: str  # random, one for each attempt
    exit_code: int | None = None
    note: str = ""  # for the other hosts of a job
    result: Result | None = None
    node: NodeId = ""
    stamp: Hlc = 0
    announced: Hlc = 0  # the last term that an attempt was about to start

    def is_held_by(self, node: NodeId) -> bool:
        """Whether a node may continue the run without a majority. One whose announced term never began may not."""
        return self.node == node and self.announced <= self.stamp

    def meta(self) -> tuple[tuple[str, str | int], ...]:
        fields: dict[str, str | int] = {"state": self.state, "token": self.token}
        if self.exit_code is not None:
            fields["exit"] = self.exit_code
        if self.note:
            fields["note"] = self.note
        if self.result is not None:
            fields["snapshot"] = str(self.result.position)
            fields["above"] = self.result.above
        if self.announced:
            fields["announced"] = self.announced
        return sorted_meta(fields)


def lease_of(record: Record | None) -> Lease | None:
    if record is None or record.state is not State.LIVE:
        return None
    meta = record.meta
    position = Position.parse(text_in(meta, "snapshot"))
    result = Result(position, number_in(meta, "above", 0)) if position else None
    state, token = text_in(meta, "state"), text_in(meta, "token")
    exit_code, announced = number_in(meta, "exit"), number_in(meta, "announced", 0)
    return Lease(state, token, exit_code, text_in(meta, "note"), result, record.origin, record.hlc, announced)


def current_lease(ctx: Context, run: str) -> Lease | None:
    return lease_of(ctx.current(LEASES + run))


def _last_stamp(ctx: Context, run: str) -> Hlc:
    known = ctx.current(LEASES + run)
    return known.hlc if known else SCANNED_MAX


def next_term(ctx: Context, run: str) -> Hlc:
    """Return the term that an attempt announces. It is above the last one, whether or not that was started."""
    known = current_lease(ctx, run)
    claim = ctx.current(CLAIMS + run)
    highest = known.announced if known else 0
    if claim is not None:
        highest = max(highest, claim.hlc, number_in(claim.meta, "announced", 0))
    announced = min(highest, FOLLOWED_MAX)
    return max(_last_stamp(ctx, run) + TERM, announced + TERM, ctx.now_ms << COUNTER_BITS)


def claimed(ctx: Context, run: str, lease: Lease) -> Declare:
    """Return the event that asks a lease's writer for a sign of life. It keeps the term that the claim repeats."""
    known = ctx.current(CLAIMS + run)
    announced = number_in(known.meta, "announced", 0) if known else 0
    return Declare(0, CLAIMS + run, (("announced", announced), ("lease", lease.stamp)))


def started(run: str, lease: Lease) -> Declare:
    """Return the event that starts the term which a lease has announced."""
    return Declare(0, LEASES + run, lease.meta(), lease.announced)


def written(
    ctx: Context,
    run: str,
    token: str,
    state: str,
    exit_code: int | None = None,
    note: str | None = None,
    result: Result | None = None,
    announced: Hlc | None = None,
) -> Declare:
    """Return the event that writes a lease. It keeps the run's last result and term, and the attempt's last note."""
    known = current_lease(ctx, run) or Lease("", "")
    if note is None:
        note = known.note if known.token == token else ""
    lease = Lease(state, token, exit_code, note, result or known.result, announced=announced or known.announced)
    return Declare(0, LEASES + run, lease.meta(), _last_stamp(ctx, run) + 1)
