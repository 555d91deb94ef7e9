"""Distinguishes files that users wrote from those that spore created, so that a deleted file is not recreated."""

from collections.abc import Callable, Iterable, Sequence

from protocol.clock import is_same_mtime, modified_ns
from protocol.context import Context
from protocol.fleet import Kind
from protocol.names import is_folder, is_rescued, rescued_path
from protocol.values import NO_DIGEST, Place, Record, State

# In a record's meta: a user wrote the file in the root of its origin. The record is in the WAL, so the mark survives a
# restart. The origin must not publish such a version: if its path is empty, the user deleted or renamed the file.
IN_ROOT_MARK = ("in_root", 1)
# In a record's meta: the source of this put had the path of its name in the origin's root. The watcher may not know
# that file, so the origin keeps its own copy, but never at that path.
PUT_FROM_ROOT_MARK = ("in_root", 2)


def is_large_original(ctx: Context, record: Record) -> bool:
    """Whether a version is a directory or a file above `copy_max` in its origin's root, which links it by default."""
    kind = ctx.kind(record.name) if IN_ROOT_MARK in record.meta else None
    return kind is not None and (is_folder(record.name) or record.size > ctx.fleet.copy_max_bytes(kind, ctx.node))


def identity_of(place: Place) -> int:
    """Return 32 bits that a rename preserves. A copy has another inode, and a reused inode has another time."""
    return (place.inode ^ place.mtime_ns) & 0xFFFF_FFFF


def is_copy_of(version: Record, file: Place) -> bool:
    """Whether a file has a version's content and modification time, as its replicas do. A write changes the time."""
    return version.digest == file.digest and is_same_mtime(file.mtime_ns, modified_ns(version))


def is_written_again(kind: Kind, file: Place, listed: Place | None, versions: Sequence[Record]) -> bool:
    """Whether a file's time shows a write that needs a version, even with known bytes. `versions` is newest first.

    `listed` is the manifest's entry for the path. A replica or a found copy has the time of a version or of that entry.
    Outdated content never counts, because it would replace a newer version.
    """
    if kind.delete != "propagate" or file.digest == NO_DIGEST or not versions:
        return False
    is_outdated = versions[0].state is State.LIVE and versions[0].digest != file.digest
    is_unchanged = listed is not None and is_same_mtime(file.mtime_ns, listed.mtime_ns)
    return not (is_outdated or is_unchanged or any(is_copy_of(version, file) for version in versions))


def stays_replica(replica: Place, file: Place, belongs_to_agent: Callable[[Place], bool]) -> bool:
    """Whether a file that has a replica's path and content is still that replica, and is deleted with its version.

    Another modification time shows that a user has written the file, unless it `belongs_to_agent`.
    """
    return is_same_mtime(file.mtime_ns, replica.mtime_ns) or belongs_to_agent(file)


def counts_as_replica(file: Place, versions: Sequence[Record]) -> bool:
    """Whether an unlisted file in a directory for replicas is one. `versions` are those of its name, newest first.

    The newest content belongs there, whoever wrote it. Older content with another time is a user's choice.
    """
    live = [version for version in versions if version.state is State.LIVE]
    is_newest = bool(live) and live[0].digest == file.digest
    return is_newest or any(is_copy_of(version, file) for version in live)


def was_rescued(paths: Sequence[str], places: Iterable[Place]) -> bool:
    """Whether one of the files in `places` is spore's saved copy of a replica that a user deleted from `paths`."""
    rescued = [place for place in places if is_rescued(place.path)]
    return any(place.path.startswith(rescued_path(place.digest, path)) for place in rescued for path in paths)
