"""Limits the copies of one database or continuous file that repeated restores leave in `.spore-aside`."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.commands.restore.plan import is_same
from protocol.runs.restored_files import SURPLUS_COPIES, RestoredState
from storage.portable.sqlite_files import SQLITE_LOGS
from storage.snapshots.entries import Entry, InvalidSnapshotError, parse


def rotate_copies(record: Path, state: RestoredState, directory: str, entries: Iterable[Entry]) -> None:
    """Record the files that were just moved to `directory`, and delete their surplus copies unless they were edited."""
    copies = {}
    with suppress(OSError, ValueError, TypeError):
        copies = dict(json.loads(record.read_bytes()))
    with suppress(OSError, ValueError, TypeError, InvalidSnapshotError):
        for entry in entries:
            key = f"{state.name}\0{state.line}\0{entry.path}"
            listed = [(local, parse(row)[1]) for local, row in copies.get(key, ()) if os.path.lexists(local)]
            listed.append((f"{directory}/{entry.path}", entry._replace(stamp=0)))
            for local, written in listed[SURPLUS_COPIES]:
                if written and os.path.realpath(local) == local and not has_logged_changes(local):
                    _delete_if_same(local, written)
            del listed[SURPLUS_COPIES]
            copies[key] = listed
        replace_file(record, json.dumps(copies).encode())


def has_logged_changes(local: str) -> bool:
    """Whether a database has a log with the user's changes, which need that database."""
    for suffix in SQLITE_LOGS:
        with suppress(OSError):
            if os.path.getsize(local + suffix):
                return True
    return False


def _delete_if_same(local: str, written: Entry) -> None:
    with suppress(OSError):
        if is_same(written, os.lstat(local), local):
            os.unlink(local)
            os.removedirs(os.path.dirname(local))  # the newer copies keep `.spore-aside` itself
