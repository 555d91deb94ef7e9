"""Framework-independent checks of a directory's files: databases, symlinks and the time of the save."""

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
    since_ns = modified_ns(versions[0])
    has_only_additions = _weights_time_ns(tree) <= since_ns < tree.mtime_ns
    return ((SAVED, saved_stamp(versions[0])),) if has_only_additions else ()


def save_time_ns(tree: Tree) -> int:
    """Return when a checkpoint was saved: when its weights, its largest file and half of its files had been written.

    Unlike the latest modification time, this ignores a few results that an evaluation added later.
    """
    entries = tree.listing.entries
    times_ns = sorted(tree.mtimes_ns[at] for at, entry in enumerate(entries) if entry.type == "file")
    if not times_ns:
        return 0
    links = (target.linked_ns for target in tree.linked.values())
    return max(times_ns[len(times_ns) // 2], _weights_time_ns(tree), *links)


def _weights_time_ns(tree: Tree) -> int:
    """Return when the weights and the largest file had been written."""
    entries = tree.listing.entries
    largest = max((entry.size for entry in entries), default=0)
    files = zip(entries, tree.mtimes_ns, strict=True)
    weights = (mtime_ns for entry, mtime_ns in files if entry.size == largest or entry.path.endswith(WEIGHTS))
    return max(weights, default=0)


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
    for path in paths:
        if path.endswith(SQLITE_SIDECARS) and (database := path.rpartition("-")[0]) in names:
            return f"the database {database} is in use, {LEFT_BEHIND}"
    return ""
