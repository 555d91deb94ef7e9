"""Decides whether a user's deletion or move of a file deletes its name everywhere, under `delete: propagate`.

The driver reports each path that it saw a user empty (`Vacated`). The name at that path is deleted if this node may
publish the kind, and if one of these holds for the name's newest version or snapshot:

- It was written in this root. That also applies to an ephemeral node and to a guest. A file that the first scans of
  several roots have found counts as a replica in all of them.
- It only repeats the bytes of this root's original, or adds files to that directory, and this node is persistent.
- It was at that path, this node is persistent, and its role wants the kind. If the file was moved within the root, it
  must have a new name: the user may only have set a replica aside. A kind with `newest` is left out, because spore
  itself empties such paths.

A copy that is kept only for durability therefore deletes nothing. After a move, the old name stays until the new one
is durable. A new file at the path, or a newer version, cancels the deletion.

On a shared root, a per-node file gets another name if another node ingests its next version. That counts as a move.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from typing import NamedTuple

from protocol.clock import HLC_MAX, SCANNED_MAX, stamp_ms
from protocol.composites import artifact_name
from protocol.events import Vacated, Withdrawn
from protocol.links.tables import forget_oldest
from protocol.names import PEERS_FOLDER, called, folder_name, is_composite, is_folder, is_folder_path, kept_name
from protocol.placement.ranking import wanted_by_role
from protocol.replication.causality import contains
from protocol.replication.path_rule import names_at, records_at
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.replication.withholding import may_publish
from protocol.retention.files.deleted_replicas import DeletedReplicas
from protocol.retention.files.temporary_names import NAMES_MAX, TemporaryNames, is_live
from protocol.retention.versions.aged_originals import may_be_deleted
from protocol.retention.versions.lineage import is_database
from protocol.values import (
    DELETED_PARENTS,
    EXTENDS,
    OPEN_MARK,
    RENAMED_MARK,
    REWRITTEN_MARK,
    SPACE_MARK,
    STREAMED_MARK,
    Hlc,
    Place,
    Record,
    RecordKey,
    text_in,
)

CHECKS_PER_TICK = 200  # 20 ms of work
CLEANUP_MS_MAX = 60_000  # by then, the periodic check of assembled replicas has recorded a deletion


@dataclass(frozen=True, slots=True)
class Removal:
    """A deletion or move that has no tombstone yet."""

    event: Vacated
    newest: Record  # the state that the user removed
    reported_ms: int
    reported_hlc: Hlc  # the new name of a moved file has no later timestamp
    listed: Place | None  # the deleted file, if the manifest still has it because a commit has failed


class Withdrawal(NamedTuple):
    """The file that has last left a path, and its name's newest state at that time."""

    place: Place
    newest: Record


