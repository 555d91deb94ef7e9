"""Gives a finished file its path, so that a program which watches the directory gets one inotify event for it."""

import errno
import os
import stat
from contextlib import suppress
from pathlib import Path

from storage.blobstore.private import try_link
from storage.blobstore.safe_paths import discard_temp_file, rename_new_folder
from storage.files import FileLayer, open_and_close, opened, suppress_errno
from storage.portable.no_follow import FILE_FLAGS

WRITE_FLAGS = FILE_FLAGS | os.O_RDWR


def move_into_place(files: FileLayer, source: Path, target: Path, *, replaces: bool) -> None:
    """Rename a file from staging. Unless it `replaces` the target, raise FileExistsError if that exists.

    It renames a new hard link, so the source may stay. A descriptor that was opened through the renamed name would
    cause a second event, IN_CLOSE_WRITE. The caller syncs both directories.
    """
    link = Path(f"{source}.new")
    if not try_link(files, source, link, errno.EEXIST):
        link = source
    try:
        if replaces:
            files.rename(link, target)
        elif link == source:
            rename_new_folder(files, source, target)
        else:
            _rename_new(files, link, target)
    except OSError:
        if link != source:
            discard_temp_file(files, link)
        raise


def _rename_new(files: FileLayer, link: Path, target: Path) -> None:
    """On NFS, only a hard link cannot overwrite a user's new file. Readers then get IN_CLOSE_WRITE instead."""
    with suppress_errno(errno.EINVAL):
        files.rename_new(link, target)
        return
    with opened(files, link, FILE_FLAGS) as fd:
        mode = stat.S_IMODE(files.fstat(fd).st_mode)
        files.link(link, target)
        with suppress(OSError):  # the file is published in any case
            _close_as_writer(files, fd, mode, target)
    discard_temp_file(files, link)


def _close_as_writer(files: FileLayer, fd: int, mode: int, target: Path) -> None:
    if mode & stat.S_IWUSR:
        open_and_close(files, target, WRITE_FLAGS)
        return
    files.fchmod(fd, mode | stat.S_IWUSR)
    try:
        open_and_close(files, target, WRITE_FLAGS)
    finally:
        files.fchmod(fd, mode)
