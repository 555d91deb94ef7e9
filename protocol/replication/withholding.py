"""Decides which local files must not become the newest version of their name.

| the file | its record |
|---|---|
| is on a node that is not among the kind's `publishers` | the conflict copy `NAME~<writer>` |
| is cut off, and the name has a whole version | the conflict copy `NAME~<writer>~incomplete` |
| was copied while open or changing, and so may be torn | the conflict copy `NAME~<writer>~incomplete` |
| is a symlink to a replica, or to a version that another writer has replaced | none: its content has one |

The origin decides, so other nodes see only ordinary conflict copies. A cut-off file has its own label, because it
must not succeed its writer's last whole version either.

If the origin knows no whole version, its cut-off file gets the name, with `CUT_MARK`. If one exists after all, the
other nodes keep that at the name's path (`is_passed_over`). An NFS group's cut-off file never gets the path there.

In a per-node kind, a torn copy is `NAME~incomplete`, and consumers get a plain file with that name. A companion, such
as the log `x.db.wal` of an open `x.db`, becomes `x.db~incomplete.wal`, where its program looks for it beside that file.
See torn_copies.py for how long such a copy stays.
"""

from collections.abc import Sequence
from dataclasses import replace

from protocol import shell
from protocol.context import Context
from protocol.events import Put
from protocol.fleet import ROLE_DEFAULT, Kind
from protocol.names import INCOMPLETE, called, is_composite, is_folder, name_apart, path_in
from protocol.placement.ranking import wanted_by_role
from protocol.replication.speculative import rank_alias
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.retention.versions.removals import standing, standing_of
from protocol.values import (
    CONFLICT_OF,
    LINK_MARK,
    NO_DIGEST,
    OPEN_MARK,
    STAND_IN,
    TORN_MARK,
    Place,
    Record,
    State,
    text_in,
)

CUT_MARK = ("cut", 1)  # in a record's meta: the check of the file's format failed
WITHHELD_MARK = ("withheld", 1)  # in a conflict copy's meta: it never was a version of the original name
COMPANION_MARK = ("companion", 1)  # beside `TORN_MARK`: the file whose name lacks the last extension was open too
DELIVERED_MARK = ("delivered", 1)  # in a torn copy's meta: the consumers of its kind get a plain file of it


def may_publish(ctx: Context, kind: Kind | None) -> bool:
    """Whether this node's files may become newest versions.

    Any node on a shared root may ingest a file there, so one publisher among them is enough.
    """
    if kind is None or not kind.publishers or ctx.host.role in kind.publishers:
        return True
    hosts = (*ctx.fleet.hosts.values(), *ctx.fleet.joined.values())
    return any(ctx.is_our_writer(host.name) for host in hosts if host.role in kind.publishers)


def recorded_as(ctx: Context, name: str) -> str:
    """Return the name under which this node's whole files of a name are recorded."""
    return name if may_publish(ctx, ctx.kind(name)) else _copy_name(ctx, name, is_cut=False)


def own_copies(ctx: Context, name: str) -> list[Record]:
    """Return this writer's conflict copies of a name: the whole ones first, and the newest first among those."""
    versions = [*ctx.versions(_copy_name(ctx, name, is_cut=False)), *ctx.versions(_copy_name(ctx, name, is_cut=True))]
    return [version for version in versions if version.conflict_of == name and TORN_MARK not in version.meta]


def torn_name(ctx: Context, name: str, is_companion: bool = False) -> str:
    """Return the name under which this node's torn copies of a name are recorded."""
    stem = name.rpartition(".")[0] if is_companion else name
    label = INCOMPLETE + name.removeprefix(stem)
    short_name = name_apart(stem, label)
    is_users_name = any(TORN_MARK not in version.meta for version in standing_of(ctx, short_name))
    if _delivers_torn_copies(ctx, name) and not is_users_name:
        return short_name
    return name_apart(stem, f"{ctx.writer(ctx.node)}~{label}")


