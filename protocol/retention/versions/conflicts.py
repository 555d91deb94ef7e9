"""Conflict copies: if several writers use one name, each writer's last version is kept until that writer replaces it.

`NAME` is the newest version of all. When a writer saves over another writer's version, that version is also recorded as
`NAME~<its writer>`, with the same data, timestamp and origin, in the same commit and message and before the new one.

That is impossible if the writers were partitioned. The outranked writer then creates the conflict copy when it learns
of the newer version. After a delay any holder does, or any node if all holders are down.
All create the identical record, and `retention` keeps the version until it exists.

A writer is a node, or all nodes that share a store (see `shared_roots.writers`). A replacement machine with the same
node name is a different writer (see lineage.py). A conflict copy has a path only in a per-node kind. Retention,
repair and deletes treat it like any other name.

A version that its successor's host had at the path may need no conflict copy (see causality.py).
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from protocol import shell
from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.composites import artifact_name, is_index
from protocol.context import Context
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.names import name_apart
from protocol.replication import withholding
from protocol.replication.causality import has_seen
from protocol.retention.versions.lineage import (
    descends,
    is_from_store,
    is_per_node_file,
    kept_label,
    session_of,
    states_of,
)
from protocol.retention.versions.removals import removed_of
from protocol.values import (
    CONFLICT_OF,
    DELETED_BYTES,
    OPEN_MARK,
    SNAPSHOT_MARK,
    SPACE_MARK,
    TORN_MARK,
    Digest,
    Record,
    RecordKey,
    Rows,
    State,
    sorted_meta,
    text_in,
)

WRITER_MS = 10_000  # by then, a writer that knows of the newer version has created its own conflict copy
SUCCESSOR_MS = 300_000  # by then, a replacement whose clock is behind has recorded its live files again
UNTIL = "protected_until"  # a meta field of a copy that is kept only for a time, in Unix ms (see protected_copies.py)
LABELS_MAX = 9  # numbered labels per writer and name; further conflict copies are labelled by timestamp
LACKING_MAX = 100_000  # missing conflict copies with a running timer; above this, the timers restart


def set_apart(record: Record, label: str) -> Record:
    """Return the record of a version's conflict copy, `NAME~<label>`."""
    meta = {**dict(record.meta), CONFLICT_OF: record.name}
    return replace(record, name=name_apart(record.name, label), meta=sorted_meta(meta))


def set_all_apart(ctx: Context, labelled: Sequence[tuple[Record, str]]) -> list[Record]:
    """Return a copy of each version. A label's time gets a number if a copy of other content has that name.

    Two versions can be from one second. Under one name, retention would delete the older one.
    """
    copies: list[Record] = []
    for version, label in labelled:
        time, separator, end = label.partition("~")
        copy = set_apart(version, label)
        number = 1
        while _is_name_taken(ctx, copy, copies):
            number += 1
            copy = set_apart(version, f"{time}-{number}{separator}{end}")
        if number > 1:
            why = f"{name_apart(version.name, label)} has other content, so the new copy is named {copy.name}"
            ctx.report("warning", "begun_anew", why)
        copies.append(copy)
    return copies


def _is_name_taken(ctx: Context, copy: Record, earlier: Sequence[Record]) -> bool:
    """Whether a copy's name has other content, a kept stream, or the tombstone of other content."""
    others = [each for each in earlier if each.name == copy.name]
    others += [*ctx.versions(copy.name), *states_of(ctx, copy.name)]
    return bool(others) and not any(each.digest == copy.digest or each.deletes(copy.digest) for each in others)


def describe_conflict_copy(copy: Record) -> str:
    """Return a log message that says where a version is kept and how to delete it."""
    remove = shell.command("spore", "rm", copy.name)
    stays = f"the version by {copy.origin} is kept as {copy.name}, until `{remove}`"
    return f"{copy.conflict_of} now has another version; {stays}"


def are_kept(ctx: Context, name: str) -> bool:
    """Whether a name gets conflict copies. Control records, and kinds with the `handover` option, do not."""
    kind = ctx.kind(name)
    return kind is not None and not kind.handover and not name.startswith(f"{RESERVED_KIND}/")


def continues(ctx: Context, newer: Record, version: Record) -> bool:
    """Whether `newer` succeeds `version`: the same writer wrote it later, and knew of `version`.

    A file found by a scan ranks low however new it is, so only a write after its mtime succeeds it.
    """
    if newer.order <= version.order or not ctx.is_same_writer(newer.origin, version.origin):
        return False
    if not descends(newer, version):
        return False
    if version.hlc >= SCANNED_MAX or newer.hlc < SCANNED_MAX:
        return True
    return stamp_ms(newer.hlc) // 1000 > version.hlc


def succeeds(ctx: Context, newer: Record, version: Record) -> bool:
    """Whether `newer` continues `version`, or is another writer's change of it."""
    return continues(ctx, newer, version) or (newer.order > version.order and has_seen(newer, version))


