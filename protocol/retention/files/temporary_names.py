"""Deletes the temporary name of a new file that its program has renamed, so that other nodes have the file only once.

The name itself is no evidence. It is deleted if all of these hold:

- The watcher saw the rename, the final name has the same kind, and no file has taken the old path since.
- This agent recorded the name's first version at most `NEW_MS` before the rename, and wrote all of its versions.
- Each version and snapshot is empty, or a durable one of the final name has its digest or, for a database, its rows.
- The name is not pinned, broadcast or held, and this node has not acknowledged it to a user.

A restart loses those observations. A first version therefore states its file's identity, and until it is `NEW_MS` old,
the next agent takes it as a rename if that file is at exactly one other path. The tombstone spares users' files.
The agent stores `acknowledged` before it answers a user, and passes it to the next `Boot`.
"""

from collections import OrderedDict
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from protocol.clock import COUNTER_BITS, SCANNED_MAX, age_ms
from protocol.composites import artifact_name, parent_of, position_of
from protocol.effects import CompareRows
from protocol.events import Acknowledged, Boot, Renamed, RowsContained
from protocol.links.tables import forget_oldest
from protocol.names import is_composite, kind_in, publishable
from protocol.replication.acceptance import Acceptance
from protocol.replication.user_files import identity_of
from protocol.retention.versions.lineage import is_per_node_file
from protocol.retention.versions.removals import standing, standing_of
from protocol.retention.versions.retirements import is_held_version
from protocol.retention.versions.torn_copies import TornCopies
from protocol.streams.pruning import delete_stream
from protocol.streams.view import StreamView
from protocol.values import NEW_FILE, RENAMED_MARK, SNAPSHOT_MARK, SPACE_MARK, STREAMED_MARK, Digest, Hlc, Record

NEW_MS = 600_000  # an export checks its file for seconds or minutes; other programs may rely on an older name
VACANT_MS = 4_000  # a rotation has begun to write the old path again by then, so its readers never miss the file
WAIT_MS_MAX = 6 * 3_600_000  # for the final name to become durable: 40 GB at 15 Mbit/s
NAMES_MAX = 50_000  # new names, and renames, that are remembered: about 20 MB; the oldest are forgotten
ACKNOWLEDGED_MAX = 100  # names that are stored one by one, because each `wait` rewrites them: about 10 kB
ALL_NAMES = ""
CHECKS_PER_TICK = 200  # 20 ms of work


class Creation(NamedTuple):
    """The first version or part of a name."""

    hlc: Hlc
    at_ms: int
    content: Digest | None  # of a plain file; it shows a history even after retention has dropped that version


@dataclass(slots=True)
class Rename:
    """An observed rename whose old name may be deleted."""

    at_ms: int
    hlc: Hlc  # of our clock at that time
    finals: list[str]  # the file's later names; it may be renamed again before it is ingested
    creation: Creation | None = None
    continued: set[Digest] = field(default_factory=set)  # the old name's states that a final name has made durable
    is_compared: bool = False  # rows are compared only once, because that reads both databases


