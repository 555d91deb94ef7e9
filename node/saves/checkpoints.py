"""Finds the checkpoints in a watched directory and says whether they are whole."""

import errno
import json
import os
import re
from array import array
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from node.base.files.exclusions import OWN_FOLDERS, included_below
from node.base.files.paths import is_within_any, name_of
from node.base.files.stability import is_database
from node.saves.checkpoint_globs import selects
from node.saves.containers import State, state_of
from node.saves.contents import save_time_ns
from node.saves.formats import UNREADABLE, DamagedError, opened, size_of
from node.saves.frameworks import (
    NAMES_MAX,
    Checkpoint,
    Framework,
    IncompleteError,
    framework_of,
    whole,
    will_be_renamed,
)
from node.saves.inspection import examine, has_writer
from node.saves.names import SAVE_ENDINGS, is_log, is_log_in_checkpoint, may_be_save
from node.saves.namesakes import Objection, weigh_objection
from node.saves.unclosed import UnclosedFiles
from protocol.names import INCOMPLETE
from protocol.runs.local_files import SETTINGS_ENDINGS, SOURCE_ENDINGS
from protocol.steps import BRIDGE_TRACKER, step_of
from storage import presence
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.portable.sqlite_files import SIDECARS, database_of

TRACKERS = ("latest", "latest_checkpointed_iteration.txt", BRIDGE_TRACKER)  # name the newest checkpoint beside them
NEVER_FINISHED = f"~{INCOMPLETE}"  # `spore restore` appends this to the name of such a checkpoint
TEXT_BYTES_MAX = 1 << 20  # of a file that is parsed as JSON
LEVELDB_FILE = re.compile(r"LOCK|CURRENT|IDENTITY|(?:MANIFEST|OPTIONS)-\d+|\d+\.(?:sst|ldb|log|blob)")
SELECTED = Framework("a trainer", (whole,))  # for a directory that only `--checkpoints` names

_Stamps = dict[str, tuple[int, int, int]]  # the inode, size and mtime of each path


class Found(NamedTuple):
    """A checkpoint on disk. The step comes from its name."""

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
    size_bytes: int
    is_unconfirmed: bool  # it lacks only the files of a framework that nothing but its name suggests
    has_optimizer: bool  # frameworks pause before they write this file, and finish right after it


def is_cut_off(path: Path) -> bool:
    """Whether a file has a known format, and was not written to its end.

    `spore run` asks this so that a save which its command left half written never counts as finished.
    """
    try:
        with opened(path) as file:
            state = state_of(file.fileno(), size_of(file), path.name)
    except DamagedError:
        return False
    return state is not None and bool(state.damage)


def is_usable_without_close(root: str, path: str) -> bool:
    """Whether a file is valid after its writer's kill: its format proves it whole, or it is a database or a log.

    Such a file is not recorded as unclosed, so that a kill does not cost its newest content.
    """
    folder, _, name = path.rpartition("/")
    if LEVELDB_FILE.fullmatch(name) and presence.exists(Path(root, folder, "CURRENT")):  # RocksDB recovers from a crash
        return True
    try:
        with opened(Path(root, path)) as file:
            size = size_of(file)
            container_state = state_of(file.fileno(), size, path)
            if container_state is not None:
                return container_state is State.WHOLE
            if is_database(file.fileno()):
                return True
            start = file.read(TEXT_BYTES_MAX)
    except DamagedError:
        return True  # it was deleted or renamed
    if _is_json(start):
        return True
    first_line, newline, _ = start.partition(b"\n")
    is_text = b"\0" not in start  # binary weights may follow a line of hyperparameters
    return is_text and bool(newline) and _is_json(first_line)  # one row per line


def _is_json(content: bytes) -> bool:
    """Whether some bytes are a complete JSON object or array. A number does not count, as it may be cut off."""
    try:
        return isinstance(json.loads(content), dict | list)
    except ValueError, RecursionError:
        return False


def framework_at(root: str, folder: str, globs: Sequence[str] = ()) -> Framework | None:
    """Return the framework that writes a directory as one checkpoint, or None if its files are independent.

    A directory with a temporary name is a checkpoint that is never whole. The watched directory itself counts only by
    its contents, and not if it merely has a model beside other outputs. A checkpoint's files are stored together or not
    at all, so that no snapshot has half a save. Any directory that `globs` select is a checkpoint.
    """
    try:
        names = first_names(root, folder)
    except OSError:
        return None
    return framework_with(folder, names) or (SELECTED if selects(globs, folder) else None)


def first_names(root: str, folder: str) -> list[str]:
    """Return enough of a directory's entries to identify its framework. Raises OSError."""
    with os.scandir(os.path.join(root, folder)) as entries:
        return [entry.name for entry in islice(entries, NAMES_MAX)]


