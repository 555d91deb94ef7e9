"""The metadata of the snapshots of a directory artifact."""

from protocol.context import Context
from protocol.names import called, folder_name
from protocol.retention.versions.removals import standing
from protocol.streams.marks import CONVERTED_MARK, COPIED_FROM, SOURCE, is_directory, original_of
from protocol.streams.view import StreamView
from protocol.values import MODIFIED, Record, text_in
from storage.blobstore.access import OWNER, PRIVATE, UMASK

__all__ = ["CONVERTED_MARK", "is_directory", "original_of"]


def snapshots_of(view: StreamView, name: str) -> list[Record]:
    """Return the snapshots of a directory artifact, newest first."""
    return list(filter(is_directory, view.snapshots(name)))


def has_versions(ctx: Context, name: str) -> bool:
    """Whether a name has an ordinary file or an archive."""
    return any(standing(ctx.versions(each)) for each in (name, folder_name(name)))


def written_on(record: Record) -> str:
    """Return the node that wrote a version. The origin of a snapshot's conflict copy is the node that replaced it."""
    if not is_directory(record):
        return record.origin
    original_writer, _, _ = text_in(record.meta, COPIED_FROM).partition(" ")
    return original_writer or record.origin


def archive_name(index: Record) -> str:
    """Return the record name that an archive of the same directory has."""
    return folder_name(called(index.name))


def archive_meta(index: Record) -> tuple[tuple[str, str | int], ...]:
    """Return the metadata of a snapshot that an archive of the same content has too."""
    return tuple(item for item in index.meta if item[0] in (MODIFIED, SOURCE, UMASK, OWNER, PRIVATE))
