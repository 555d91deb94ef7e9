"""Finds files that jobs wrote in a directory that mirrors sync to. `spore safe` must report them."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from node.mirror.endpoint.access import STATE
from node.mirror.endpoint.commit import FOUND
from node.mirror.endpoint.destination import beside
from node.mirror.endpoint.folder import Folder, descend, is_git_index
from node.mirror.endpoint.generations import EARLIER, identity
from node.mirror.endpoint.index import SyncIndex
from protocol.names import HELD_FOLDER
from storage.snapshots.entries import ASIDE

NO_OUTPUTS = ("/__pycache__", f"/{ASIDE}", f"/{HELD_FOLDER}")
# All that a virtual environment has at its top (PEP 405). Its links lead to the system's Python.
ENVIRONMENT = {"pyvenv.cfg", "bin", "etc", "include", "lib", "lib64", "share", ".gitignore", ".lock", "CACHEDIR.TAG"}

WasSent = Callable[[str, os.stat_result], bool]


def outputs(top: str, but: Collection[str], until_seconds: float) -> Iterator[str]:
    """Yield all symlinks, and the files that no mirror sent, skipping the paths in `but`. Raises TimeoutError."""
    waiting: list[tuple[str, list[WasSent]]] = [(top, [])]
    named: set[str] = set()  # a file has several hard links after a `--whole` swap
    while waiting:
        if time.monotonic() > until_seconds:
            raise TimeoutError
        path, sent_checks = waiting.pop()
        if path in but or path.endswith(NO_OUTPUTS) or is_git_index(path):
            continue
        try:
            status = os.lstat(path)
            if os.path.islink(path):
                yield path
            elif os.path.isdir(path):
                waiting += _inside(path, sent_checks)
            elif os.path.isfile(path) and not any(sent(path, status) for sent in sent_checks):
                single = _read_index(beside(path)).rows.values()
                if identity(status) not in named and not any(row.fits(status) for row in single):
                    named.add(identity(status))
                    yield path
        except FileNotFoundError:
            continue
        except OSError:
            yield path


def _inside(folder: str, sent_checks: list[WasSent]) -> list[tuple[str, list[WasSent]]]:
    names = sorted(os.listdir(folder), key=lambda name: not name.endswith(STATE))  # the last name is visited first
    if "pyvenv.cfg" in names and ENVIRONMENT.issuperset(names):
        return []
    if folder.endswith(STATE):  # earlier generations, in which jobs may have kept writing, and saved files
        kept = (f"{folder}/{name}" for name in names if name.startswith((EARLIER, FOUND)) and "." not in name)
        return [(each, [_of_earlier(each)]) for each in kept]
    if rows := _read_index(f"{folder}/{STATE}" if STATE in names else beside(folder)).rows:
        cut = len(folder) + 1
        sent_checks = [*sent_checks, lambda path, status: path[cut:] in rows and rows[path[cut:]].fits(status)]
    return [(f"{folder}/{name}", sent_checks) for name in names]


def _read_index(state: str) -> SyncIndex:
    index = SyncIndex()
    if os.path.isdir(state):
        with Folder(descend(None, state)) as folder:
            index.catch_up(folder.descriptor)
    return index


def _of_earlier(folder: str) -> WasSent:
    known = set()
    with suppress(OSError, ValueError), open(f"{folder}.json") as file:
        known = set(json.load(file))
    return lambda _, status: identity(status) in known
