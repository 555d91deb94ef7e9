"""Measures what a node's data directory and root use on disk, for `spore du`. It needs no running agent.

Sizes are allocated blocks. A file with several hard links counts once, for the first purpose that the scan finds: the
visible files of the root come before the agent's own links to them.
"""

import os
import shutil
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.commands.workflows.errors import usage_errors
from node.commands.workflows.offline_views import manifest_view
from node.config import HOSTS_FILE_NAME, ConfigError, load_fleet
from node.config.errors import StartupError
from node.config.local_host import root_of
from node.replicas.directories.replica_notes import assembled_paths
from node.replicas.live.replica_notes import NOTES_FOLDER, Notes
from protocol.errors import Code
from protocol.fleet import WATCH_KIND
from protocol.names import OWN_FOLDER, PEERS_FOLDER, called
from protocol.retention import usage
from protocol.retention.cleanup import records_below
from protocol.retention.collector.entries import GROUP_DIGITS, TrashEntry, group_prefix
from protocol.streams.summary import short_name
from protocol.streams.trash import top_of
from protocol.streams.view import StreamView
from storage import presence
from storage.manifest.usage import UsageReader
from storage.portable.walk import walk

if TYPE_CHECKING:
    from node.base.ipc.json_types.commands import DiskUsage, PrefixUsage, RunUsage

BLOCK_BYTES = 512  # the unit of st_blocks: inode(7)
LARGEST_MAX = 10

Claim = tuple[str, str, str]  # a use, a run, and a path in the root

# Each purpose, with its description and the way to free its space.
PURPOSES = {
    "own": ("your files in the root", "delete them yourself"),
    "replicas": ("replicas of other nodes' files", "set max_bytes, or `spore rm`"),
    "stored": ("private copies and old versions", "`spore rm`"),
    "linked": ("hard links to your files elsewhere", "they use no extra space"),
    "trash": ("trash", "emptied when space is short"),
    "incoming": ("unfinished downloads", "deleted automatically"),
    "quarantine": ("damaged files in quarantine", "delete .spore/quarantine/*"),
    "metadata": ("manifest, WAL and identity", ""),
    "logs": ("logs", "delete them yourself"),
    "other": ("other files in the data directory", ""),
}
_IN_STORE = {"trash": "trash", "staging": "incoming", "transports": "incoming", "quarantine": "quarantine"}
_METADATA = ("manifest.db", "outside.db", "wal", "identity", HOSTS_FILE_NAME)


