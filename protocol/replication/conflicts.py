"""Siblings: what several writers made under one name. Each writer's last version stays until that writer replaces it.

`NAME` is the newest version of all. When a writer saves a name whose newest version another one made, that version is
recorded as `NAME~<its writer>` as well: same bytes, stamp and origin, in the same commit and the same message, before
the new one. Where nobody could do so, since two wrote in a partition or one of them runs an older release, the
outranked writer does it once it hears of the other, else whoever holds the bytes, after a while, and anybody where all
who hold them are away; until then `retention` drops no such version. Whoever makes such a record makes the same one.

A writer is a node, or all that share a store (see frameworks.py). A machine that took over a node's name without its
files
is another writer (see lineage.py). A sibling has no path and is never broadcast; for
retention, repair and deletes it is a name like any other, which is why released agents keep it too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.context import Context
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import Membership
from protocol.names import name_apart
from protocol.replication.lineage import descends
from protocol.replication.removals import removed_of
from protocol.values import CONFLICT_OF, SPACE_MARK, Batch, Record, RecordKey, Rows, State

WRITER_MS = 10_000  # a writer that has heard of the newer version has named its own by then
LABELS_MAX = 9  # numbered names for a writer's versions of one name; further ones are named by their stamps
LACKING_MAX = 100_000  # versions without a name of their own that are timed; the rest waits for its turn


def set_apart(record: Record, label: str) -> Record:
    """The same version under a name of its own."""
    meta = {**dict(record.meta), CONFLICT_OF: record.name}
    return replace(record, name=name_apart(record.name, label), meta=tuple(sorted(meta.items())))


def apart_sentence(sibling: Record) -> str:
    """Where a version is from now on, and how it goes."""
    stays = f"the version by {sibling.origin} is kept as {sibling.name}, until `spore rm '{sibling.name}'`"
    return f"{sibling.conflict_of} now has another version; {stays}"


def are_kept(ctx: Context, name: str) -> bool:
    """Whether each writer's last version of this name is kept: not of kinds that are handed over."""
    kind = ctx.kind(name)
    return kind is not None and not kind.handover and not name.startswith(f"{RESERVED_KIND}/")


def continues(ctx: Context, newer: Record, version: Record) -> bool:
    """Whether `newer` is a later version of the same writer. What a scan found without history ranks below all that was
    written, however young its file is: only what was written after that file continues it."""
    if newer.order <= version.order or ctx.writer(newer.origin) != ctx.writer(version.origin):
        return False
    if not descends(newer, version):
        return False
    if version.hlc >= SCANNED_MAX or newer.hlc < SCANNED_MAX:
        return True
    return stamp_ms(newer.hlc) // 1000 > version.hlc


def outranked(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """Of all versions of a name, the newest first: those that nothing continues, and that have no name of their own."""
    if len(versions) < 2 or not are_kept(ctx, versions[0].name):
        return []
    live = [version for version in versions if version.state is State.LIVE]
    return [
        version
        for version in live
        if version.digest != versions[0].digest  # its bytes have a name
        and not any(continues(ctx, newer, version) for newer in live)
        and not is_meant(ctx, versions, version)
        and conflict_of(ctx, version) is None
    ]


def is_meant(ctx: Context, versions: Sequence[Record], version: Record) -> bool:
    """Whether a delete of its name means a version: the one that it names, and older ones of the same writer. Whoever
    deleted the name may not have heard of any other. A version may have been removed alone, too."""
    if version in removed_of(versions):
        return True
    tombstones = (
        tombstone for tombstone in versions if tombstone.state is State.DELETED and tombstone.order > version.order
    )
    return any(_means(ctx, tombstone, versions, version) for tombstone in tombstones)


def _means(ctx: Context, tombstone: Record, versions: Sequence[Record], version: Record) -> bool:
    if tombstone.deletes(version.digest) and SPACE_MARK not in tombstone.meta:
        return True
    if tombstone.deleted_version is None:  # then it means all, unless what it names is known, and is another
        return not any(tombstone.deletes(known.digest) for known in versions)
    stamp, origin = tombstone.deleted_version
    return version.hlc <= stamp and ctx.writer(version.origin) == ctx.writer(origin) and descends(tombstone, version)


def lacking(ctx: Context, versions: Sequence[Record]) -> list[Record]:
    """The siblings that are still to be recorded, of all versions of a name, the newest first."""
    return [set_apart(version, _label(ctx, version)[0]) for version in outranked(ctx, versions)]


def conflict_of(ctx: Context, version: Record) -> Record | None:
    """This version, or a later one of its writer, under the name of its own; or its delete there."""
    return _label(ctx, version)[1]


def _label(ctx: Context, version: Record) -> tuple[str, Record | None]:
    """Under which label a version gets a name of its own, and what stands for it there already: that of its writer, or
    a numbered one, if a delete of another version has that name, a user's own artifact, or what neither continues."""
    writer = ctx.writer(version.origin)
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
    """Under which names our log may answer for a version: it was accepted under the first one."""
    return (record, replace(record, name=record.conflict_of, meta=())) if record.conflict_of else (record,)


def is_void(ctx: Context, record: Record) -> bool:
    """Whether it is a sibling that was recorded while a user deleted those very bytes, and nobody has them any more."""
    if not record.conflict_of or ctx.catalog.holdings(record.digest):
        return False
    tombstones = (version for version in ctx.versions(record.conflict_of) if version.state is State.DELETED)
    return any(tombstone.hlc > record.hlc and tombstone.deletes(record.digest) for tombstone in tombstones)


class ConflictCopies:
    """Names what nobody has named: looked at by `retention`, name by name, until none is lacking."""

    def __init__(self, ctx: Context, members: Membership, tell: Callable[[Rows], None]) -> None:
        self.ctx = ctx
        self.members = members
        self.tell = tell
        self._since_ms: dict[RecordKey, int] = {}

    def on_record(self, record: Record) -> None:
        """A version that this node wrote has a name of its own now: its user is told."""
        if record.conflict_of and record.origin == self.ctx.node:
            self.ctx.report("info", "set_apart", apart_sentence(record))

    def complete(self, versions: Sequence[Record]) -> bool:
        """Record the siblings that it is our turn to record; whether none is lacking then."""
        missing = lacking(self.ctx, versions)
        ours = [sibling for sibling in missing if self._is_our_turn(sibling)]
        if ours:
            rows = Rows(tuple(ours))
            self.ctx.commit(Batch(rows), lambda: self.tell(rows), lambda error: None)  # else found lacking again
        return not missing

    def _is_our_turn(self, sibling: Record) -> bool:
        if self.ctx.writer(sibling.origin) == self.ctx.writer(self.ctx.node):
            return True
        if len(self._since_ms) >= LACKING_MAX:
            self._since_ms.clear()
        since_ms = self._since_ms.setdefault(sibling.key, self.ctx.now_ms)
        if self.ctx.now_ms - since_ms < WRITER_MS or not (self.ctx.states(sibling.digest) or self._is_away(sibling)):
            return False
        del self._since_ms[sibling.key]
        return True

    def _is_away(self, sibling: Record) -> bool:
        """Whether nobody who is there has its bytes. They may come back with their machine, or never."""
        holders = self.ctx.catalog.holdings(sibling.digest)
        return bool(holders) and not self.ctx.excluded and not any(self.members.is_alive(h.node) for h in holders)
