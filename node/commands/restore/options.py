"""The caller's options for a restore: which snapshot it wants, and what happens to the local files."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True, slots=True)
class SnapshotChoice:
    """Which snapshot to restore. The default is the newest one that can be assembled whole.

    With `salvage`, the intact files of a damaged snapshot are restored, and the caller must report the result's
    `missing`. Local data then stays unless an intact file replaces it.

    A caller that `follows` will call again: its patterns need not match yet, and it waits for an unfinished upload
    rather than go back to an earlier state.
    """

    at: float | None = None  # the snapshot was taken by this Unix time
    node: str = ""  # it was taken on this node
    snapshot: str = ""  # its id; no other snapshot is tried
    retired: dict[str, Any] | None = None  # the row of that snapshot, if it is in the trash
    salvage: bool = False
    follows: bool = False


@dataclass(frozen=True, slots=True)
class LocalPolicy:
    """What happens to local data that differs from the snapshot. By default, it is moved to `.spore-aside`.

    With the data directory that has the `records` of earlier restores, their unchanged files are replaced or deleted,
    and logs grow in place.
    """

    keep_extra: bool = False  # paths that the snapshot lacks stay
    keep_newer: bool = False  # `protocol.runs.local_files` decides what stays, and torn checkpoints are moved aside
    globs: Sequence[str] = ()  # those of `--checkpoints`, for `keep_newer`
    leave: Collection[str] = ()  # these checkpoints stay as they are, unless the snapshot has them
    records: Path | None = None
    only_adds: bool = False  # no local file or checkpoint is replaced or moved; this needs `only`


NEWEST_WHOLE = SnapshotChoice()
MOVE_ASIDE = LocalPolicy()
ONLY_ADD = LocalPolicy(keep_extra=True, only_adds=True)
OUTSIDE_FOLDER = "spore-outside"  # in a run's destination; it gets the saves from outside the run's directories