class TemporaryNames:
    """Tracks this node's new names and renames."""

    def __init__(self, streams: StreamView, acceptance: Acceptance) -> None:
        self.ctx = streams.ctx
        self.streams = streams
        self.acceptance = acceptance
        self.torn_copies = TornCopies(acceptance)  # their names are temporary too
        self._created: OrderedDict[str, Creation] = OrderedDict()  # the oldest first
        self._renames: OrderedDict[str, Rename] = OrderedDict()  # by the old name, in the order of their next check
        self._inherited: OrderedDict[str, Record] = OrderedDict()  # recent first versions from before the start
        self._booted_hlc: Hlc = 0
        self.acknowledged: dict[str, Hlc] = {}  # when each name, or `ALL_NAMES`, was acknowledged

    def boot(self, event: Boot) -> None:
        self._booted_hlc = self.ctx.clock.last
        # After an upgrade or the loss of the manifest, any earlier name may have been acknowledged.
        self.acknowledged = {ALL_NAMES: max(self._booted_hlc, self.ctx.now_ms << COUNTER_BITS)}
        self.acknowledged.update(event.acknowledged)

    def on_swept(self, record: Record) -> None:
        """Remember a new name whose rename this agent may not have seen."""
        self.torn_copies.on_record(record)
        if record.origin != self.ctx.node or record.hlc > self._booted_hlc or not self._is_new(record):
            return
        if NEW_FILE in dict(record.meta) and not record.conflict_of and len(self._inherited) < NAMES_MAX:
            self._inherited[record.name] = record

    def _is_new(self, record: Record) -> bool:
        return age_ms(record.hlc, self.ctx.now_ms) <= NEW_MS

    def _recover_rename(self, first: Record) -> None:
        """Note a rename if the manifest lists the file of a first version only under a later name."""
        ctx = self.ctx
        if not publishable(first.name, is_per_node_file(ctx, first.name)):
            return  # its kind has changed
        oldest = standing_of(ctx, first.name)[-1]  # an empty version may precede it
        if first.name in self.acknowledged or oldest.hlc <= self.acknowledged[ALL_NAMES]:
            return
        visible = (place for place in ctx.places(first.digest) if place.is_users)
        paths = [place.path for place in visible if (NEW_FILE, identity_of(place)) in first.meta]
        old_path = ctx.fleet.path_of(first.name, ctx.node, ctx.node)
        if len(paths) != 1 or ctx.place(old_path) is not None:
            return
        final = ctx.current(first.name.removesuffix(old_path) + paths[0])
        if final is not None and final.hlc > first.hlc and first.name not in self._renames:
            self.on_renamed(Renamed(first.name, final.name))
        if rename := self._renames.get(first.name):
            rename.creation = Creation(oldest.hlc, ctx.now_ms, first.digest)

    def on_accepted(self, record: Record) -> None:
        """Remember a name that begins with this record. A file from the first scan has an unknown history."""
        if record.origin != self.ctx.node or record.hlc < SCANNED_MAX:
            return
        if is_composite(record.name) and (position_of(record.name).number or parent_of(record)):
            return
        name = artifact_name(record.name)
        if standing(self.ctx.catalog.versions(name)) in ([], [record]):
            content = record.digest if record.size and not is_live(record) else None
            self._created.setdefault(name, Creation(record.hlc, self.ctx.now_ms, content))
        forget_oldest(self._created, NAMES_MAX)

    def on_renamed(self, event: Renamed) -> None:
        self.torn_copies.on_renamed(event)
        self._renames.pop(event.name, None)
        if kind_in(event.name) == kind_in(event.final) and self.ctx.scope is None:
            self._renames[event.name] = Rename(self.ctx.now_ms, self.ctx.clock.last, [event.final])
        forget_oldest(self._renames, NAMES_MAX)

    def on_acknowledged(self, event: Acknowledged) -> None:
        """Stop treating names as new once a user relies on them. `ALL_NAMES` excludes those already renamed."""
        if event.name == ALL_NAMES:
            for name in sorted(self._created.keys() - self._renames.keys()):
                del self._created[name]
            self._acknowledge_until(self.ctx.clock.last)
            return
        self._created.pop(event.name, None)
        self._renames.pop(event.name, None)
        if any(NEW_FILE in dict(version.meta) for version in self.ctx.versions(event.name)):
            self.acknowledged.setdefault(event.name, self.ctx.clock.last)
        if len(self.acknowledged) > ACKNOWLEDGED_MAX:
            self._acknowledge_until(sorted(self.acknowledged.values())[ACKNOWLEDGED_MAX // 2])

    def _acknowledge_until(self, until: Hlc) -> None:
        later = {name: hlc for name, hlc in self.acknowledged.items() if hlc > until}
        self.acknowledged = {ALL_NAMES: until} | later

    def on_rows_contained(self, event: RowsContained) -> None:
        rename = self._renames.get(event.name)
        if rename is not None and rename.is_compared:
            rename.continued.update(event.digests)

    def tick(self) -> None:
        self.torn_copies.tick()
        while self._created and self.ctx.now_ms - next(iter(self._created.values())).at_ms > NEW_MS:
            self._created.popitem(last=False)
        for name in list(islice(self._inherited, CHECKS_PER_TICK)):
            first = self._inherited.pop(name)
            if self._is_new(first) and self.ctx.current(name) == first:
                self._inherited[name] = first
                self._recover_rename(first)
        for name in list(islice(self._renames, CHECKS_PER_TICK)):
            rename = self._renames.pop(name)
            if not self._settle(name, rename) and self.ctx.now_ms - rename.at_ms < WAIT_MS_MAX:
                self._renames[name] = rename

    def _settle(self, name: str, rename: Rename) -> bool:
        """Delete an old name if the rule allows it. Returns False if the name must be checked again."""
        is_due = self.ctx.now_ms - rename.at_ms >= VACANT_MS
        rename.creation = rename.creation or self._created.get(name)  # its put may be committed after the rename
        onward = self._renames.get(rename.finals[-1])
        if onward is not None and onward.at_ms >= rename.at_ms:
            rename.finals += [final for final in onward.finals if final not in (name, *rename.finals)]
        if rename.creation is None:
            return is_due
        states = self.states(name)
        if not states or not self._is_disposable(name, states, rename.creation):
            return is_due
        successors = self._durable_successors(rename, states[-1])
        rename.continued.update(successor.digest for successor in successors)
        if not (is_due and successors):
            return False
        unproven = [state for state in states if state.size and state.digest not in rename.continued]
        if unproven:
            self._compare_rows(name, rename, unproven, successors[0])
            return False
        if rename.creation.content is None or rename.creation.content in rename.continued:
            self.delete(name, SPACE_MARK, STREAMED_MARK, RENAMED_MARK)
            why = "was renamed and its final name is durable, so it goes to the trash"
            self.ctx.report("info", "deleted", f"{name} {why}")
        return True

    def states(self, name: str) -> list[Record]:
        """Return a name's versions and snapshots, newest first."""
        states = [*standing_of(self.ctx, name), *self.streams.snapshots(name)]
        return sorted(states, key=lambda state: state.order, reverse=True)

    def _is_disposable(self, name: str, states: list[Record], creation: Creation) -> bool:
        """Whether a name has no earlier history, and nobody relies on it."""
        if self.streams.is_declared(name) or self.streams.retirements.holds(name):
            return False
        are_new = all(state.origin == self.ctx.node and state.hlc >= creation.hlc for state in states)
        return are_new and not any(is_held_version(self.ctx, state) for state in states)

    def _durable_successors(self, rename: Rename, first: Record) -> list[Record]:
        """Return the durable states of the final names, without those that were superseded before the file existed."""
        successors = []
        for final in reversed(rename.finals):
            states = self.states(final)
            successors += [state for state in states if state is states[0] or state.hlc > first.hlc]
        return list(filter(self.is_durable, successors))

    def is_durable(self, state: Record) -> bool:
        """Whether a state has its copies. While it is pending, their holders may know only the temporary name."""
        backlog = self.streams.backlog
        records = self._records_of(state)
        if not records or any(self.ctx.under_way(record) or record.key in backlog.open for record in records):
            return False
        return all(map(backlog.stays_durable, records))

    def _records_of(self, state: Record) -> tuple[Record, ...]:
        return tuple(self.streams.content_records(state))

    def _compare_rows(self, name: str, rename: Rename, unproven: list[Record], successor: Record) -> None:
        is_live_file = any(map(is_live, unproven))
        earlier = tuple(map(self._records_of, unproven))
        if is_live_file and all(earlier) and successor.hlc > rename.hlc and not rename.is_compared:
            rename.is_compared = True
            self.ctx.emit(CompareRows(name, earlier, self._records_of(successor)))

    def delete(self, name: str, *marks: tuple[str, int]) -> None:
        """Delete a name's versions and snapshots. `marks` are extra metadata for the tombstone."""
        self._created.pop(name, None)
        for retirement in delete_stream(self.streams, name):
            self.acceptance.declare(retirement)
        for newest in standing_of(self.ctx, name)[:1]:
            self.acceptance.delete(0, newest, *marks)


def is_live(record: Record) -> bool:
    return SNAPSHOT_MARK in record.meta or is_composite(record.name)
