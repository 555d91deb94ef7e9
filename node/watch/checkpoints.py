"""Finds the checkpoints in a watched directory and says whether they are whole, by the rules of `node.ingest`."""

from __future__ import annotations

import errno
import os
import re
from array import array
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from node.ingest.checkpoints.contents import save_time_ns
from node.ingest.checkpoints.formats import CHECKED, UNREADABLE, damage_of
from node.ingest.checkpoints.frameworks import (
    Checkpoint,
    Framework,
    IncompleteError,
    framework_of,
    whole,
    will_be_renamed,
)
from node.ingest.open_logs import stays_open
from node.watch.access import FILE_FLAGS, FOLDER_FLAGS
from node.watch.exclusions import Scope, exclusion, scope_in
from node.watch.namesakes import has_only_results, is_foreign
from protocol.names import INCOMPLETE
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.blobstore.leases import OpenState, writer_of
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import ASIDE, RESTORING
from storage.snapshots.listing import joined

NAMES_MAX = 1_000  # entries read per directory; a framework's own files are among the first thousand
RECENT_NS = 60 * 10**9  # a file that is this much older than the newest one is not checked for writers
FILE_ENDINGS = (".ckpt", ".pt", ".pth", ".safetensors")  # of a checkpoint that is one file
LOG_ENDINGS = (".csv", ".tsv", ".out", ".err", ".txt", ".stdout", ".stderr", ".wandb")
TRACKERS = ("latest", "latest_checkpointed_iteration.txt")  # name the newest checkpoint beside them
NEVER_FINISHED = f"~{INCOMPLETE}"  # `spore restore` appends this to the name of such a checkpoint

_STEP = re.compile(r"(?:step|iter|iteration)s?[-_=]?(\d{1,18})|(\d{1,18})\D*$")


class Found(NamedTuple):
    """A checkpoint on disk. The step comes from its name and is only for display."""

    path: str
    step: int | None
    whole: bool
    saved_ns: int


@dataclass(frozen=True, slots=True)
class Inspection:
    """The state of a checkpoint directory. Logs and live databases in it affect no field."""

    lacks: str  # why it is incomplete, or ""
    has_writer: bool
    marked: bool  # the framework's completion marker is present
    mark: int  # changes with every write
    saved_ns: int
    changed_ns: int
    is_results: bool  # it has the samples or scores of a step, from which no trainer resumes
    is_empty: bool


def is_log(path: str) -> bool:
    """Whether a file is useful while its program still appends to it."""
    return path.endswith(LOG_ENDINGS) or stays_open(path)


def step_of(path: str) -> int | None:
    match = _STEP.search(path.rpartition("/")[2].removesuffix(".ckpt"))
    return int(match[1] or match[2]) if match else None


def file_damage(path: Path, size: int) -> str:
    """Return why a file in a checkpoint format is incomplete, or "". Many programs write empty `.bin` files."""
    return damage_of(path, size) if path.name.endswith(CHECKED) and (size or path.suffix != ".bin") else ""


def framework_at(root: str, folder: str) -> Framework | None:
    """Return the framework that writes a directory as one checkpoint, or None.

    The watched directory itself counts only by its contents, and not if it merely has a model beside other outputs.
    """
    name = folder.rpartition("/")[2]
    try:
        with os.scandir(os.path.join(root, folder)) as entries:
            names = [entry.name for entry in islice(entries, NAMES_MAX)]
    except OSError:
        return None
    if name.endswith(NEVER_FINISHED):
        return None
    if will_be_renamed(name, names):
        return Framework("a temporary name", ())
    framework = framework_of(name, names)
    if framework is None or framework.still_running or (not folder and framework.name == "save_pretrained"):
        return None
    return framework