def _delivers_torn_copies(ctx: Context, name: str) -> bool:
    kind = ctx.kind(name)
    return kind is not None and kind.namespace == "node" and may_publish(ctx, kind)


def _copy_name(ctx: Context, name: str, is_cut: bool) -> str:
    writer = ctx.writer(ctx.node)
    return name_apart(name, f"{writer}~{INCOMPLETE}" if is_cut else writer)


# --- the record of a put ---


def redirected(ctx: Context, put: Put) -> Put:
    """Return the put of a conflict copy if the file must not become the newest version, else the same put."""
    if TORN_MARK in put.meta:
        return _as_torn_copy(ctx, put)
    is_cut = CUT_MARK in put.meta
    replaces_whole = is_cut and has_whole(ctx.versions(put.name))
    if may_publish(ctx, ctx.kind(put.name)) and not replaces_whole:
        return put
    if is_composite(put.name) or text_in(put.meta, CONFLICT_OF):
        return put
    meta = (*put.meta, (CONFLICT_OF, put.name), WITHHELD_MARK)
    return replace(put, name=_copy_name(ctx, put.name, is_cut), meta=meta, known=True)


def _as_torn_copy(ctx: Context, put: Put) -> Put:
    """Return the put of a torn copy.

    It goes to the holders of the file's earlier copies and speculative upload, which have its unchanged chunks.
    """
    fields = dict((*put.meta, (CONFLICT_OF, put.name), (STAND_IN, rank_alias(put.name)), OPEN_MARK, WITHHELD_MARK))
    if _delivers_torn_copies(ctx, put.name):
        fields.update([DELIVERED_MARK])
    name = torn_name(ctx, put.name, COMPANION_MARK in put.meta)
    return replace(put, name=name, meta=tuple(fields.items()), known=True)


def existing_record(ctx: Context, put: Put) -> Record | None:
    """Return the record that already has a watched file's content, if the file must get no record of its own."""
    if put.place is None or (is_folder(put.name) and LINK_MARK in put.meta):
        return None
    if LINK_MARK in put.meta:
        return _linked_record(ctx, put)
    if may_publish(ctx, ctx.kind(put.name)) or ctx.excluded or put.place.digest == NO_DIGEST:
        return None
    return next((version for version in standing_of(ctx, put.name) if version.digest == put.digest), None)


def _linked_record(ctx: Context, link: Put) -> Record | None:
    """Return a record of a symlink's target, unless the symlink promotes a file that this writer has saved."""
    kind = ctx.kind(link.name)
    sharers = [each for each in ctx.catalog.sharers(link.digest) if not ctx.deleted(each)]
    if kind is None or not sharers:
        return None
    saved_here = [each for each in sharers if ctx.is_our_writer(each.origin) and LINK_MARK not in each.meta]
    received = [each for each in sharers if not ctx.is_our_writer(each.origin) and WITHHELD_MARK not in each.meta]
    if not may_publish(ctx, kind) or (received and not saved_here):
        return sharers[0]
    versions = standing_of(ctx, link.name)
    if not versions or ctx.is_our_writer(versions[0].origin):
        return None  # a writer may take back its own promotion
    saved_hlc = max(each.hlc for each in saved_here or sharers)
    if saved_here and saved_hlc > versions[0].hlc:
        return None  # the target was saved after the other writer's promotion
    was_replaced = any(
        link.name in (each.name, each.conflict_of) and WITHHELD_MARK not in each.meta for each in sharers
    )
    # With `handover`, no conflict copy shows which versions retention has dropped.
    may_be_dropped = kind.handover and len(versions) >= kind.versions
    predates_history = may_be_dropped and saved_hlc < versions[-1].hlc
    return sharers[0] if was_replaced or predates_history else None


def report_ignored_link(ctx: Context, put: Put) -> None:
    """Tell a publisher that its symlink, which gets no record, differs from the file that the other nodes have."""
    newest = ctx.current(put.name)
    if LINK_MARK in put.meta and newest and newest.digest != put.digest and may_publish(ctx, ctx.kind(put.name)):
        why = f"the symlink {put.name} leads to a replica or an earlier model, so other nodes keep their version"
        ctx.report("warning", "not_published", f"{why}; to publish the target, replace the symlink with a copy of it")


