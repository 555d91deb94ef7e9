"""The metadata that the retention rules read from the snapshots of live files and directory artifacts."""

import re
from dataclasses import replace

from protocol.composites import is_index
from protocol.fleet import WATCH_KIND
from protocol.names import BEFORE_CRASH, called, folder_name
from protocol.shares.records import is_shared
from protocol.values import Record, number_in, text_in

BYTES = "size"  # the size of the assembled file, or of a directory's archive
CONTENT = "pages"  # of a live file: "sqlite" or "log"
DATABASE = "sqlite"
FILES = "files"  # the number of a directory's files
DIRECTORY_MARK = ("directory", 1)
SOURCE = "source"  # a hash of the path of the directory that was put
COPY_OF = "copy_of"  # the original name of a directory's conflict copy
COPIED_FROM, COPIED_AT = "copied_from", "copied_at"  # the writer and the timestamp of its original
CONVERTED_MARK = ("converted", 1)  # on an archive: it has the content of the snapshot whose timestamp it follows
# A live file before a reset, a replacement or a crash.
_KEPT_NAME = re.compile(rf"(.+)~[0-9]{{8}}T[0-9]{{6}}Z(?:-[0-9a-f]+)?(?:{BEFORE_CRASH})?")


def size_of(index: Record) -> int:
    return number_in(index.meta, BYTES, 0)


def is_paged(record: Record) -> bool:
    """Whether a record is a snapshot of a live database or log. A guest's scope assumes that a watch is never one."""
    return bool(text_in(record.meta, CONTENT)) and is_index(record.name) and record.kind != WATCH_KIND


def is_directory(record: Record) -> bool:
    """Whether a record is a snapshot of a directory artifact. A guest's scope assumes that a watch is never one."""
    return (
        DIRECTORY_MARK in record.meta and is_index(record.name) and record.kind != WATCH_KIND and not is_shared(record)
    )


def as_archive(index: Record) -> Record:
    """Describe a directory's snapshot with the name and size of its archive. The digest stays that of the index."""
    return replace(index, name=folder_name(called(index.name)), size=size_of(index))


def original_of(record: Record) -> str:
    """Return the original name if a version or a snapshot is a conflict copy, else ""."""
    if is_paged(record) and (kept := _KEPT_NAME.fullmatch(called(record.name))):
        return kept[1]
    return text_in(record.meta, COPY_OF) if is_directory(record) else record.conflict_of
