"""Compares the directories of multi-host checkpoints with their shares, because no snapshot has their files."""

import os
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from node.agent.verifier.directory import Comparison, Written
from node.base.files.paths import with_parents
from node.capture.watch.shares.registry import Shared
from node.capture.watch.shares.writing import on_loop
from node.capture.watch.stored_listing import read_listing
from node.context.context import DISK_ERRORS
from node.saves.checkpoints import subset
from node.saves.names import is_log_in_checkpoint
from protocol.errors import SporeError
from protocol.streams.summary import taken_at
from storage.archive.tree import read_tree, with_link_targets
from storage.portable.shares import PARTIAL

if TYPE_CHECKING:
    from node.agent.agent import Agent


def not_in_shares(agent: Agent, check: Comparison, differing: Mapping[str, Written], job_ns: int) -> dict[str, Written]:
    """Return those differences of a job's directory that no share has either. `job_ns` is the job's start. Blocks.

    A save that retention has retired, or of which spore has downloaded only some ranges, has no listing to compare
    with. Only the files that were written or moved into it afterwards count.
    """
    by_folder: dict[str, list[str]] = defaultdict(list)
    for path in differing:
        for folder in with_parents(path)[:-1]:
            by_folder[folder].append(path)
    lacking = dict(differing)
    for folder, paths in by_folder.items():
        top = f"{check.top}/{folder}"
        is_partial = os.path.exists(f"{top}/{PARTIAL}")
        shared = agent.watches.shares.directories.get(top, Shared(""))
        saves = on_loop(agent, partial(agent.core.streams.saves, shared.name)) if shared.name else []
        if is_partial or (shared.name and not saves):
            with suppress(OSError):  # the trainer may be deleting the save
                moved_in = _moved_in(top, shared, job_ns)
                for path in paths:
                    is_old = differing[path].mtime_ns <= max(job_ns, shared.saved_ns)
                    if is_old and path.removeprefix(f"{folder}/") not in moved_in:
                        lacking.pop(path, None)
        shares = [save.records_of(host) for save in saves for host in save.shares]
        shares.sort(key=lambda records: records[-1].origin != agent.node)  # the others' listings must be fetched
        for records in shares:
            if lacking.keys().isdisjoint(paths):
                break
            with suppress(SporeError, *DISK_ERRORS):
                taken_ns = int(taken_at(records[-1]) * 1e9)
                listing = read_listing(agent, records)
                of_share = replace(check, top=top, listing=listing, taken_ns=taken_ns, restored_ns=job_ns)
                for path in lacking.keys() & paths:
                    if of_share.has_file(path.removeprefix(f"{folder}/")):
                        del lacking[path]
    return lacking


def _moved_in(top: str, shared: Shared, job_ns: int) -> set[str]:
    """Return the entries of a save that may have arrived after it, whatever their mtimes are. Raises OSError.

    A move or a copy sets the ctime. So do the agent's hard links, but those leave the share's mark as it was.
    """
    tree = with_link_targets(top, read_tree(top))
    ctimes_ns = {}
    for entry in tree.listing.entries:  # moving a directory leaves the ctimes of its files
        ctimes_ns[entry.path] = max(os.lstat(f"{top}/{path}").st_ctime_ns for path in with_parents(entry.path))
    without_logs = subset(tree, lambda path, _: not is_log_in_checkpoint(path))
    of_job = subset(without_logs, lambda path, _: ctimes_ns[path] >= job_ns)
    changed = {path for path, ctime_ns in ctimes_ns.items() if ctime_ns > max(job_ns, shared.saved_ns)}
    for files in (without_logs, of_job):
        if files.mark == shared.mark:
            return changed - {entry.path for entry in files.listing.entries}
    return changed
