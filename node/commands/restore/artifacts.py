"""Saves the artifacts for which `spore get` receives a snapshot's name instead of its content."""

from pathlib import Path
from typing import Any

from node.base.ipc.errors import CommandError
from node.commands.restore.directories import save_directory
from node.commands.restore.progress import RestoreProgress
from node.commands.restore.source import ShownSource
from node.commands.workflows.get.resuming import work_folder
from storage.errors import StoreError
from storage.snapshots.entries import InvalidSnapshotError
lazy from node.commands.restore.databases import save_database


def save_snapshot(
    directory: Path, header: dict[str, Any], target: Path, progress: RestoreProgress | None = None
) -> dict[str, Any]:
    """Create a directory of many files, or a live database or log. Return the fields that the header lacks."""
    source = ShownSource(directory, header["name"], header["snapshot"], is_artifact=True, salvages=header["folder"])
    source.progress = progress or source.progress
    try:
        with work_folder(target) as work:
            if header["folder"]:
                return save_directory(source, work, target)
            return save_database(source, header, work, target)
    except (InvalidSnapshotError, StoreError) as error:
        raise CommandError(f"{source.name} cannot be read: {error}", code=error.code) from error
