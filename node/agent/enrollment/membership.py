"""`DIR/membership` has a random ID that changes when the node joins a cluster, and outlives the manifest.

It begins the names of the node's journals. Cluster and node names cannot tell whose a journal is: users reuse them.
"""

import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from node.base.host.atomic_files import replace_file

FILE = "membership"
_CONTENT = re.compile(r"([0-9a-f]{8}) (joined|started)\n")


class Membership(NamedTuple):
    id: str
    has_joined: bool


def note_join(directory: Path) -> None:
    """Raises OSError."""
    replace_file(directory / FILE, f"{secrets.token_hex(4)} joined\n".encode())


def membership_in(directory: Path) -> Membership:
    """Read the file, or create it. On a full disk, the ID lasts until the agent stops."""
    with suppress(FileNotFoundError):
        if stated := _CONTENT.fullmatch((directory / FILE).read_text(errors="replace")):
            return Membership(stated[1], stated[2] == "joined")
    new = Membership(secrets.token_hex(4), has_joined=False)
    with suppress(OSError):
        replace_file(directory / FILE, f"{new.id} started\n".encode())
    return new