@dataclass(slots=True)
class _Tally:
    """Sums files by purpose."""

    files: Counter[str] = field(default_factory=Counter)
    size_bytes: Counter[str] = field(default_factory=Counter)
    unreadable: int = 0
    stored: dict[str, int] = field(default_factory=dict)  # the bytes of stored and trashed files, by path in the root
    _unseen: dict[tuple[int, int], tuple[int, str, int]] = field(default_factory=dict)  # links left, purpose, bytes

    def add_tree(self, top: Path, purpose_of: Callable[[str], str], skipped: Path) -> None:
        for path, status in self._walk(top, skipped):
            key, size_bytes = (status.st_dev, status.st_ino), status.st_blocks * BLOCK_BYTES
            if key in self._unseen:
                links, purpose, size_bytes = self._unseen.pop(key)
            else:
                links, purpose = status.st_nlink, purpose_of(path)
                self._add(purpose, 1, size_bytes)
                if purpose in ("stored", "trash"):
                    self.stored[f"{OWN_FOLDER}/{path}"] = size_bytes
            if links > 1:
                self._unseen[key] = links - 1, purpose, size_bytes

    def finish(self) -> None:
        """Reassign the agent's copies that have a link outside the scanned directories, as in a watched one."""
        for _, purpose, size_bytes in self._unseen.values():
            if purpose == "stored":
                self._add(purpose, -1, -size_bytes)
                self._add("linked", 1, size_bytes)

    def _add(self, purpose: str, files: int, size_bytes: int) -> None:
        self.files[purpose] += files
        self.size_bytes[purpose] += size_bytes

    def _walk(self, top: Path, skipped: Path) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the relative path and the stat of everything but directories. Symlinks are not followed."""
        for path, entry in walk(top, self._note_unreadable, enters=lambda folder: top / folder != skipped):
            if not entry.is_dir(follow_symlinks=False):
                try:
                    yield path, entry.stat(follow_symlinks=False)
                except OSError as error:
                    self._note_unreadable(error)

    def _note_unreadable(self, error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            self.unreadable += 1


def measure(directory: Path) -> DiskUsage:
    """Return the result of `spore du --json`. Raises CommandError."""
    if not presence.exists(directory / HOSTS_FILE_NAME):
        raise CommandError(f"there is no node at {directory}; pass its data directory", EXIT_USAGE)
    directory = directory.resolve()
    node, replicas, largest, claims = _read_manifest(directory / "manifest.db")
    with usage_errors(ConfigError, StartupError):
        fleet = load_fleet(directory / HOSTS_FILE_NAME)
        root = (root_of(fleet.host(node), directory) if node else directory / "files").resolve()
    notes = Notes(root / OWN_FOLDER / NOTES_FOLDER)
    notes.load()
    replicas.update(notes.by_path, assembled_paths(root / OWN_FOLDER))
    tally = _Tally()
    tally.add_tree(root, lambda path: _in_root(path, replicas), root / OWN_FOLDER)
    tally.add_tree(root / OWN_FOLDER, _in_store, directory)
    if not directory.is_relative_to(root):
        tally.add_tree(directory, _in_data_directory, root)
    tally.finish()
    disk = shutil.disk_usage(root if presence.exists(root) else directory)
    return {
        "root": str(root),
        "bytes": sum(tally.size_bytes.values()),
        "purposes": [
            {"purpose": name, "files": tally.files[name], "bytes": tally.size_bytes[name]}
            for name in PURPOSES
            if tally.files[name]
        ],
        "largest": largest,
        "runs": run_rows(usage.divide([*claims, *_trash_claims(claims, tally.stored)], tally.stored)),
        "disk": {"used_bytes": disk.used, "available_bytes": disk.free},
        "unreadable": tally.unreadable,
    }


def run_rows(totals: dict[str, Counter[str]]) -> list[RunUsage]:
    """Describe the runs that take space, the largest first."""
    rows: list[RunUsage] = [
        {
            "name": short_name(run),
            "bytes": size_bytes,
            "current_bytes": uses[usage.CURRENT],
            "history_bytes": uses[usage.HISTORY],
            "trash_bytes": uses[usage.TRASH],
        }
        for run, uses in totals.items()
        if (size_bytes := uses.total())
    ]
    return sorted(rows, key=lambda row: -row["bytes"])


def _claims(view: StreamView) -> Iterator[Claim]:
    """Yield the files of each run and watched directory. One claim without a file names a run that has only trash."""
    deleted = [deletion.run for deletion in view.trash.records().values()]
    for run in {*map(top_of, view.names(WATCH_KIND)), *deleted}:
        yield usage.TRASH, run, ""
        current = usage.current_records(view, run)
        for record in records_below(view, run):
            use = usage.CURRENT if record in current else usage.HISTORY
            for place in view.ctx.catalog.places(record.digest):
                yield usage.TRASH if view.trash.hides(record) else use, run, place.path


def _trash_claims(claims: list[Claim], paths: Iterable[str]) -> Iterator[Claim]:
    runs = {group_prefix(run): run for _, run, _ in claims}
    for path in paths:
        entry = TrashEntry.parsed(Path(path).stem)
        if entry and (run := runs.get(entry.group[: GROUP_DIGITS // 2])):
            yield usage.TRASH, run, path


def _read_manifest(path: Path) -> tuple[str, set[str], list[PrefixUsage], list[Claim]]:
    """Return the node's name, the paths of replicas, the prefixes with the largest copies, and the files of runs."""
    if not presence.exists(path):
        return "", set(), [], []
    counts, sizes = Counter[str](), Counter[str]()
    try:
        with closing(UsageReader(path)) as reader:
            for name, size_bytes in reader.copies():
                parts = called(name).split("/")
                folders = parts if parts[0] == WATCH_KIND else parts[:-1]
                prefix = "/".join(folders[:2]) + "/"
                counts[prefix] += 1
                sizes[prefix] += size_bytes
            largest: list[PrefixUsage] = [
                {"prefix": p, "artifacts": counts[p], "bytes": size} for p, size in sizes.most_common(LARGEST_MAX)
            ]
            return reader.node(), reader.replica_paths(), largest, [*_claims(manifest_view(reader.connection))]
    except sqlite3.Error as error:
        message = f"{path} cannot be read ({error}); run this as the agent's user"
        raise CommandError(message, code=Code.MANIFEST_ERROR) from error


def _in_root(path: str, replicas: set[str]) -> str:
    parents = (path[: at + 1] for at, character in enumerate(path) if character == "/")
    replica = path.startswith(f"{PEERS_FOLDER}/") or path in replicas or not replicas.isdisjoint(parents)
    return "replicas" if replica else "own"


def _in_store(path: str) -> str:
    first, slash, _ = path.partition("/")
    return _IN_STORE.get(first, "stored") if slash and first not in ("members", "claims") else "metadata"


def _in_data_directory(path: str) -> str:
    first = path.partition("/")[0]
    return "metadata" if first.startswith(_METADATA) else "logs" if ".log" in first else "other"
