"""The metadata of the snapshots of a directory artifact."""

from __future__ import annotations

from protocol.composites import is_index
from protocol.fleet import WATCH_KIND
from protocol.names import called, folder_name
from protocol.shares.records import is_shared
from protocol.streams.view import StreamView
from protocol.values import MODIFIED, Record, text_in
from storage.blobstore.access import UMASK

DIRECTORY_MARK = ("directory", 1)
BYTES = "size"  # of the archive
SOURCE = "source"  # a hash of the path that was put
COPY_OF = "copy_of"  # the original name of a conflict copy
COPIED_FROM, COPIED_AT = "copied_from", "copied_at"  # the writer and the timestamp of its original
CONVERTED_MARK = ("converted", 1)  # on an archive: it has the content of the snapshot whose timestamp it follows


def is_directory(record: Record) -> bool:
    """Whether a record is a snapshot of a directory artifact. A guest's scope assumes that a watch is never one."""
    return (
        DIRECTORY_MARK in record.meta and is_index(record.name) and record.kind != WATCH_KIND and not is_shared(record)
    )


def snapshots_of(view: StreamView, name: str) -> list[Record]:
    """Return the snapshots of a directory artifact, newest first."""
    return list(filter(is_directory, view.snapshots(name)))


def original_of(record: Record) -> str:
    """Return the original name if a version or a snapshot is a conflict copy, else ""."""
    return text_in(record.meta, COPY_OF) if is_directory(record) else record.conflict_of


def written_on(record: Record) -> str:
    """Return the node that wrote a version. The origin of a snapshot's conflict copy is the node that replaced it."""
    return (is_directory(record) and text_in(record.meta, COPIED_FROM).partition(" ")[0]) or record.origin


def archive_name(index: Record) -> str:
    return folder_name(called(index.name))


def archive_meta(index: Record) -> tuple[tuple[str, str | int], ...]:
    """Return the metadata of a snapshot that an archive of the same content has too."""
    return tuple(item for item in index.meta if item[0] in (MODIFIED, SOURCE, UMASK))
