"""Finds the unreplicated save that each of spore's own files belongs to. Only these files belong to one:

- A hard link to a file that its program has deleted, in a watched directory, in a series or from a hook.
- A copy from a watched directory that the newest snapshot or share does not need.
- The copy of a checkpoint that a hook has put, once the trainer has deleted the original.

`held_saves` decides which of these saves to give up.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

from protocol.composites import needed_numbers, position_of
from protocol.fleet import WATCH_KIND
from protocol.names import called, is_composite, is_folder_path, is_held, kind_in
from protocol.retention.space.rotation import Rotation
from protocol.retention.versions.deletion import Deletions
from protocol.retention.versions.series import series_in
from protocol.retention.watch_retention import content_of
from protocol.shares.records import is_shared
from protocol.steps import step_of
from protocol.streams.summary import Summary
from protocol.streams.view import StreamView
from protocol.values import ROTATED_MARK, Place, Record, size_of_all

UNNAMED_SAVE = "some files"  # what reports call the files of a snapshot that has no checkpoint


@dataclass(slots=True)
class SaveGroup:
    """The files of one save on one volume."""

    key: Hashable
    stream: str
    name: str
    is_newest: bool
    whole_bytes: int = 0  # the size of the next such save; 0 in a watched directory, where the driver estimates it
    series: str = ""  # common to one trainer's saves; "" in a watched directory, where they have one stream
    is_deleted: bool = True  # False for a share that its trainer may still have; a copy does not show that
    files: list[tuple[Record, Place]] = field(default_factory=list)

    def is_file_in_root(self) -> bool:
        record, place = self.files[0]
        return is_held(place.path) and not (is_composite(record.name) or is_folder_path(place.path))

    def linked_bytes(self) -> int:
        return sum(place.size for _, place in self.files if is_held(place.path))


class SaveGrouper:
    """Groups files by save. It reads the manifest, and changes nothing."""

    def __init__(self, view: StreamView, deletions: Deletions, rotation: Rotation) -> None:
        self._view = view
        self._ctx = view.ctx
        self._deletions = deletions
        self._rotation = rotation

    def group(self, files: Sequence[Place]) -> list[SaveGroup]:
        """Return the saves of these files. A file that any version still needs is in none of them."""
        groups: dict[Hashable, SaveGroup] = {}
        snapshots: dict[str, list[Record]] = {}  # this node's, by stream; each stream is read once
        for place in files:
            records = self._records_of(place)
            found = [group for record in records if (group := self._group_of(record, place, snapshots))]
            if not found or len(found) < len(records):
                continue  # some version still needs this file
            oldest = found[0]
            group = groups.setdefault(oldest.key, oldest)
            group.is_newest |= any(each.is_newest for each in found)
            group.is_deleted |= oldest.is_deleted
            group.files.append((records[0], place))
        return list(groups.values())

    def _records_of(self, place: Place) -> list[Record]:
        """Return the pending versions that need a file, oldest first. There are none if the file has another use."""
        ctx = self._ctx
        digest = place.digest
        if ctx.place(place.path) != place or ctx.coming(digest) or ctx.logging(digest):
            return []
        if not ctx.is_hidden(digest):
            return []
        sharers = ctx.catalog.sharers(digest)
        pending = [each.record for each in self._view.backlog.of(digest) if each.own]
        pending += [record for record in sharers if record in self._deletions.postponed]
        if not is_held(place.path):  # a copy may also be a replica, or the only file of a durable version
            others = [record for record in sharers if record not in pending]
            if any(record.origin != ctx.node or not is_composite(record.name) for record in others):
                return []
        return sorted(pending, key=lambda record: record.hlc)

    def _group_of(self, record: Record, place: Place, snapshots: dict[str, list[Record]]) -> SaveGroup | None:
        """Return an empty group for the save that a file belongs to, or None if the file must stay."""
        if not is_composite(record.name):
            return self._group_of_artifact(record, place)
        stream = called(record.name)
        if is_shared(record):
            group = self._group_of_share(record, place)
        elif kind_in(stream) == WATCH_KIND and ROTATED_MARK in record.meta:
            if stream not in snapshots:
                snapshots[stream] = [index for index in self._view.snapshots(stream) if index.origin == self._ctx.node]
            group = _group_of_part(record, snapshots[stream])
            group.is_newest |= record.digest in self._view.early_parts.get(stream, ())
        else:
            return None
        original_exists = group.is_newest and not is_held(place.path)
        return None if original_exists else group

    def _group_of_artifact(self, record: Record, place: Place) -> SaveGroup | None:
        series = self._rotation.series
        name = called(record.name)
        numbered = series_in(record)
        series_name = numbered[0] if numbered else name
        is_from_hook = ROTATED_MARK in record.meta
        if is_from_hook and is_held(place.path):  # whatever its name and its kind
            return SaveGroup(record.key, name, name, self._is_last_save(record), record.size, series_name)
        if not series.kept(record) or numbered is None:
            return None
        if not is_held(place.path):
            is_rotated = is_from_hook and self._rotation.was_deleted_by_trainer(record)
            if not is_rotated or series.is_requested(record):
                return None
        return SaveGroup(record.key, name, name, series.is_newest_checkpoint(record), record.size, series_name)

    def _is_last_save(self, record: Record) -> bool:
        """Whether a hook's save has no successor, under its own name or in its series."""
        newest = self._ctx.current(record.name)
        if newest is not None and newest.key != record.key:
            return False
        return series_in(record) is None or self._rotation.series.is_newest_checkpoint(record)

    def _group_of_share(self, record: Record, place: Place) -> SaveGroup:
        node = self._ctx.node
        stream = called(record.name)
        save = self._view.save_of(record)
        known = save.known.values() if save else ()
        own = [each for each in known if each.origin == node]
        last_hlc = max(each.hlc for each in (record, *own))
        beside = self._view.shares_beside(stream)
        later_streams = {called(index.name) for index in beside if index.origin == node and index.hlc > last_hlc}
        folder, _, name = stream.rpartition("/")
        is_last_link = is_held(place.path) and step_of(name) is not None  # a save such as `best` is held as a copy
        return SaveGroup(
            key=(stream, position_of(record.name).epoch),
            stream=stream,
            name=name,
            is_newest=not later_streams,
            whole_bytes=size_of_all(own),
            series=f"{folder}/",
            is_deleted=is_last_link or stream in later_streams,
        )


def _group_of_part(part: Record, snapshots: Sequence[Record]) -> SaveGroup:
    """Return the group of the first snapshot that needs a part. `snapshots` are this node's, newest first."""
    stream = called(part.name)
    epoch, number = position_of(part.name)
    same_epoch = [index for index in snapshots if position_of(index.name).epoch == epoch]
    needing = [index for index in same_epoch if number in needed_numbers(index)]
    if not needing:  # its snapshot is being taken, or its file changed meanwhile
        numbers = [position_of(index.name).number for index in same_epoch]
        previous_number = max((each for each in numbers if each < number), default=-1)
        is_newest = previous_number == max(numbers, default=-1)
        return SaveGroup((stream, epoch, previous_number), stream, UNNAMED_SAVE, is_newest)
    first = needing[-1]
    name = Summary.of(first).checkpoint or UNNAMED_SAVE
    return SaveGroup((stream, content_of(first)), stream, name, is_newest=needing[0] == snapshots[0])
