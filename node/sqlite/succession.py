"""Tells whether another file has taken a database's path, in which case more of its sampled rows must persist.

Each state records a *file mark*: a hash of the inode number and the birth time, and three numbers from the header. The
numbers show that a file was overwritten, as by `cp`: SQLite never lowers the change counter or the schema cookie, and
without auto-vacuum it shrinks a file only by VACUUM, which raises the cookie.
"""

import ctypes
import os
import re
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from node.sqlite.header import CHANGE_COUNTER, LARGEST_ROOT_PAGE, SCHEMA_COOKIE, SIZE_IN_PAGES
from protocol.values import Record, text_in

FILE = "file"  # the meta field with the file mark
AT_FDCWD = -100  # linux/fcntl.h
AT_EMPTY_PATH = 0x1000
STATX_BTIME = 0x800  # linux/stat.h
BIRTH_TIME = slice(80, 92)  # in `struct statx`; zeros if the file system has none
_NUMBER = re.compile(r"\.([0-9a-f]{1,8})")
_LIBC = ctypes.CDLL(None)


def file_id(file: Path | int) -> str:
    """Identify the file at a path or descriptor, or return "" if there is none. A new file often reuses an inode."""
    answer = ctypes.create_string_buffer(256)
    where = (file, b"", AT_EMPTY_PATH) if isinstance(file, int) else (AT_FDCWD, os.fsencode(file), 0)
    with suppress(AttributeError):  # only Linux has this call
        _LIBC.statx(*where, STATX_BTIME, answer)
    try:
        inode = os.stat(file).st_ino
    except OSError:
        return ""
    return blake2b(b"%d" % inode + answer.raw[BIRTH_TIME], digest_size=4).hexdigest()


def file_mark(identity: str, header: bytes) -> str:
    """Return a file mark. A copy through SQLite has a header of its own, so its mark is only the identity."""
    if not header:
        return identity
    pages = b"" if any(header[LARGEST_ROOT_PAGE]) else header[SIZE_IN_PAGES]
    numbers = map(int.from_bytes, (header[CHANGE_COUNTER], header[SCHEMA_COOKIE], pages))
    return "{}.{:x}.{:x}.{:x}".format(identity, *numbers)


def is_other_file(state: Record, mark: str) -> bool:
    """Compare a file mark with a state's, in the parts that both have. A state of an older release has none."""
    earlier_id, earlier_numbers = _parse(text_in(state.meta, FILE))
    identity, numbers = _parse(mark)
    if "" not in (earlier_id, identity) and identity != earlier_id:
        return True
    has_lower_counter = numbers[:1] < earlier_numbers[:1]
    has_lower_cookie_or_size = numbers[1:] < earlier_numbers[1:]
    return bool(numbers) and (has_lower_counter or has_lower_cookie_or_size)


def _parse(mark: str) -> tuple[str, list[int]]:
    return mark.partition(".")[0], [int(number, 16) for number in _NUMBER.findall(mark)]
