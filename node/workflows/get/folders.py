"""Downloads a directory artifact, or all artifacts below a prefix, into a directory that appears atomically."""

from __future__ import annotations

from glob import escape
from pathlib import Path
from typing import Any

from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.workflows.get.incoming import Incoming
from protocol.errors import Code
from storage.portable.destination import new_folder, write_file


def save_folder(incoming: Incoming, target: Path) -> int:
    """Extract a directory artifact while it arrives, and return the number of files."""
    from storage.portable.extract import extract_blocks

    with new_folder(target, _sync_tree) as folder:
        return extract_blocks(incoming.blocks(), folder)


def save_below(client: Client, prefix: str, target: Path) -> dict[str, Any]:
    """Download the newest version of each artifact below `prefix`, except conflict copies and incomplete checkpoints.

    Returns the number of files and their size.
    """
    from protocol.names import is_incomplete

    with new_folder(target, _sync_tree) as folder:
        names = {  # if a file and a directory share a name, the agent sends the newer one
            row["name"]
            for row in client.rows("ls", glob=f"{escape(prefix)}*")
            if row["state"] == "live" and not row.get("set_apart_from") and not is_incomplete(row["name"])
        }
        if not names:
            raise CommandError(f"there is no artifact below {prefix}; `spore ls` lists them", code=Code.NOT_FOUND)
        files = size = 0
        for name in sorted(names):
            path, incoming = folder / name.removeprefix(prefix), Incoming(client, {"name": name})
            path.parent.mkdir(parents=True, exist_ok=True)
            size += incoming.header["size"]
            if incoming.header.get("folder"):
                files += save_folder(incoming, path)
            else:
                write_file(path, incoming.blocks(), incoming.header["mode"])
                files += 1
    return {"files": files, "size": size}


def is_folder(client: Client, name: str) -> bool:
    """Return whether any artifact is below `name`, which ends in "/". The connection is unusable afterwards."""
    return next(client.rows("ls", glob=f"{escape(name)}*"), None) is not None


def _sync_tree(folder: Path) -> None:
    """Make a directory durable with one `syncfs` where that is reliable, which is faster than an fsync per file."""
    from storage.archive.tree import read_tree, sync_tree
    from storage.files import FileLayer

    sync_tree(FileLayer(), folder, read_tree(folder).listing)