class Propagation:
    """Turns the deletions and moves of users into tombstones."""

    def __init__(self, names: TemporaryNames, deleted_replicas: DeletedReplicas) -> None:
        self.ctx = names.ctx
        self.names = names
        self.deleted_replicas = deleted_replicas
        self.policy = deleted_replicas.policy
        self.backlog = self.policy.backlog
        self.waiting: OrderedDict[str, Removal] = OrderedDict()  # by name, in the order of their next check
        self._withdrawn: OrderedDict[str, Withdrawal] = OrderedDict()  # by path
        self._arrived_ms: OrderedDict[RecordKey, int] = OrderedDict()  # of versions that repeat or extend older content
        self._renamed: dict[str, None] = {}  # paths that may have a per-node name of each of several root peers

    # --- paths and names ---

    def prefixes(self) -> Iterator[tuple[str, str]]:
        """Yield each directory whose deletions may spread, with the prefix of the names in it. "" is the root."""
        ctx = self.ctx
        for kind in ctx.fleet.kinds:
            if kind.delete != "propagate" or not may_publish(ctx, kind):
                continue
            if kind.namespace != "node":
                yield "", f"{kind.name}/"
                continue
            for node in dict.fromkeys((ctx.node, *ctx.fleet.nfs_members(ctx.node))):
                yield "", f"{kind.name}/{node}/"
            if wanted_by_role(kind, ctx.host.role):
                yield f"{kind.replicas or PEERS_FOLDER}/", f"{kind.name}/"

    def states_at(self, path: str) -> list[Record]:
        """Return the newest state of each name that the deletion of a path may concern."""
        states = []
        for folder, prefix in self.prefixes():
            if not path.startswith(folder):
                continue
            name = prefix + path.removeprefix(folder).removesuffix("/")
            found = self.names.states(folder_name(name) if is_folder_path(path) else name)
            if folder:
                found = found or self.names.states(kept_name(name))
            states += found[:1]
        return states

    # --- events ---

    def on_withdrawn(self, event: Withdrawn) -> None:
        """Remember which version a path had. A directory is withdrawn as soon as its first file is deleted."""
        place = event.place
        for newest in () if place.private or event.damaged else self.states_at(place.path):
            is_at_path = contains(newest, place.digest) and self.ctx.holds(place.digest)
            if is_at_path and not self.policy.is_assembled(newest):
                self._withdrawn[place.path] = Withdrawal(place, newest)
        forget_oldest(self._withdrawn, NAMES_MAX)

    def on_vacated(self, event: Vacated) -> None:
        for newest in self.states_at(event.path):
            name = artifact_name(newest.name)
            withdrawal = self._withdrawn.get(event.path)
            listed = withdrawal.place if withdrawal and not event.moved else None  # a moved file may return unchanged
            removal = Removal(event, newest, self.ctx.now_ms, self.ctx.clock.last, listed)
            self.waiting.pop(name, None)
            if event.moved or not self._settle(name, removal, []):
                self.waiting[name] = removal

    def on_arrived(self, record: Record) -> None:
        """Note when another writer's version arrived, if the file of an earlier version could pass for its own."""
        is_lookalike = REWRITTEN_MARK in record.meta or text_in(record.meta, EXTENDS)
        if is_lookalike and not self.policy.was_written_here(record):
            self._arrived_ms.setdefault(record.key, self.ctx.now_ms)
        forget_oldest(self._arrived_ms, NAMES_MAX)

    def on_record(self, record: Record) -> None:
        """Note a new or swept version of a per-node file in a shared root."""
        kind = self.ctx.kind(record.name) if self.ctx.host.nfs_group and self._is_closed_original(record) else None
        if kind is not None and kind.namespace == "node" and kind.delete == "propagate":
            path = called(record.name).split("/", 2)[-1] + "/" * is_folder(record.name)
            if len(self._renamed) < NAMES_MAX and len(self.states_at(path)) > 1:
                self._renamed[path] = None

    def tick(self) -> None:
        for path in list(islice(self._renamed, CHECKS_PER_TICK)):
            del self._renamed[path]
            self._delete_former_names(path)
        if not self.waiting:
            return
        unsent_ms = sorted(stamp_ms(pending.record.hlc) for pending in self.backlog.at_risk())
        for name in list(islice(self.waiting, CHECKS_PER_TICK)):
            removal = self.waiting.pop(name)
            if not self._settle(name, removal, unsent_ms):
                self.waiting[name] = removal

    # --- the rule ---

    def _settle(self, name: str, removal: Removal, unsent_ms: list[int]) -> bool:
        """Delete a name if the rule allows it. Returns False if the name must be checked again."""
        newest = removal.newest
        path = removal.event.path
        has_new_file = self.ctx.place(path) not in (None, removal.listed)
        may_be_spores_deletion = may_be_deleted(self.ctx, newest)
        if newest not in self.states_at(path) or has_new_file or may_be_spores_deletion or newest.hlc >= HLC_MAX:
            return True
        if self._arrived_ms.get(newest.key, 0) > removal.event.at_ms:
            self.deleted_replicas.bring_back([newest])  # a node that notices the empty path late records a clean-up
            return self.ctx.now_ms - removal.reported_ms > CLEANUP_MS_MAX
        is_rental = self.ctx.host.ephemeral or self.ctx.scope is not None
        if not self._wrote(removal):
            is_entitled = self._wants(newest) or self._has_original(newest)
            if is_rental or not is_entitled or self._was_set_aside(removal):
                return True
            if not self._was_at(path, newest):
                return self.ctx.now_ms - removal.reported_ms > CLEANUP_MS_MAX
        if is_rental and not all(map(self.policy.was_written_here, self.names.streams.snapshots(name))):
            return True
        if not self.names.acceptance.healthy:
            return False
        if removal.event.moved and self._awaits_new_name(removal, unsent_ms):
            return False
        marks = [STREAMED_MARK] if is_rental else []  # peers then accept it if it names its writer's own version
        if removal.event.parents:
            marks.append((DELETED_PARENTS, removal.event.parents))
        self.names.delete(name, *marks)
        return is_composite(newest.name)  # the next check repeats a tombstone whose commit has failed

    def _is_closed_original(self, record: Record) -> bool:
        is_closed = IN_ROOT_MARK in record.meta and OPEN_MARK not in record.meta and not is_live(record)
        return is_closed and not record.conflict_of and self.policy.was_written_here(record)

    def _delete_former_names(self, path: str) -> None:
        """Keep only the newest name of a file. A live node deletes its own name, because it may be writing it again."""
        states = sorted(filter(self._is_closed_original, self.states_at(path)), key=lambda state: state.order)
        place = self.ctx.place(path)
        for former in states[:-1]:
            newest = states[-1]
            if former.kind != newest.kind or former.hlc >= HLC_MAX or self.names.streams.is_declared(former.name):
                continue
            is_ours = former.origin == self.ctx.node or not self.policy.members.is_alive(former.origin)
            is_replaced = place is not None and place.digest == newest.digest and self.names.is_durable(newest)
            if is_ours and is_replaced and self.names.acceptance.healthy:
                self.names.delete(former.name, SPACE_MARK, STREAMED_MARK, RENAMED_MARK)
            else:
                self._renamed[path] = None

    def _wrote(self, removal: Removal) -> bool:
        """Whether the removed file was the original of the newest state. A later `spore put` has another source."""
        newest = removal.newest
        if self.ctx.fleet.is_for_replicas(removal.event.path) or not self.policy.lineages.knows(newest):
            return False
        if self._is_found_copy(newest):
            return False
        return IN_ROOT_MARK in newest.meta or is_live(newest) or self._has_left(removal.event.path, newest)

    def _is_found_copy(self, version: Record) -> bool:
        """Whether a scan has found a version's file, and another root had the same content."""
        equal = (each for each in self.ctx.versions(version.name) if each.digest == version.digest)
        return version.hlc < SCANNED_MAX and not all(map(self.policy.was_written_here, equal))

    def _has_left(self, path: str, newest: Record) -> bool:
        return path in self._withdrawn and self._withdrawn[path].newest == newest

    def _has_original(self, newest: Record) -> bool:
        """Whether a program in this root wrote the content that the newest version repeats or extends."""
        written = (each for each in self.ctx.versions(newest.name) if not self._is_found_copy(each))
        originals = (each for each in written if IN_ROOT_MARK in each.meta and self.policy.lineages.knows(each))
        return any(contains(newest, each.digest) for each in originals)

    def _was_at(self, path: str, newest: Record) -> bool:
        """Whether a removed replica had the newest state.

        A root peer's replica may be missing from our manifest. Its state is certain only if the name has no other.
        """
        if self._has_left(path, newest) or self.policy.cleanups.covers(newest):
            return True
        if is_live(newest) or is_database(newest):
            return False  # only a clean-up record tells a user's deletion of an assembled file from an agent's
        is_root_peers = any(node != self.ctx.node for node in self.ctx.holders_in_store(newest.digest))
        states = self.names.states(artifact_name(newest.name))
        return is_root_peers and all(each.digest == newest.digest for each in states)

    def _wants(self, state: Record) -> bool:
        kind = self.ctx.kind(state.name)
        if kind is None or kind.newest:
            return False
        return wanted_by_role(kind, self.ctx.host.role) and self.policy.receives(kind.name)

    def _was_set_aside(self, removal: Removal) -> bool:
        """Whether a file was moved to a path in the root at which it got no name."""
        destination = removal.event.destination
        if not destination:
            return False
        has_had_name = any(stamp_ms(each.hlc) >= removal.event.at_ms for each in records_at(self.ctx, destination))
        return not (has_had_name or any(map(self.names.states, names_at(self.ctx, destination))))

    def _awaits_new_name(self, removal: Removal, unsent_ms: list[int]) -> bool:
        """Whether a version that may be the moved file lacks its copies.

        That is a later version with the same content. The file may also have changed or moved again, so it is any
        version that was accepted between the move and its report, too.
        """
        old = removal.newest
        known = [*self.ctx.catalog.sharers(old.digest), *(each.record for each in self.backlog.of(old.digest))]
        later = (each for each in known if old.hlc < each.hlc <= removal.reported_hlc)
        if not all(map(self.names.is_durable, filter(self.policy.was_written_here, later))):
            return True
        first = bisect_left(unsent_ms, removal.event.at_ms)
        return first < len(unsent_ms) and unsent_ms[first] <= stamp_ms(removal.reported_hlc)
