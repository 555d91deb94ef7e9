"""Finds files that jobs wrote in a directory that mirrors sync to. `spore safe` must report them."""

import json
import os
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress

from node.base.files.exclusions import ENVIRONMENT
from node.copying.mirror.endpoint.access import STATE, is_within
from node.copying.mirror.endpoint.commit import CONFLICTING, FOUND
from node.copying.mirror.endpoint.folder import is_git_index
from node.copying.mirror.endpoint.generations import EARLIER, identity
from node.copying.mirror.endpoint.index import Row, read_index
from node.copying.mirror.endpoint.moves import REPLACED
from node.copying.mirror.endpoint.state import beside, root_name, roots_of, states_in
from protocol.names import HELD_FOLDER
from storage.snapshots.entries import ASIDE

NO_OUTPUTS = ("/__pycache__", f"/{ASIDE}", f"/{HELD_FOLDER}")

WasSent = Callable[[str, os.stat_result], bool]
Waiting = list[tuple[str, list[WasSent]]]
States = defaultdict[str, list[str]]  # the state directories of each destination


def outputs(top: str, but: Collection[str], until_seconds: float) -> Iterator[str]:
    """Yield all symlinks, and the files that no mirror sent, skipping the paths in `but`. Raises OSError.

    That includes the files that were kept for destinations below `top`, whose state directories may be elsewhere.
    """
    states: States = defaultdict(list)
    waiting = [kept for root in roots_of(top) for kept in _read_root(root, top, but, states)]
    waiting.append((top, []))
    named: set[str] = set()  # a file has several hard links after a `--whole` swap
    while waiting:
        if time.monotonic() > until_seconds:
            raise TimeoutError
        path, sent_checks = waiting.pop()
        if path in but or path.endswith(NO_OUTPUTS) or is_git_index(path):
            continue
        try:
            status = os.lstat(path)
            if stat.S_ISLNK(status.st_mode):
                yield path
            elif stat.S_ISDIR(status.st_mode):
                waiting += _read_root(f"{path}/{root_name()}", top, but, states)
                waiting += _inside(path, sent_checks, states)
            elif path.endswith(STATE):
                continue  # a staged file
            elif stat.S_ISREG(status.st_mode) and not any(sent(path, status) for sent in sent_checks):
                single = (row for rows in _indexes(path, states) for row in rows.values())
                if identity(status) not in named and not any(row.fits(status) for row in single):
                    named.add(identity(status))
                    yield path
        except FileNotFoundError:
            continue
        except OSError:
            yield path


def _read_root(root: str, top: str, but: Collection[str], states: States) -> Waiting:
    """Add a state root's destinations below `top` to `states`, and return their directories of kept files."""
    waiting = []
    for state, destination in states_in(root):
        is_skipped = any(is_within(destination, each) and is_within(each, top) for each in but)
        if is_within(destination, top) and not is_skipped:
            states[destination].append(state)
            waiting += _kept_in(state)
    return waiting


def _kept_in(state: str) -> Waiting:
    """Return the earlier generations, in which jobs may have kept writing, and the directories of saved files."""
    names = (name for name in os.listdir(state) if name.startswith((EARLIER, FOUND, CONFLICTING, REPLACED)))
    return [(f"{state}/{name}", [_of_earlier(f"{state}/{name}")]) for name in names if "." not in name]


def _inside(folder: str, sent_checks: list[WasSent], states: States) -> Waiting:
    names = sorted(os.listdir(folder), key=lambda name: not name.endswith(STATE))  # the last name is visited first
    if "pyvenv.cfg" in names and ENVIRONMENT.issuperset(names):
        return []
    if folder.endswith(STATE):
        is_root = os.path.basename(folder).startswith(".uid-")  # it may be another user's
        in_root = [state for state, _ in states_in(folder)] if is_root else []
        return [kept for state in in_root or [folder] for kept in _kept_in(state)]
    sent_checks = [*sent_checks, *(_of_index(folder, rows) for rows in _indexes(folder, states) if rows)]
    return [(f"{folder}/{name}", sent_checks) for name in names]


def _indexes(path: str, states: States) -> Iterator[dict[str, Row]]:
    return (read_index(state).rows for state in (*states.get(path, ()), f"{path}/{STATE}", beside(path)))


def _of_index(folder: str, rows: dict[str, Row]) -> WasSent:
    cut = len(folder) + 1
    return lambda path, status: path[cut:] in rows and rows[path[cut:]].fits(status)


def _of_earlier(folder: str) -> WasSent:
    known = set()
    with suppress(OSError, ValueError), open(f"{folder}.json") as file:
        known = set(json.load(file))
    return lambda _, status: identity(status) in known
