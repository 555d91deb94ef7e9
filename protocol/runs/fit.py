"""Compares the size and frequency of a run's saves with the uplink, the holders' space and a guest's quota."""

from dataclasses import dataclass
from enum import StrEnum

from protocol.fleet import WATCH_KIND
from protocol.replication.only_copies import is_last_resort, room_bytes
from protocol.streams.summary import stream_of
from protocol.streams.view import StreamView
from protocol.values import Digest, NodeId, StoreId

SAVES_NEEDED = 2  # the durable save stays until the next one is durable


class Resource(StrEnum):
    LIMIT = "limit"
    LINK = "link"
    SPACE = "space"
    QUOTA = "quota"


@dataclass(frozen=True, slots=True)
class Capacity:
    """The resources that a run's saves can use. None means unlimited or unknown."""

    limit_bytes_per_second: int | None = None
    link_bytes_per_second: int | None = None  # measured while no limit delayed the upload
    space_bytes: int | None = None  # see `space_for`
    quota_bytes: int | None = None


@dataclass(frozen=True, slots=True)
class Shortage:
    """`needed` and `available` are bytes per second for the limit and the link, and otherwise bytes."""

    resource: Resource
    needed: int
    available: int


def shortages(save_bytes: int, interval_ms: int, capacity: Capacity, hosts: int = 1) -> list[Shortage]:
    """Return the resources that are too small. Each of the `hosts` sends its share of a save once."""
    rate = save_bytes * 1000 // (interval_ms * max(1, hosts)) if interval_ms else 0
    needs = (
        (Resource.LIMIT, rate, capacity.limit_bytes_per_second),
        (Resource.LINK, rate, capacity.link_bytes_per_second),
        (Resource.SPACE, SAVES_NEEDED * save_bytes, capacity.space_bytes),
        (Resource.QUOTA, SAVES_NEEDED * save_bytes, capacity.quota_bytes),
    )
    return [Shortage(resource, needed, has) for resource, needed, has in needs if has is not None and needed > has]


def space_for(view: StreamView, run: str, writer: NodeId) -> int | None:
    """Return how many bytes of a run the other nodes can store with all copies, including those that it has there.

    Returns None if too few of them are up, because space is then not the obstacle.
    """
    members, fleet = view.members, view.ctx.fleet
    own = members.current_row(writer)
    stored = _stored_bytes(view, run)
    copies = view.ctx.policy_copies(fleet.kind(WATCH_KIND), writer)
    spaces: dict[StoreId, int] = {}
    for row in (*members.alive.values(), members.own):
        is_guest = row.node == view.ctx.node and view.ctx.scope is not None
        if row.excluded or is_guest or not row.capacity_bytes or (own is not None and row.store == own.store):
            continue
        routing = fleet.routing_for(row.node)
        is_open = row.accepting or (copies == 1 and is_last_resort(members, row))
        free_bytes = room_bytes(row, routing, is_only_copy=copies == 1)
        space = stored.get(row.store, 0) + (max(0, free_bytes) if is_open else 0)
        spaces[row.store] = space if routing.max_bytes is None else min(space, routing.max_bytes)
    return with_copies(list(spaces.values()), copies) if 0 < copies <= len(spaces) else None


def with_copies(spaces: list[int], copies: int) -> int:
    """Return the most bytes that fit if each needs `copies` different stores. No store can take more than one copy."""
    largest_first = sorted(spaces, reverse=True)
    return min(sum(largest_first[skipped:]) // (copies - skipped) for skipped in range(copies))


def _stored_bytes(view: StreamView, run: str) -> dict[StoreId, int]:
    sizes: dict[Digest, int] = {}
    for stream in view.names(stream_of(run)) if run else ():
        for epoch in view.epochs(stream).values():
            sizes.update({record.digest: record.size for record in epoch.records.values()})
    stored: dict[StoreId, int] = {}
    for digest, size in sizes.items():
        for store in view.stores_of(digest):
            stored[store] = stored.get(store, 0) + size
    return stored
