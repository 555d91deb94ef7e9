"""The rules that make an NFS group one writer: the name of a file in its root, and which member copies a database.

A per-node file has one name, whichever member records it. A database has one *reader* at a time, which states its
progress in a `Turn` on the root. Every member compares that statement with the file and with the records that it knows.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from protocol.composites import RETIRED
from protocol.context import Context
from protocol.fleet import Kind
from protocol.gossip.capabilities import GROUPS, Capabilities
from protocol.gossip.members import Membership
from protocol.names import INDEX_KIND, folder_name, is_folder_path, name_of, node_in
from protocol.replication.lineage import is_from_store, states_of
from protocol.values import Hlc, NodeId, Record

GROUP_MARK = ("group", 1)  # in a record's meta: its origin and the node in its name were in one group

# --- names ---


def name_in_root(ctx: Context, capabilities: Capabilities, kind: Kind, path: str) -> str:
    """Return the name under which this node records a path of its root. A directory's path ends in "/".

    In a group, a per-node file keeps the name that it has, and a new one is named after the first member. Older
    releases refuse a record whose origin is not the node in its name, so each member uses its own name while one runs.
    Raises InvalidNameError.
    """
    members = ctx.fleet.nfs_members(ctx.node) if kind.namespace == "node" else ()
    if not members or capabilities.any_lacks(GROUPS):
        return name_under(ctx.node, kind, path)
    names = [name_under(member, kind, path) for member in members]
    used = [name for name in names if _has_records(ctx, name)]
    newest = {name: state for name in used for state in states_of(ctx, name)[:1]}
    ours = [name for name, state in newest.items() if _is_from_our_root(ctx, state)]
    if ours:  # older releases gave a file one name for each member that recorded it
        return max(ours, key=lambda name: newest[name].order)
    deleted = [name for name in used if name not in newest and _shares_our_root(ctx, node_in(name))]
    if deleted:  # under another name, the file would escape its deletion
        return deleted[0]
    return next(name for name in names if _shares_our_root(ctx, node_in(name)))


def name_under(node: NodeId, kind: Kind, path: str) -> str:
    name = name_of(kind.name, path.removesuffix("/"), node, kind.namespace == "node")
    return folder_name(name) if is_folder_path(path) else name


def _has_records(ctx: Context, name: str) -> bool:
    return bool(ctx.versions(name)) or any(ctx.catalog.below(f"{form}/{name}", 1) for form in (INDEX_KIND, RETIRED))


def _shares_our_root(ctx: Context, node: NodeId) -> bool:
    """A member whose mount has failed writes other files, under its own name."""
    return ctx.writer(node) == ctx.writer(ctx.node)


def _is_from_our_root(ctx: Context, state: Record) -> bool:
    return is_from_store(state, ctx.store) or _shares_our_root(ctx, state.origin)


def marked_for_group(ctx: Context, record: Record) -> Record:
    """Return this node's new record, with `GROUP_MARK` if it has the name of another member."""
    kind = ctx.kind(record.name) if ctx.host.nfs_group else None
    if kind is None or kind.namespace != "node" or node_in(record.name) == ctx.node:
        return record
    return replace(record, meta=tuple(sorted({*record.meta, GROUP_MARK})))


def may_have_written(members: Membership, record: Record) -> bool:
    """Whether the origin of a per-node record was entitled to its name.

    A record with `GROUP_MARK` must outlast a change of the groups, and its origin's departure. Only listed hosts form
    groups, so the mark does not entitle a rental.
    """
    ctx = members.ctx
    origin = record.origin
    if ctx.fleet.owns(origin, record.name):
        return True
    is_unlisted = origin not in ctx.fleet.hosts and members.row(origin) is not None
    shares_root = ctx.writer(origin) == ctx.writer(node_in(record.name))
    return GROUP_MARK in record.meta and (shares_root or not is_unlisted)


# --- databases ---


@dataclass(frozen=True, slots=True)
class Turn:
    """A member's statement that it copies a database, and how far it has come.

    A *stamp* is the newest modification time of the database and its WAL. It comes from the file server, so the clocks
    of the members do not matter.
    """

    reader: NodeId
    stamp_ns: int  # the reader saw this stamp before it began to read
    hlc: Hlc | None = None  # the record with that read's content; 0 for a deleted database, None before the read
    is_settled: bool = False  # the stamp was old at the read, so that any later write has changed it
    writer: NodeId = ""  # the last member that has seen a program on its own host write the database
    is_writing: bool = False  # the reader has seen that just now


def covers(turn: Turn | None, asked_ns: int, present_ns: int, newest_hlc: Hlc) -> bool:
    """Whether the known records have every commit that a database had while its stamp was `asked_ns`.

    `present_ns` is the stamp after the turn was read. A turn beyond that describes a file that has been replaced.
    """
    if turn is None or turn.hlc is None or turn.hlc > newest_hlc or (newest_hlc and not turn.hlc):
        return False
    if turn.stamp_ns == asked_ns:
        return turn.is_settled
    return asked_ns < turn.stamp_ns <= present_ns