def report_undelivered(ctx: Context, put: Put) -> None:
    """Tell a group's member that a cut-off file gets its name, but reaches no program on another node."""
    if CUT_MARK in put.meta and WITHHELD_MARK not in put.meta and ctx.fleet.nfs_members(ctx.node):
        why = "other nodes store it, but do not put it at its path until it is written to its end"
        ctx.report("warning", "not_published", f"{called(put.name)} is cut off or damaged; {why}")


def describe(ctx: Context, copy: Record) -> str:
    """Return a log message that says why a file was withheld, and where it is kept."""
    why = f"the role {ctx.host.role} is not among the `publishers` of the kind {copy.kind}"
    if CUT_MARK in copy.meta:
        why = "it is cut off or damaged"
    kept_name = called(copy.name)
    remove = shell.command("spore", "rm", kept_name)
    kept = f"it is kept as {kept_name}, until `{remove}`"
    return f"this node's {called(copy.conflict_of)} does not become the newest version, because {why}; {kept}"


# --- the file at a name's path ---


def may_be_half_written(ctx: Context, version: Record) -> bool:
    """Whether a version is cut off and comes from an NFS group, whose members cannot see every host's writers.

    Elsewhere the writer has closed the file, so its format may just be another one than its name suggests.
    """
    return CUT_MARK in version.meta and bool(ctx.fleet.nfs_members(version.origin))


def has_whole(versions: Sequence[Record]) -> bool:
    """Whether a name has a version that is not known to be cut off. `versions` is newest first."""
    return any(CUT_MARK not in version.meta for version in standing(versions))


def is_passed_over(version: Record, versions: Sequence[Record]) -> bool:
    """Whether a version is cut off, and a whole version of its name has the path in its place."""
    return CUT_MARK in version.meta and has_whole(versions)


def follows_publishers(ctx: Context, record: Record) -> bool:
    """Whether this node only reads a version's kind, so that its own file does not keep the version from its path."""
    kind = ctx.kind(record.name)
    if kind is None or may_publish(ctx, kind):
        return False
    return wanted_by_role(kind, ctx.host.role) and not ctx.is_our_writer(record.origin)


def is_read_only(ctx: Context, name: str) -> bool:
    """Whether this guest's role wants a name that it may not write. Its own file there goes to the local trash."""
    kind = ctx.kind(name)
    if ctx.scope is None or kind is None or kind.namespace == "node" or ctx.host.role == ROLE_DEFAULT:
        return False
    return wanted_by_role(kind, ctx.host.role) and bool(ctx.scope_refusal(name))


def is_kept(ctx: Context, place: Place, name: str) -> bool:
    """Whether a committed version or conflict copy of a name has a file's content, so that the file can be moved."""
    records = [*ctx.versions(name), *own_copies(ctx, name)]
    matching = (record for record in records if record.state is State.LIVE and record.digest == place.digest)
    return any(ctx.catalog.record(record.key) for record in matching)


def awaits_replacement(ctx: Context, version: Record, newest: Record) -> bool:
    """Whether a reader's file of a version still has the newest one's path, so that the version must stay.

    Dropping it would delete the file before its successor has arrived, or leave a user's copy that cannot be moved.
    """
    if version.digest == newest.digest or newest.conflict_of or not follows_publishers(ctx, newest):
        return False
    path = path_in(version.name)
    return any(place.path.removesuffix("/") == path for place in ctx.places(version.digest))


def is_unfinished_successor(ctx: Context, place: Place, record: Record) -> bool:
    """Whether a user wrote a cut-off file after a version. That file keeps the path: its program may complete it."""
    if place.published:
        return False
    was_overwritten = record.origin == ctx.node and IN_ROOT_MARK in record.meta
    copies = ctx.versions(_copy_name(ctx, record.name, is_cut=True))
    return any(copy.digest == place.digest and (was_overwritten or copy.order > record.order) for copy in copies)