def framework_with(folder: str, names: list[str]) -> Framework | None:
    """Return the result of `framework_at` for a directory that has these entries."""
    name = name_of(folder)
    names = names[:NAMES_MAX]
    if name.endswith(NEVER_FINISHED):
        return None
    if will_be_renamed(name, names):
        return Framework("a temporary name", ())
    framework = framework_of(name, names)
    if framework is None or framework.still_running:
        return None
    is_model_among_outputs = not folder and framework.name == "save_pretrained"
    return None if is_model_among_outputs else framework


def inspect(
    folder: Path, framework: Framework, excluded: Collection[str] = (), is_selected: bool = False
) -> Inspection:
    """Check whether a checkpoint directory is whole. Raises OSError, also if an unreadable file leaves that open.

    A watch decides by the result whether to store the checkpoint yet, and `spore run` whether to resume from it.

    A watch passes `excluded`, the paths in the directory that it does not store. They may be open or changing. The
    framework's rules still apply to them, because a restore would leave a cut-off one for the trainer to load.
    `is_selected` says that `--checkpoints` names the directory.
    """
    tree = _tree_of(folder)
    all_stamps = _stamps(folder, tree)
    stamps = _without_excluded(all_stamps, excluded)
    checkpoint = Checkpoint(folder, tree)
    findings = examine(checkpoint, framework, stamps)
    lacks = findings.open_file or findings.lacks
    if lacks.endswith(UNREADABLE):
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), f"{folder}")
    objection = Objection.CONFIRMED
    if findings.lacks and framework.rules and _has_intact_files(checkpoint):
        objection = weigh_objection(checkpoint, is_selected)
    if objection is Objection.OVERRULED:
        lacks = ""
    newest_ns = max((mtime_ns for _, _, mtime_ns in stamps.values()), default=0)
    return Inspection(
        lacks=lacks if framework.rules else "its name is temporary",  # see `framework_at`
        has_writer=bool(findings.open_file),
        marked=findings.marked and not findings.lacks,
        mark=hash(tuple(stamps.items())),
        saved_ns=save_time_ns(tree),
        changed_ns=max(newest_ns, folder.lstat().st_mtime_ns),
        is_results=findings.is_results and not is_selected,
        is_empty=not checkpoint.folders,
        size_bytes=sum(size for _, size, _ in all_stamps.values()),
        is_unconfirmed=objection is Objection.UNCONFIRMED,
        has_optimizer=any("optim" in name for name in checkpoint.names),
    )


def _has_intact_files(checkpoint: Checkpoint) -> bool:
    """Whether a directory has files, and passes the checks that hold whichever program wrote it."""
    if not checkpoint.folders:
        return False
    try:
        whole(checkpoint)
    except IncompleteError:
        return False
    return True


def _without_excluded(stamps: _Stamps, excluded: Collection[str]) -> _Stamps:
    """Leave out the paths at or below an excluded one. A save stays, because writing it is part of the checkpoint."""
    if not excluded:
        return stamps
    return {path: stamp for path, stamp in stamps.items() if not is_within_any(path, excluded) or may_be_save(path)}


def _tree_of(folder: Path) -> Tree:
    """List a checkpoint without spore's own directories, which may have its torn files."""
    tree = with_link_targets(folder, read_tree(folder))
    return subset(tree, lambda path, _: OWN_FOLDERS.isdisjoint(path.split("/")))


def subset(tree: Tree, is_kept: Callable[[str, int], bool]) -> Tree:
    """Return the entries of a tree for which `is_kept(path, mtime_ns)` holds.

    A tree keeps its inodes and mtimes in arrays beside its entries, so all three are filtered alike.
    """
    entries = tree.listing.entries
    kept = [at for at, entry in enumerate(entries) if is_kept(entry.path, tree.mtimes_ns[at])]
    return replace(
        tree,
        listing=replace(tree.listing, entries=tuple(entries[at] for at in kept)),
        inodes=array("Q", (tree.inodes[at] for at in kept)),
        mtimes_ns=array("q", (tree.mtimes_ns[at] for at in kept)),
    )


def mark_of(folder: Path, excluded: Collection[str] = ()) -> int:
    """Return a hash that changes with every write to a checkpoint, as `Inspection.mark` does. Raises OSError."""
    all_stamps = _stamps(folder, _tree_of(folder))
    stamps = _without_excluded(all_stamps, excluded)
    return hash(tuple(stamps.items()))


