"""Framework-independent checks of a directory's files: databases, symlinks and the time of the save."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.clock import modified_ns, saved_stamp
from protocol.names import SQLITE_SIDECARS
from protocol.values import SAVED, Record, State
from storage.archive.tree import NO_FILE, Tree
from storage.errors import LEFT_BEHIND
from storage.portable.link_targets import WEIGHTS


def saved_before(tree: Tree, versions: Sequence[Record]) -> tuple[tuple[str, int], ...]:
    """Return metadata that keeps the previous version's save time, unless weights or the largest file were
    rewritten.
    """
    if not versions or versions[0].state is not State.LIVE:
        return ()
    entries, since_ns = tree.listing.entries, modified_ns(versions[0])
    largest = max((entry.size for entry in entries), default=0)
    written = [entry for entry, mtime_ns in zip(entries, tree.mtimes_ns, strict=True) if mtime_ns > since_ns]
    saved_again = not written or any(entry.size == largest or entry.path.endswith(WEIGHTS) for entry in written)
    return () if saved_again else ((SAVED, saved_stamp(versions[0])),)


def save_time_ns(tree: Tree) -> int:
    """Return when a checkpoint was saved: when its weights, its largest file and half of its files had been written.

    Unlike the latest modification time, this ignores a few results that an evaluation added later.
    """
    files = [pair for pair in zip(tree.listing.entries, tree.mtimes_ns, strict=True) if pair[0].type == "file"]
    if not files:
        return 0
    largest = max(entry.size for entry, _ in files)
    weights = (mtime_ns for entry, mtime_ns in files if entry.size == largest or entry.path.endswith(WEIGHTS))
    links = (target.linked_ns for target in tree.linked.values())
    return max(sorted(mtime_ns for _, mtime_ns in files)[len(files) // 2], *weights, *links)


def broken_link(tree: Tree, is_checkpoint: bool) -> str:
    """Describe the first unusable symlink, or return "". Outside checkpoints, only links to weights count."""
    for path, why in tree.left_out.items():
        if why != NO_FILE and (is_checkpoint or path.endswith(WEIGHTS)):
            return f"{path[:80]!r} {why}; copy its target into the folder, or remove it"
    return ""


def left_out_of(left_out: dict[str, str]) -> str:
    """Describe the entries omitted from an artifact, as text to follow the directory's name."""
    path, why = next(iter(left_out.items()))
    others = f", and {len(left_out) - 1} more" if len(left_out) > 1 else ""
    return f"is kept without {path[:80]!r}, which {why}{others}; copy what it needs into the folder"


def database_in(paths: list[str]) -> str:
    """Return a message naming a SQLite database with a WAL or journal (in use, or its program was killed), or ""."""
    names = set(paths)
    logs = (path for path in paths if path.endswith(SQLITE_SIDECARS))
    base = next((path for path in logs if path.rpartition("-")[0] in names), None)
    return f"the database {base.rpartition('-')[0]} is in use, {LEFT_BEHIND}" if base is not None else ""
