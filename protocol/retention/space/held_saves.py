"""Gives up this node's files of unreplicated saves before they leave a trainer without space.

The driver measures the volumes of the files that `HeldSaves.files` lists, and posts `VolumeMeasured`. `save_groups`
finds the save of each file. `headroom.RULES` says whether there is a reason to give up saves, and `headroom` which.
"""

from collections import deque
from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass, field, replace

from protocol.chunks import CHUNK_BYTES
from protocol.composites import position_of
from protocol.events import VolumeMeasured
from protocol.multimap import grouped
from protocol.names import called, is_composite
from protocol.replication.save_parts import is_save_part
from protocol.retention.collector.margins import RESERVED_SAVES
from protocol.retention.regressions import regressions_in
from protocol.retention.space.headroom import (
    RULES,
    HeldSave,
    Reason,
    SaveProgress,
    Space,
    beyond_allowance,
    outweighs_saves,
    to_give_up,
)
from protocol.retention.space.rotation import Rotation
from protocol.retention.space.save_groups import SaveGroup, SaveGrouper
from protocol.retention.versions.deletion import UNLINK_MS, Deletions
from protocol.streams import holding
from protocol.streams.lease_record import current_lease
from protocol.streams.summary import Summary, short_name
from protocol.streams.upload_order import uploading
from protocol.streams.view import StreamView
from protocol.values import Digest, NodeId, Place, Record, size_of_all

GIVEN_UP_MAX = 256  # saves that are remembered for status reports
REGROUP_MS = 1_000  # the files are grouped again this often, or when they change; grouping reads the manifest

_Choice = tuple[SaveGroup, HeldSave]  # a save's files, and its description for the rules


@dataclass(frozen=True, slots=True)
class GivenUp:
    """A save that was given up. `stream` is the name of its stream or artifact."""

    stream: str
    save: str
    size_bytes: int
    at_ms: int


@dataclass(slots=True)
class _Volume:
    """What the last measurements of one volume have shown."""

    progress: SaveProgress = field(default_factory=SaveProgress)
    files: tuple[Place, ...] = ()  # without those that are being unlinked
    groups: list[SaveGroup] = field(default_factory=list)  # the saves of `files`
    grouped_ms: int = 0


