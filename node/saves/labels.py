"""Attaches small records to a run's directory without adding an entry to it.

A label is an extended attribute, which stays on a volume when its container is replaced. Many file systems have none,
and a command may recreate its directory, so the private directory has a copy.
"""

import json
import os
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.host.atomic_files import replace_file
from node.saves.formats import DamagedError, read_whole
from node.saves.private_directory import LABEL_PREFIX, private_directory

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

NO_ATTRIBUTE = (OSError, AttributeError)  # Python has the calls for extended attributes only on Linux


def read_record[T: DataclassInstance](folder: Path, data: Path, name: str, blank: T) -> T | None:
    """Return a label as a record whose fields have the types of those in `blank`. None if it is missing or damaged."""
    try:
        stored = json.loads(read_label(folder, data, name))
        return replace(blank, **{key: type(default)(stored[key]) for key, default in asdict(blank).items()})
    except ValueError, TypeError, KeyError, OverflowError, RecursionError:
        return None


def write_record(folder: Path, data: Path, name: str, record: DataclassInstance) -> None:
    write_label(folder, data, name, json.dumps(asdict(record)).encode())


def read_label(folder: Path, data: Path, name: str) -> bytes:
    """Return a directory's label, or b"". `data` is the agent's data directory."""
    with suppress(*NO_ATTRIBUTE):
        return os.getxattr(folder, LABEL_PREFIX + name)
    with suppress(DamagedError):
        return read_whole(private_directory(folder, data) / name)
    return b""


def write_label(folder: Path, data: Path, name: str, value: bytes) -> None:
    """Store a label wherever that is possible. ext4 has 4 KiB for all attributes of a directory (xattr(7))."""
    private = private_directory(folder, data)
    if private.parent != folder:
        with suppress(OSError):
            replace_file(private / name, value, mode=0o644)
    try:
        os.setxattr(folder, LABEL_PREFIX + name, value)
    except NO_ATTRIBUTE:
        with suppress(*NO_ATTRIBUTE):
            os.removexattr(folder, LABEL_PREFIX + name)  # an outdated attribute would hide the copy
