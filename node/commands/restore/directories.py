"""Downloads a directory of many files for `spore get`, from its packs straight into the destination.

The files are assembled beside the destination. After an interruption they stay there, and the next download keeps those
that match their hashes.
"""

import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from blake3 import blake3

from node.base.ipc.errors import CommandError
from node.base.render.text import print_warning
from node.capture.watch.content import blocks
from node.commands.restore.damage import drop_collisions
from node.commands.restore.source import ShownSource
from node.commands.restore.staging import UNFINISHED, Staging
from node.commands.workflows.get.download import sync_folder
from protocol.errors import Code
from storage.archive.layout import Layout
from storage.portable.attributes import set_mode
from storage.portable.destination import new_folder
from storage.snapshots.archives import archive_of
from storage.snapshots.entries import Entry


def save_directory(source: ShownSource, work: Path, target: Path) -> dict[str, Any]:
    """Create the directory of a `get` response that names a snapshot, and return the fields that the response lacks.

    The files are assembled below `work`. Raises SporeError, FileError and OSError.
    """
    tree = work / "tree"
    files = work / "files"
    shutil.rmtree(tree, ignore_errors=True)
    with new_folder(target, sync_folder, tree):
        facts = _assemble(source, files, target.parent)
        files.rename(tree)
    return facts


def _assemble(source: ShownSource, files: Path, destination: Path) -> dict[str, Any]:
    listing = source.listing()
    drop_collisions(str(files.parent), source, listing)
    entries, layout = archive_of(listing)
    files.mkdir(exist_ok=True)
    with source.showing(listing.size):
        Staging(str(files), source, listing.index, str(destination)).fill(_as_new_files(entries, files))
    if source.missing:
        for path, why in sorted(source.missing.items()):
            print_warning(f"{path} was not restored: {why}")
        raise CommandError(f"{source.name} is incomplete; its intact files are in {files}", code=Code.UNAVAILABLE)
    (files / UNFINISHED).rmdir()
    for entry in entries:
        if entry.type == "d":
            mode = (files / entry.path).stat().st_mode
            set_mode(files / entry.path, mode & (entry.mode | 0o7700))
    count = sum(entry.type == "f" for entry in entries)
    return {"size": layout.size, "blake3": _archive_hash(files, entries, layout), "files": count}


def _as_new_files(entries: Sequence[Entry], folder: Path) -> list[Entry]:
    """Give entries the times and modes that extracting an archive would. The mode of a new folder shows the umask."""
    allowed, now_ns = folder.stat().st_mode & 0o777, time.time_ns()
    return [entry._replace(mode=(entry.mode | 0o400) & allowed, mtime_ns=now_ns) for entry in entries]


def _archive_hash(folder: Path, entries: Sequence[Entry], layout: Layout) -> str:
    """Return the BLAKE3 that `get` reports for a directory, which is that of its archive."""
    hasher = blake3()
    for at, entry in enumerate(entries):
        hasher.update(layout.before(at))
        if entry.size:
            with open(f"{folder}/{entry.path}", "rb", buffering=0) as file:
                for block in blocks(file.fileno(), 0, entry.size):
                    hasher.update(block)
        hasher.update(layout.after(at))
    return hasher.update(layout.end).hexdigest()
