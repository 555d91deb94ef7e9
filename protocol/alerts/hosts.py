"""Finds a lost host of a run on several hosts. The run's own lease speaks only for the first."""

import json

from protocol.alerts.cluster import is_answering
from protocol.alerts.records import current_below
from protocol.run_states import INTERRUPTED, RUNNING
from protocol.streams.lease_record import LEASES, Lease, lease_of
from protocol.streams.view import StreamView
from protocol.values import NodeId


def lost_host(view: StreamView, run: str, first: NodeId) -> NodeId:
    """Return the node of a host that has disappeared from the job which is running on `first`, or ""."""
    leases = [lease_of(record) for record in current_below(view.ctx, LEASES + run)]
    seats = [(lease, _job_of(lease)) for lease in leases if lease is not None and lease.note]
    jobs = {job for seat, job in seats if job and seat.node == first and seat.state == RUNNING}
    return min([seat.node for seat, job in seats if job in jobs and _is_lost(view, seat)], default="")


def _is_lost(view: StreamView, seat: Lease) -> bool:
    return seat.state == INTERRUPTED or (seat.state == RUNNING and not is_answering(view.members, seat.node))


def _job_of(seat: Lease) -> str:
    """Return the id in a host's note, or "". The seats of earlier jobs stay, and have other ids."""
    try:
        note = json.loads(seat.note)
    except ValueError, RecursionError:
        return ""
    job = note.get("attempt") if isinstance(note, dict) else None
    return job if isinstance(job, str) else ""
