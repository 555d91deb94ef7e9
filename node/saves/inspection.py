"""Decides whether a checkpoint directory is whole, for the root, for watched directories and for shares."""

import time
from collections.abc import Container, Iterable
from dataclasses import dataclass
from pathlib import Path

from node.saves.frameworks import Checkpoint, Framework, IncompleteError, whole
from node.saves.names import is_log_in_checkpoint
from node.saves.namesakes import has_only_results, is_foreign
from storage.archive.tree import Tree
from storage.blobstore.leases import OpenState, writer_of
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS

RECENT_NS = 60 * 10**9  # a file that is this much older than the newest one is not checked for writers


@dataclass(frozen=True, slots=True)
class Findings:
    """The state of a checkpoint directory. Each text follows "is incomplete: ", and is empty if it does not apply."""

    open_file: str  # a program is writing a file that must be complete
    open_log: str  # a program is writing a file that is useful before it is complete
    lacks: str  # the framework's rules find a file missing or damaged; not checked while `open_file` applies
    marked: bool  # the framework's completion marker is present
    is_results: bool  # it has the samples or scores of a step, from which no trainer resumes


def examine(checkpoint: Checkpoint, framework: Framework | None, required: Container[str] | None = None) -> Findings:
    """Check a directory for writers, and by its framework's rules if it has one.

    `required` has the paths that must be complete, for a caller that copies the others separately. By default, all but
    the logs must be complete.
    """
    files: list[tuple[str, int]] = []
    logs: list[tuple[str, int]] = []
    for at, entry in enumerate(checkpoint.tree.listing.entries):
        if entry.type == "file":
            is_required = not is_log_in_checkpoint(entry.path) if required is None else entry.path in required
            if is_required or required is None:
                (files if is_required else logs).append((entry.path, checkpoint.tree.mtimes_ns[at]))
    open_file = _first_open(checkpoint, files)
    logs.sort(key=lambda log: not log[0].endswith(".jsonl"))  # an open one shows that the directory is a live run's
    open_log = _first_open(checkpoint, logs)
    if framework is None:
        return Findings(open_file, open_log, "", marked=False, is_results=False)
    is_results = bool(framework.rules) and not framework.still_running and has_only_results(checkpoint)
    lacks = "" if open_file else _lacks(checkpoint, framework, is_results)
    return Findings(open_file, open_log, lacks, framework.has_ended(checkpoint), is_results)


def _first_open(checkpoint: Checkpoint, files: Iterable[tuple[str, int]]) -> str:
    mtimes_ns = dict(files)
    newest_ns = min(time.time_ns(), max(mtimes_ns.values(), default=0))
    for path, mtime_ns in mtimes_ns.items():
        if mtime_ns > newest_ns - RECENT_NS and has_writer(checkpoint.file(path)):
            return f"a program is writing {path}"
    return ""


def _lacks(checkpoint: Checkpoint, framework: Framework, is_results: bool) -> str:
    """Apply a framework's rules, or only those for all checkpoints if another program uses the framework's names."""
    lacks = framework.lacks(checkpoint)
    if not lacks or not (is_results or is_foreign(checkpoint)):
        return lacks
    try:
        whole(checkpoint)
    except IncompleteError as error:
        return str(error) if str(error).isprintable() else lacks
    return ""


def has_writer(path: str | Path, folder_fd: int | None = None) -> bool:
    """Whether a program is known to have a file open for writing. False if the file cannot be opened."""
    try:
        with open_descriptor(path, FILE_FLAGS, dir_fd=folder_fd) as fd:
            return writer_of(fd) is OpenState.PRESENT
    except OSError as error:
        return isinstance(error, BlockingIOError)  # another program holds a write lease


def mark_without_logs(tree: Tree, settle_seconds: float) -> int:
    """Hash the inode, size and mtime of all files but logs. Return 0 if one changed in the last `settle_seconds`."""
    entries = tree.listing.entries
    stamps = tuple(tree.stamp(at) for at, entry in enumerate(entries) if not is_log_in_checkpoint(entry.path))
    return hash(stamps) if all(mtime_ns / 1e9 <= time.time() - settle_seconds for *_, mtime_ns in stamps) else 0