def inspect(folder: Path, framework: Framework) -> Inspection:
    """Check whether a checkpoint directory is whole. Raises OSError, also if an unreadable file leaves that open."""
    tree = _tree_of(folder)
    stamps = _stamps(tree)
    newest_ns = max((stamp[2] for stamp in stamps.values()), default=0)
    recent = (path for path, (inode, _, mtime_ns) in stamps.items() if inode and mtime_ns > newest_ns - RECENT_NS)
    writing = next((path for path in recent if has_writer(folder / path)), "")
    checkpoint = Checkpoint(folder, tree)
    is_results = bool(framework.rules) and has_only_results(checkpoint)
    lacks = f"a program is writing {writing}" if writing else _lacks(checkpoint, framework, is_results)
    if lacks.endswith(UNREADABLE):
        raise PermissionError(errno.EACCES, f"{lacks.removesuffix(UNREADABLE)}is not readable")
    if not framework.rules:
        lacks = "its name is temporary"
    changed_ns = max(newest_ns, folder.lstat().st_mtime_ns)
    marked, mark = framework.has_ended(checkpoint), hash(tuple(stamps.items()))
    return Inspection(
        lacks, bool(writing), marked, mark, save_time_ns(tree), changed_ns, is_results, not checkpoint.folders
    )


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


def _tree_of(folder: Path) -> Tree:
    """List a checkpoint without the directories of `spore restore`, which may have its torn files."""
    tree = with_link_targets(folder, read_tree(folder))
    entries = tree.listing.entries
    kept = [at for at, entry in enumerate(entries) if {ASIDE, RESTORING}.isdisjoint(entry.path.split("/"))]
    return replace(
        tree,
        listing=replace(tree.listing, entries=tuple(entries[at] for at in kept)),
        inodes=array("Q", (tree.inodes[at] for at in kept)),
        mtimes_ns=array("q", (tree.mtimes_ns[at] for at in kept)),
    )


def mark_of(folder: Path) -> int:
    """Return the `mark` that `inspect` would find now. Raises OSError."""
    return hash(tuple(_stamps(_tree_of(folder)).items()))


def _stamps(tree: Tree) -> dict[str, tuple[int, int, int]]:
    """Return the inode, size and mtime of everything but logs and live databases."""
    entries = tree.listing.entries
    live = {entry.path.rpartition("-")[0] for entry in entries if entry.path.endswith(SIDECARS)}
    live |= {base + suffix for base in live for suffix in SIDECARS}
    return {e.path: tree.stamp(at) for at, e in enumerate(entries) if not is_log(e.path) and e.path not in live}


def has_writer(path: Path) -> bool:
    try:
        fd = os.open(path, FILE_FLAGS)
    except OSError as error:
        return isinstance(error, BlockingIOError)  # another program holds a write lease
    try:
        return writer_of(fd) is OpenState.PRESENT
    finally:
        os.close(fd)


def checkpoints_in(directory: Path) -> list[Found]:
    """List the checkpoint directories and files that a watch would protect, oldest first."""
    root, found = os.path.realpath(directory), []
    stack: list[tuple[str, Scope]] = [("", ())]
    while stack:
        folder, outer = stack.pop()
        with suppress(OSError):
            if (framework := framework_at(root, folder)) is not None:
                state = inspect(Path(root, folder), framework)
                if not state.is_results:
                    found.append(Found(folder, step_of(folder), not state.lacks, state.saved_ns or state.changed_ns))
            elif not folder.endswith(NEVER_FINISHED):
                stack += _list_folder(root, folder, outer, found)
    return sorted(found, key=lambda each: (each.saved_ns, each.step or 0, each.path))


def _list_folder(root: str, folder: str, outer: Scope, found: list[Found]) -> list[tuple[str, Scope]]:
    """Add a directory's checkpoint files to `found`, and return its subdirectories."""
    fd, below = os.open(os.path.join(root, folder), FOLDER_FLAGS), []
    try:
        scope = scope_in(outer, folder, fd)
        for entry in list(os.scandir(fd)):
            path, is_folder = joined(folder, entry.name), entry.is_dir(follow_symlinks=False)
            is_file = entry.name.endswith(FILE_ENDINGS) and entry.is_file(follow_symlinks=False)
            if not (is_folder or is_file) or exclusion(scope, path, is_folder, fd):
                continue
            if is_folder:
                below.append((path, scope))
            else:
                status, full = entry.stat(follow_symlinks=False), Path(root, path)
                if (damage := file_damage(full, status.st_size)) != UNREADABLE:
                    found.append(Found(path, step_of(path), not damage and not has_writer(full), status.st_mtime_ns))
    finally:
        os.close(fd)
    return below
