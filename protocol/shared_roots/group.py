"""The rules that make an NFS group one writer: the name of a file in its root, and which member copies a database.

A per-node file has one name, whichever member records it. A database has one *reader* at a time, which states its
progress in a `Turn` on the root. Every member compares that statement with the file and with the records that it knows.
"""

from dataclasses import dataclass, replace

from protocol.composites import RETIRED
from protocol.context import Context
from protocol.fleet import Kind
from protocol.gossip.members import Membership
from protocol.names import INDEX_KIND, folder_name, is_folder_path, name_of, node_in
from protocol.retention.versions.lineage import is_from_store, states_of
from protocol.values import Hlc, NodeId, Record

GROUP_MARK = ("group", 1)  # in a record's meta: its origin and the node in its name were in one group
TAKEOVER_SECONDS = 3.0  # the host that writes a database takes the turn, and a reader notices a change, within this

# --- names ---


def name_in_root(ctx: Context, kind: Kind, path: str) -> str:
    """Return the name under which this node records a path of its root. A directory's path ends in "/".

    In a group, a per-node file keeps the name that it has, also after that member has left. A new one is named after
    the first member. Raises InvalidNameError.
    """
    own = name_under(ctx.node, kind, path)
    if kind.namespace != "node" or ctx.node not in ctx.fleet.hosts:
        return own
    members = ctx.fleet.nfs_members(ctx.node)
    nodes = dict.fromkeys([*members, *ctx.writers.nodes_on(ctx.store)])
    if not nodes.keys() - {ctx.node}:
        return own
    names = [name_under(node, kind, path) for node in nodes]
    used = [name for name in names if _has_records(ctx, name)]
    newest = {name: state for name in used for state in states_of(ctx, name)[:1]}
    if members:
        ours = [name for name, state in newest.items() if _is_from_our_root(ctx, state)]
    else:  # without a declared group, another node with our store may have a copy of the root
        ours = [name for name, state in newest.items() if name == own or _is_ours_to_continue(ctx, state)]
    if ours or not members:  # older releases gave a file one name for each member that recorded it
        return max(ours, key=lambda name: newest[name].order, default=own)
    deleted = [name for name in used if name not in newest]  # under another name, the file would escape its deletion
    return next(name for name in (*deleted, *names) if ctx.is_our_writer(node_in(name)))


def _is_ours_to_continue(ctx: Context, state: Record) -> bool:
    """Whether a member has already written a state of this root under the name of another."""
    return GROUP_MARK in state.meta and _is_from_our_root(ctx, state)


def may_use_name(ctx: Context, name: str) -> bool:
    """Whether this node may record a name of a per-node kind."""
    is_former_members = ctx.node in ctx.fleet.hosts and ctx.is_our_writer(node_in(name))
    return ctx.fleet.owns(ctx.node, name) or is_former_members


def name_under(node: NodeId, kind: Kind, path: str) -> str:
    name = name_of(kind.name, path.removesuffix("/"), node, kind.namespace == "node")
    return folder_name(name) if is_folder_path(path) else name


def _has_records(ctx: Context, name: str) -> bool:
    return bool(ctx.versions(name)) or any(ctx.catalog.below(f"{form}/{name}", 1) for form in (INDEX_KIND, RETIRED))


def _is_from_our_root(ctx: Context, state: Record) -> bool:
    return is_from_store(state, ctx.store) or ctx.is_our_writer(state.origin)


def marked_for_group(ctx: Context, record: Record) -> Record:
    """Return this node's new record, with `GROUP_MARK` if it has the name of another member."""
    kind = ctx.kind(record.name)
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
    shares_root = ctx.is_same_writer(origin, node_in(record.name))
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


def covers(turn: Turn | None, asked_ns: int, present_ns: int, newest: Record | None) -> bool:
    """Whether a database's newest known state has every commit that the file had while its stamp was `asked_ns`.

    `present_ns` is the stamp after the turn was read. A turn beyond that describes a file that has been replaced.
    """
    if turn is None or not _is_reached(turn, newest):
        return False
    if turn.stamp_ns == asked_ns:
        return turn.is_settled
    return asked_ns < turn.stamp_ns <= present_ns


def _is_reached(turn: Turn, newest: Record | None) -> bool:
    """Only the reader's own later records count. A former reader may have finished an older copy late."""
    if newest is None or not turn.hlc:
        return newest is None and turn.hlc == 0
    return newest.hlc == turn.hlc or (newest.hlc > turn.hlc and newest.origin == turn.reader)


@dataclass(frozen=True, slots=True)
class Vacancy:
    """The facts from which a member decides whether to take a database's turn."""

    turn: Turn | None
    stamp_ns: int
    is_reader_up: bool  # it is alive, in the group and on this root
    is_writer: bool  # this member's programs have just written the database
    is_snapshot_host: bool  # and no other member is known to write it
    is_covered: bool
    is_next: bool  # this member takes a vacant turn; if all did, each would begin a copy
    is_requested: bool  # a safety check waits
    behind_seconds: float  # since a stamp that the records have not reached
    quiet_seconds: float  # since the stamp has changed


def should_take_turn(facts: Vacancy) -> bool:
    turn = facts.turn
    is_readers_file = facts.is_reader_up and turn is not None and turn.is_writing
    if facts.is_writer or facts.is_snapshot_host:
        return not is_readers_file
    if facts.is_covered:
        return False
    is_quiet = facts.quiet_seconds >= TAKEOVER_SECONDS
    is_candidate = facts.is_next or facts.is_requested
    if turn is None:
        return is_candidate and facts.behind_seconds >= TAKEOVER_SECONDS
    if not facts.is_reader_up:
        return is_candidate and is_quiet
    is_unnoticed = turn.is_settled and turn.stamp_ns != facts.stamp_ns
    return is_unnoticed and is_quiet and facts.is_requested
