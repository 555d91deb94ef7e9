"""Copies the content of a held version while it depends on a file that its user may rewrite.

A large file is ingested by a hard link, which does not survive a write to the file. That is acceptable until the next
version, but a user's hold and a run's input must outlast it. The origin copies such a file when it learns of the hold,
and tries again in each sweep. Uploads do not wait for the copy.
"""

from protocol.holds import Hold, hold_of, version_hold
from protocol.names import is_held
from protocol.replication.lookups import whole_versions
from protocol.streams.view import StreamView
from protocol.transfers.publication import Publications
from protocol.values import Record, size_of_all

ROOM_FACTOR = 3  # the content may be a checkpoint: room for the copy, for the trainer's next save, and for one more


def copy_linked(view: StreamView, publications: Publications, control: Record) -> None:
    """Start the copies that a control record calls for, or warn that they do not fit."""
    hold = hold_of(control)
    if hold is None or hold.released or not hold.label or view.ctx.current(control.name) != control:
        return
    linked = [record for record in _records_of(view, hold) if _depends_on_users_file(view, record)]
    if not linked:
        return
    disk = view.members.own
    needed_bytes = ROOM_FACTOR * size_of_all(linked)
    if disk.capacity_bytes and disk.capacity_bytes - disk.used_bytes < needed_bytes:
        why = f"cannot copy the held version of {hold.stream} without {needed_bytes:,} free bytes"
        view.ctx.report("warning", "not_published", f"{why}; do not overwrite its large files until there is room")
    else:
        publications.copy_privately(linked)


def _records_of(view: StreamView, hold: Hold) -> list[Record]:
    """Return the parts of a held snapshot, or the held version that is stored in one piece."""
    index = view.at(hold.stream, hold.position)
    if index is not None:
        return view.content_records(index)
    versions = whole_versions(view.ctx, hold.stream)
    return [version for version in versions if version_hold(version).name == hold.name]


def _depends_on_users_file(view: StreamView, record: Record) -> bool:
    """Whether a version lacks replicas, and this node neither has nor is making a copy that only spore writes."""
    places = view.ctx.places(record.digest)
    has_copy = any(place.published or (place.private and not is_held(place.path)) for place in places)
    return bool(places) and not (has_copy or view.ctx.is_naming(record) or view.backlog.enough(record))