def _stamps(folder: Path, tree: Tree) -> _Stamps:
    """Return the inode, size and mtime of a checkpoint's entries, by which a change is detected.

    Logs and live databases are left out. They change all the time, so the checkpoint would never seem finished.
    """
    entries = tree.listing.entries
    databases = {database_of(entry.path) for entry in entries}
    # A directory without a step in its name may be a run's, whose text files stay open until the run ends.
    is_its_log = is_log if step_of(folder.name) is None else is_log_in_checkpoint
    stamps = {}
    for at, entry in enumerate(entries):
        if not (is_its_log(entry.path) or entry.path in databases or entry.path.endswith(SIDECARS)):
            stamps[entry.path] = tree.stamp(at)
    return stamps


def checkpoints_in(directory: Path, globs: Sequence[str] = ()) -> list[Found]:
    """List the checkpoint directories and files that a watch would protect, in the order of their save times.

    Any file that a killed command left unclosed is listed too, as a checkpoint that is not whole.

    `globs` are those of `--checkpoints`, and add to the checkpoints that spore recognizes. The `Inventory` of
    `spore run` judges them alike, but offers only the selected ones. A restore must know every torn save, because the
    command may open any of them.
    """
    root = os.path.realpath(directory)
    found = _find_checkpoints(root, globs)
    found = _with_unclosed(found, UnclosedFiles.read(root, globs))
    return sorted(found, key=lambda each: (each.saved_ns, each.step or 0, each.path))


def _find_checkpoints(root: str, globs: Sequence[str]) -> list[Found]:
    """Search a tree for checkpoints, without entering them. Excluded and unreadable directories are skipped.

    A directory of results, such as the samples of a step, is left out because no trainer resumes from it. So is an
    unconfirmed one with an optimizer, which is neither offered to the command nor hidden from it.
    """
    found: list[Found] = []

    def enters(folder: str) -> bool:
        framework = framework_at(root, folder, globs)
        if framework is None:
            return not folder.endswith(NEVER_FINISHED)
        state = inspect(Path(root, folder), framework, is_selected=selects(globs, folder))
        may_be_finished = state.is_unconfirmed and state.has_optimizer
        is_prepared = framework is SELECTED and state.is_empty and step_of(folder) is None  # as by `mkdir out/state`
        if not (state.is_results or may_be_finished or is_prepared):
            saved_ns = state.saved_ns or state.changed_ns
            found.append(Found(folder, step_of(folder), whole=not state.lacks, saved_ns=saved_ns))
        return False

    def may_have_save(path: str, entry: os.DirEntry[str]) -> bool:
        if entry.is_dir(follow_symlinks=False) or may_be_save(path):
            return True
        return selects(globs, path) and not _has_own_restore_rule(root, path)

    for path, entry in included_below(root, may_have_save, enters):
        if entry.is_file(follow_symlinks=False) and (save := save_at(Path(root, path), path, globs)):
            found.append(save)
    return found


def _with_unclosed(checkpoints: list[Found], unclosed: UnclosedFiles) -> list[Found]:
    """Mark the checkpoints with an unclosed file as not whole, and add every other unclosed file as one that is not.

    A file is unclosed if its command was killed while writing it, so it may be cut off although its format seems whole.
    """
    found = []
    covered = set()
    for checkpoint in checkpoints:
        is_whole = checkpoint.whole and not unclosed.tearing(checkpoint.path)
        found.append(checkpoint._replace(whole=is_whole))
        if not is_whole:
            covered.update(unclosed.within(checkpoint.path))
    for path, mtime_ns in unclosed.mtimes_ns.items():
        if path not in covered:
            found.append(Found(path, step=None, whole=False, saved_ns=mtime_ns))
    return found


def _has_own_restore_rule(root: str, path: str) -> bool:
    """Whether a file is a log, the user's code or settings, or part of a live database. `model*` may match those."""
    if is_log(path) or path.endswith(SOURCE_ENDINGS + SETTINGS_ENDINGS + SIDECARS):
        return True
    return any(os.path.exists(f"{root}/{path}{suffix}") for suffix in SIDECARS)


def save_at(full: Path, path: str, globs: Sequence[str]) -> Found | None:
    """Inspect a file that is named like a save. Return None if it is unreadable, or its content is not a save's.

    A file that `globs` select may have an unknown format. It is then no save while it is empty or open, because it may
    be a marker or a lock.
    """
    try:
        with opened(full) as file:
            status = os.fstat(file.fileno())
            state = state_of(file.fileno(), status.st_size, path)
    except DamagedError:
        return None
    is_unknown = state is None and not path.endswith(SAVE_ENDINGS)
    if is_unknown and not (status.st_size and selects(globs, path)):
        return None
    is_damaged = state is not None and bool(state.damage)
    is_whole = not is_damaged and not has_writer(full)
    if is_unknown and not is_whole:
        return None
    return Found(path, step_of(path), is_whole, status.st_mtime_ns)
