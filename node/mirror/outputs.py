"""Finds files that jobs wrote in the directory that mirrors sync to (the workspace). `spore safe` must report them."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from node.ingest.unprotected import Group
from node.mirror.endpoint.access import STATE
from node.mirror.endpoint.commit import FOUND
from node.mirror.endpoint.destination import beside
from node.mirror.endpoint.folder import Folder, descend, is_git_index
from node.mirror.endpoint.generations import EARLIER, identity
from node.mirror.endpoint.index import SyncIndex
from protocol.errors import Code, Reason

WHY = Reason(
    Code.NO_MATCHING_KIND, "no mirror sent it; move it under the root, or fetch it and pass --ignore 'workspace/*'"
)

WasSent = Callable[[str, os.stat_result], bool]


def outputs(workspace: str, but: Collection[str], until_seconds: float) -> list[Group]:
    """Group the files that no mirror sent by top-level directory, skipping those in `but`. Raises TimeoutError."""
    groups: dict[str, Group] = {}
    for path, size in _unsent(workspace, but, until_seconds):
        below = path[len(workspace) + 1 :]
        folder = "workspace" + f"/{below.partition('/')[0]}" * ("/" in below)
        group = groups.setdefault(folder, Group(folder, "no kind", WHY, f"workspace/{below}"))
        group.files, group.size_bytes = group.files + 1, group.size_bytes + size
    return list(groups.values())


def _unsent(workspace: str, but: Collection[str], until_seconds: float) -> Iterator[tuple[str, int]]:
    waiting: list[tuple[str, list[WasSent]]] = [(workspace, [])]
    named: set[str] = set()  # a file has several hard links after a `--whole` swap
    while waiting:
        if time.monotonic() > until_seconds:
            raise TimeoutError
        path, sent_checks = waiting.pop()
        if path in but or path.endswith("/__pycache__") or is_git_index(path):
            continue
        try:
            status = os.lstat(path)
            if os.path.islink(path):
                continue
            if os.path.isdir(path):
                waiting += _inside(path, sent_checks)
            elif os.path.isfile(path) and not any(sent(path, status) for sent in sent_checks):
                single = _read_index(beside(path)).rows.values()
                if identity(status) not in named and not any(row.fits(status) for row in single):
                    named.add(identity(status))
                    yield path, status.st_size
        except FileNotFoundError:
            continue
        except OSError:
            yield path, 0


def _inside(folder: str, sent_checks: list[WasSent]) -> list[tuple[str, list[WasSent]]]:
    names = sorted(os.listdir(folder), key=lambda name: not name.endswith(STATE))  # the last name is visited first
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