class HeldSaves:
    """Tracks the volumes on which this node keeps unreplicated saves."""

    def __init__(
        self,
        view: StreamView,
        deletions: Deletions,
        rotation: Rotation,
        open_offers: Callable[[], Collection[tuple[NodeId, Digest]]],
    ) -> None:
        self.view = view
        self.ctx = view.ctx
        self.backlog = view.backlog
        self._deletions = deletions
        self._rotation = rotation
        self._open_offers = open_offers
        self._grouper = SaveGrouper(view, deletions, rotation)
        self._volumes: dict[int, _Volume] = {}
        self._leaving: dict[str, int] = {}  # the paths that are being unlinked, and when that has failed
        self._reported: deque[Hashable] = deque(maxlen=GIVEN_UP_MAX)
        self.given_up: deque[GivenUp] = deque(maxlen=GIVEN_UP_MAX)  # oldest first
        self.given_up_count = 0  # since the start

    def given_up_in(self, stream: str) -> list[GivenUp]:
        """Return the last saves of a stream, or of the streams below it, that were given up; oldest first."""
        return [each for each in self.given_up if f"{each.stream}/".startswith(f"{stream}/")]

    def files(self) -> list[Place]:
        """Return the large files that this node keeps until their content is replicated, or their eviction succeeds."""
        durable = [record.digest for record in self._deletions.postponed if is_save_part(record)]
        digests = dict.fromkeys([*self._large_digests(), *durable])
        return [place for digest in digests for place in self.ctx.places(digest) if place.private]

    def _large_digests(self) -> list[Digest]:
        own = (pending.record for pending in self.backlog.open.values() if pending.own)
        return [record.digest for record in own if record.size > CHUNK_BYTES]

    def on_measured(self, event: VolumeMeasured) -> None:
        """Apply the first rule that gives up a save. The next measurement shows whether that was enough."""
        self._deletions.note_volume_measured()
        volume = self._volumes.setdefault(event.volume, _Volume())
        is_regrouped = self._regroup(volume, event.files)
        space = self._measure(volume, event)
        for reason, applies in RULES:
            if not applies(space):
                continue
            if reason is Reason.BEYOND_ALLOWANCE:  # this is not urgent, so it waits for the next grouping
                choices = self._beyond_allowances(volume.groups, event) if is_regrouped else []
            else:
                groups = volume.groups if is_regrouped else self._grouper.group(volume.files)
                choices = self._in_the_way(groups, space, event)
            for group, save in choices:
                self._give_up(group, save, reason)
            if choices:
                return

    # --- measuring ---

    def _regroup(self, volume: _Volume, measured: Sequence[Place]) -> bool:
        """Group the volume's files again if they have changed or the groups are old. Return whether that happened."""
        now_ms = self.ctx.now_ms
        self._leaving = {path: until_ms for path, until_ms in self._leaving.items() if until_ms > now_ms}
        files = tuple(place for place in measured if place.path not in self._leaving)
        if files == volume.files and now_ms < volume.grouped_ms + REGROUP_MS:
            return False
        volume.files = files
        volume.groups = self._grouper.group(files)
        volume.grouped_ms = now_ms
        return True

    def _measure(self, volume: _Volume, event: VolumeMeasured) -> Space:
        """Update the volume's estimate of the save in progress, and describe its space."""
        now_ms = self.ctx.now_ms
        known_save_bytes = max([event.save_bytes, *(group.whole_bytes for group in volume.groups)])
        linked_bytes = max((group.linked_bytes() for group in volume.groups), default=0)
        is_guess = outweighs_saves(linked_bytes, known_save_bytes)
        save_bytes = linked_bytes if is_guess else known_save_bytes

        room_bytes = event.free_bytes + size_of_all(event.files)
        volume.progress = volume.progress.after(room_bytes, save_bytes, now_ms)

        file_sizes = [place.size for place in volume.files]
        free_bytes = room_bytes - sum(file_sizes)
        largest_bytes = max([save_bytes, *file_sizes])  # a save in place needs room for its copy
        return Space(
            free_bytes=free_bytes,
            save_bytes=save_bytes,
            written_bytes=save_bytes if is_guess else volume.progress.written_bytes,  # a guess reserves only the margin
            is_guess=is_guess,
            is_saving=volume.progress.is_saving(now_ms),
            is_ample=event.is_space_known and free_bytes >= RESERVED_SAVES * largest_bytes,
        )

    # --- choosing ---

    def _in_the_way(self, groups: Sequence[SaveGroup], space: Space, event: VolumeMeasured) -> list[_Choice]:
        """Return the fewest saves after whose deletion the next save fits."""
        if event.free_bytes < 0:  # below `min_free_bytes`, `Deletions.on_disk_changed` unlinks the root's files
            groups = [group for group in groups if not group.is_file_in_root()]
        saves = self._described(groups)
        chosen = to_give_up(saves, space.free_bytes, space.save_bytes, space.written_bytes, space.is_saving)
        return [(groups[saves.index(save)], save) for save in chosen]

    def _beyond_allowances(self, groups: Sequence[SaveGroup], event: VolumeMeasured) -> list[_Choice]:
        """Return the deleted saves that exceed each trainer's allowance."""
        deleted = (group for group in groups if group.is_deleted and (event.has_watch or group.linked_bytes()))
        by_trainer = grouped(deleted, lambda group: group.series or group.stream)
        choices: list[_Choice] = []
        for own in by_trainer.values():
            surplus = self._beyond_allowance(own, event)
            choices += surplus[:1] if event.is_space_known else surplus  # one may free enough
        return choices

    def _beyond_allowance(self, groups: Sequence[SaveGroup], event: VolumeMeasured) -> list[_Choice]:
        """Apply the allowance to one trainer's saves. Outside a run, deleted files must resemble its checkpoints."""
        if len(groups) == 1 and not event.charged_bytes:
            return []
        saves = self._described(groups)
        save_bytes = max(save.size_bytes for save in saves)
        if groups[0].series:
            saves = _with_oldest_upload_in_turn(saves)
        else:
            stream = groups[0].stream
            history = self.view.snapshots(stream)
            checkpoint_bytes = Summary.of(history[0]).save_size if history else 0
            if outweighs_saves(save_bytes, checkpoint_bytes) and current_lease(self.ctx, short_name(stream)) is None:
                return []
            save_bytes = max(save_bytes, checkpoint_bytes)
            in_turn = event.backing_up | self._content_in_turn(stream, history)
            saves = [_with_turn(save, group, in_turn) for save, group in zip(saves, groups, strict=True)]
        chosen = beyond_allowance(saves, save_bytes, event.charged_bytes)
        return [(groups[saves.index(save)], save) for save in chosen]

    def _content_in_turn(self, stream: str, history: Sequence[Record]) -> set[Digest]:
        """Return the parts of the snapshot that is being uploaded, and of one whose protection may not exist yet."""
        regressed = [each.before for each in regressions_in(history) if each.after == history[0]]
        indexes = [uploading(self.view, stream), *regressed]
        return {part.digest for index in indexes if index for part in self.view.content_records(index)}

    def _described(self, groups: Sequence[SaveGroup]) -> list[HeldSave]:
        """Describe the saves for the rules. While no upload to a peer is open, the oldest save counts as begun."""
        offered = {digest for _, digest in self._open_offers()}
        saves = [self._describe(group, offered) for group in groups]
        if saves and offered.isdisjoint(self._large_digests()):
            oldest = min(saves, key=lambda save: save.saved_at)
            saves[saves.index(oldest)] = replace(oldest, is_begun=True)
        return saves

    def _describe(self, group: SaveGroup, offered: Collection[Digest]) -> HeldSave:
        records = [record for record, _ in group.files]
        have_copies = [self.backlog.receipts(record) or self.backlog.is_backed_up(record) for record in records]
        return HeldSave(
            name=group.name,
            saved_at=min(record.hlc for record in records),
            size_bytes=sum(place.size for _, place in group.files),
            has_remote_copy=all(have_copies),
            is_begun=any(have_copies) or any(record.digest in offered for record in records),
            is_newest=group.is_newest,
            is_protected=any(map(self._is_protected, records)),
        )

    def _is_protected(self, record: Record) -> bool:
        if not is_composite(record.name):
            return self._rotation.series.is_requested(record)
        epoch, number = position_of(record.name)
        holds = (hold for hold in holding.in_force(self.view, called(record.name)) if hold.position.epoch == epoch)
        return any(hold.needs is None or number in hold.needs for hold in holds)

    # --- giving up ---

    def _give_up(self, group: SaveGroup, save: HeldSave, reason: Reason) -> None:
        now_ms = self.ctx.now_ms
        places = [place for _, place in group.files]
        self._leaving |= {place.path: now_ms + UNLINK_MS for place in places}
        self._deletions.give_up(places)
        if save.has_remote_copy or group.key in self._reported:  # a trainer deletes the files of a save one by one
            return
        self._reported.append(group.key)
        self.given_up.append(GivenUp(group.stream, group.name, save.size_bytes, now_ms))
        self.given_up_count += 1
        what = group.name if group.stream.endswith(group.name) else f"{group.name} of {group.stream}"
        why = f"its program has deleted or overwritten it, it takes {save.size_bytes:,} bytes, and {reason}"
        advice = "a faster uplink or less frequent saves avoid this"
        self.ctx.report("warning", "save_given_up", f"gave up {what} before it was replicated: {why}; {advice}")


def _with_oldest_upload_in_turn(saves: Sequence[HeldSave]) -> list[HeldSave]:
    """Mark the save of a series whose upload must finish: the oldest that has begun."""
    uploading_since = [save.saved_at for save in saves if save.is_begun and not save.has_remote_copy]
    oldest = min(uploading_since, default=None)
    return [replace(save, is_in_turn=save.saved_at == oldest) for save in saves]


def _with_turn(save: HeldSave, group: SaveGroup, in_turn: Collection[Digest]) -> HeldSave:
    """Mark a save of a watched directory if the upload in progress, which has the content `in_turn`, needs it."""
    is_needed = any(place.digest in in_turn for _, place in group.files)
    return replace(save, is_begun=is_needed, is_in_turn=is_needed and not save.has_remote_copy)
