"""Saves the artifacts for which `spore get` receives a snapshot's name instead of its content."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from node.commands.restore.directories import save_directory


def save_snapshot(directory: Path, header: dict[str, Any], target: Path) -> dict[str, Any]:
    """Create a directory of many files, or a live database or log. Return the fields that the header lacks."""
    if header["folder"]:
        return save_directory(directory, header, target)
    from node.commands.restore.databases import save_database  # it imports numpy

    return save_database(directory, header, target)