def outranked(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return other writers' overwritten versions that still lack a conflict copy. `versions` is newest first."""
    if len(versions) < 2 or not are_kept(ctx, versions[0].name):
        return []
    live = [version for version in versions if version.state is State.LIVE]
    return [
        version
        for version in live
        if version.digest != versions[0].digest  # otherwise the name still has its data
        and not any(succeeds(ctx, newer, version) for newer in live)
        and not is_meant(ctx, versions, version)
        and conflict_of(ctx, version) is None
    ]


def is_meant(ctx: Context, versions: Sequence[Record], version: Record) -> bool:
    """Whether a delete covers a version, or the version was removed individually.

    A tombstone covers the version that it names, and those that this version succeeds. The deleter may not have known
    others.
    """
    if version in removed_of(versions):
        return True
    tombstones = (v for v in versions if v.state is State.DELETED and v.order > version.order)
    return any(_means(ctx, tombstone, versions, version) for tombstone in tombstones)


def _means(ctx: Context, tombstone: Record, versions: Sequence[Record], version: Record) -> bool:
    if (tombstone.deletes(version.digest) and SPACE_MARK not in tombstone.meta) or has_seen(tombstone, version):
        return True
    if tombstone.deleted_version is None:  # from an older release: it covers all, unless it names other known data
        return not any(tombstone.deletes(known.digest) for known in versions)
    stamp, origin = tombstone.deleted_version
    return version.hlc <= stamp and ctx.is_same_writer(version.origin, origin) and descends(tombstone, version)


def lacking(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Return the conflict copies still to be recorded. `versions` has all of a name, newest first."""
    return _conflict_copies(ctx, outranked(ctx, versions))


def _conflict_copies(ctx: Context, conflicting: Sequence[Record]) -> list[Record]:
    return [copy_of(ctx, version) for version in conflicting if not _would_hide_stored_version(ctx, version)]


def copy_of(ctx: Context, version: Record) -> Record:
    return set_apart(version, _label(ctx, version)[0])


def _would_hide_stored_version(ctx: Context, version: Record) -> bool:
    """Whether a predecessor's version never left its machine, and its copy would outrank that of one that did."""

    def is_stored(record: Record) -> bool:
        holders = (holding.node for holding in ctx.catalog.holdings(record.digest))
        return bool(ctx.places(record.digest)) or any(holder != record.origin for holder in holders)

    if not _is_labelled_by_session(ctx, version) or is_stored(version):
        return False
    label = kept_label(version)
    others = [*ctx.versions(version.name), *ctx.versions(name_apart(version.name, label))]
    return any(session_of(other) == label and is_stored(other) for other in others)


def _is_labelled_by_session(ctx: Context, version: Record) -> bool:
    return bool(session_of(version)) and is_per_node_file(ctx, version.name)


def is_delivered(ctx: Context, copy: Record) -> bool:
    """Whether a conflict copy is delivered like any file of its kind, because no newer version has its data.

    That holds for a per-node file, unless it was withheld or only protects a version for some days. The origin of a
    torn copy states it.
    """
    if withholding.WITHHELD_MARK in copy.meta or UNTIL in dict(copy.meta):
        return withholding.DELIVERED_MARK in copy.meta
    return is_per_node_file(ctx, copy.name)


def conflict_of(ctx: Context, version: Record) -> Record | None:
    """Return the conflict copy of this version or of a later one by its writer, or the tombstone of that copy."""
    labelled = _label(ctx, version)[1]
    if labelled is not None:
        return labelled
    # An earlier label becomes free when its tombstone is dropped, and the copy may have a later one.
    return next((copy for copy in exact_copies_of(ctx, version) if ctx.current(copy.name) == copy), None)


def exact_copies_of(ctx: Context, version: Record) -> list[Record]:
    """Return the conflict copies of exactly this version, under any label."""
    if version.kind == RESERVED_KIND:
        return []  # control records have none, and the lookup by their common digest would read hundreds
    copies = (record for record in ctx.catalog.sharers(version.digest) if record.conflict_of == version.name)
    return [copy for copy in copies if (copy.hlc, copy.origin) == (version.hlc, version.origin)]


def _label(ctx: Context, version: Record) -> tuple[str, Record | None]:
    """Return the suffix for a version's conflict copy `NAME~suffix`, and the record of that copy if it exists.

    The suffix is the writer's name, or its session in a per-node kind. It gets a number if that name is taken by the
    tombstone of another version, by a user's artifact, or by an unrelated version.
    """
    writer = kept_label(version) if _is_labelled_by_session(ctx, version) else ctx.writer(version.origin)
    numbered = (f"{writer}~{number}" for number in range(2, LABELS_MAX + 1))
    for label in (writer, *numbered, f"{writer}~{version.hlc}"):
        there = ctx.current(name_apart(version.name, label))
        if there is None:
            return label, None
        if there.state is State.DELETED:
            if there.deletes(version.digest):
                return label, there
            if there.order < version.order:
                return label, None
        elif there.conflict_of == version.name:
            if there.digest == version.digest or continues(ctx, there, version):
                return label, there
            if continues(ctx, version, there):
                return label, None
    return label, None


def logged_as(record: Record) -> tuple[Record, ...]:
    """Return the records under which our WAL may list a version: for a conflict copy, also its original name."""
    return (record, replace(record, name=record.conflict_of, meta=())) if record.conflict_of else (record,)


def is_void(ctx: Context, record: Record) -> bool:
    """Whether this is a conflict copy of data that a user has deleted and that no node stores any more."""
    if not record.conflict_of or ctx.catalog.holdings(record.digest):
        return False
    tombstones = (version for version in ctx.versions(record.conflict_of) if version.state is State.DELETED)
    return any(tombstone.hlc > record.hlc and tombstone.deletes(record.digest) for tombstone in tombstones)


def deletes_copy_of_kept_version(ctx: Context, tombstone: Record) -> bool:
    """Whether a tombstone deletes the conflict copy of a version that is still in the history of its own name.

    Without that tombstone, the version would get a conflict copy again.
    """
    try:
        digest = bytes.fromhex(text_in(tombstone.meta, DELETED_BYTES))
    except ValueError:
        return False
    originals = [each for each in ctx.catalog.sharers(digest) if each.name != tombstone.name and not each.conflict_of]
    return any((each.hlc, each.origin) == tombstone.deleted_version for each in originals)


def awaits_next_state(members: Membership, state: Record) -> bool:
    """Whether a running machine's live file ranks below a predecessor's, whose clock was ahead.

    That machine is about to record the file again. A copy of this state would deliver its content twice.
    """
    is_live_file = is_index(state.name) or SNAPSHOT_MARK in state.meta or OPEN_MARK in state.meta
    row = members.current_row(state.origin)
    if not is_live_file or state.hlc < SCANNED_MAX or row is None or not is_from_store(state, row.store):
        return False
    if not members.is_alive(state.origin):
        return False
    states = states_of(members.ctx, artifact_name(state.name))
    above = (other for other in states if other.origin == state.origin and other.order > state.order)
    return any(not is_from_store(other, row.store) and not descends(other, state) for other in above)


class ConflictCopies:
    """Creates missing conflict copies. `retention` calls it for each name until none is missing."""

    def __init__(self, ctx: Context, members: Membership, tell: Callable[[Rows], None]) -> None:
        self.ctx = ctx
        self.members = members
        self.tell = tell
        self._since_ms: dict[RecordKey, int] = {}

    def on_record(self, record: Record) -> None:
        if not record.conflict_of or record.origin != self.ctx.node or TORN_MARK in record.meta:
            return
        if withholding.WITHHELD_MARK in record.meta:
            self.ctx.report("warning", "set_apart", withholding.describe(self.ctx, record))
        elif UNTIL not in dict(record.meta):
            self.ctx.report("info", "set_apart", describe_conflict_copy(record))

    def complete(self, conflicting: Sequence[Record], lost: Collection[Digest]) -> bool:
        """Create the conflict copies of `outranked` versions if this node is responsible. Returns True if none is due.

        Content that is `lost` gets none, because it could outrank its writer's copy of content that still exists.
        """
        missing = _conflict_copies(self.ctx, conflicting)
        ours = [copy for copy in missing if copy.digest not in lost and self._is_our_turn(copy)]
        if ours:
            rows = Rows(tuple(ours))
            self.ctx.commit_and_tell(rows, self.tell, lambda error: None)  # retried at the next check
        return not missing

    def _is_our_turn(self, conflict_copy: Record) -> bool:
        is_writer = self.ctx.is_our_writer(conflict_copy.origin)
        may_be_needless = awaits_next_state(self.members, replace(conflict_copy, name=conflict_copy.conflict_of))
        if is_writer and not may_be_needless:
            return True
        if len(self._since_ms) >= LACKING_MAX:
            self._since_ms.clear()
        since_ms = self._since_ms.setdefault(conflict_copy.key, self.ctx.now_ms)
        too_early = self.ctx.now_ms - since_ms < (SUCCESSOR_MS if may_be_needless else WRITER_MS)
        if too_early or not (is_writer or self.ctx.states(conflict_copy.digest) or self._is_away(conflict_copy)):
            return False
        del self._since_ms[conflict_copy.key]
        return True

    def _is_away(self, conflict_copy: Record) -> bool:
        """Whether all holders of a version are down, perhaps permanently."""
        holders = self.ctx.catalog.holdings(conflict_copy.digest)
        return bool(holders) and not self.ctx.excluded and not any(self.members.is_alive(h.node) for h in holders)
