"""`spore get` of a folder, or of all that lies below a name: whole in a folder of its own, or not there at all."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from glob import escape
from pathlib import Path
from typing import Any, BinaryIO, cast

from node.host.atomic_files import fsync_folder
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, CommandError
from node.workflows.get.stream import Incoming, Stream
from node.workflows.get.untar import unpack_archive

Receive = Callable[[Incoming, BinaryIO], None]


def get_folder(client: Client, name: str, target: Path, receive: Receive) -> dict[str, Any]:
    """Fetch the newest version of every artifact below `name`, which ends in "/"; what others wrote under these names
    stays out. Returns how many there were, and their bytes."""
    from protocol.names import is_incomplete

    with _beside(target) as folder:
        wanted = {  # each name once: of a file and a folder called the same, the newer one comes
            row["name"]
            for row in client.rows("ls", glob=f"{escape(name)}*")
            if row["state"] == "live" and not row.get("set_apart_from") and not is_incomplete(row["name"])
        }
        if not wanted:
            raise CommandError(f"there is no artifact below {name}; `spore ls` shows what there is")
        files = size = 0
        for each in sorted(wanted):
            path, incoming = folder / each.removeprefix(name), Incoming(client, {"name": each})
            path.parent.mkdir(parents=True, exist_ok=True)
            size += incoming.facts["size"]
            if incoming.facts.get("folder"):
                files += unpack(incoming, path)
                continue
            files += 1
            with path.open("xb") as content:
                receive(incoming, content)
    return {"files": files, "size": size}


def unpack(incoming: Incoming, target: Path) -> int:
    """Make a folder of its archive while that comes, and return how many files it has."""
    stream = Stream(incoming.blocks())
    with _beside(target) as folder:
        files = unpack_archive(cast(BinaryIO, stream), folder)
        stream.finish()
    return files


def is_folder(client: Client, name: str) -> bool:
    """Whether anything lies below a name that ends in "/". No other question can follow on this connection."""
    return next(client.rows("ls", glob=f"{escape(name)}*"), None) is not None


def beside(target: Path) -> Path:
    """A new name beside the target for what is not complete yet. At most 215 bytes, however long the other is."""
    return target.with_name(f".{target.name[:50]}.{os.urandom(4).hex()}.part")


@contextmanager
def _beside(target: Path) -> Iterator[Path]:
    """A temporary folder beside the target that takes its place, durably, if the body ends well."""
    from storage.archive.tree import read_tree, sync_tree
    from storage.files import FileLayer

    if target.is_symlink() or (target.exists() and not (target.is_dir() and not any(target.iterdir()))):
        raise CommandError(f"{target} is there already; name a new folder with -o", EXIT_USAGE)
    temporary = beside(target)
    try:
        temporary.mkdir()
        yield temporary
        sync_tree(FileLayer(), temporary, read_tree(temporary).listing)
        temporary.rename(target)  # over an empty folder, too
        fsync_folder(target.parent)
    except OSError as error:
        why = error.strerror or error
        raise CommandError(f"{target} cannot be written ({why}); make room, or name another place with -o") from error
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
