"""Where an end may read and write. An agent states it; over SSH, and on the user's side, the login's rights decide."""

from __future__ import annotations

import os
import re
from typing import NamedTuple

from node.mirror.endpoint.channel import Refused

NONE, READ, WRITE = 0, 1, 2
STATE = ".spore-mirror"  # how the name of a receiver's own folder ends
_KEPT = re.compile(rf"{re.escape(STATE)}/(?=earlier-|found-|previous)")  # users' files in it
CLOSED = 0o077  # what has none of these bits is for its owner alone


def is_ours(name: str) -> bool:
    """Whether a name is one that never travels, and is never written to."""
    lower = name.lower()
    return lower == ".spore" or lower.endswith(STATE)


def is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder.rstrip("/") + "/")


class Access(NamedTuple):
    """`rights` are by real path, and the longest one that a path lies in counts."""

    home: str  # what `~` means, and where relative paths begin
    rights: dict[str, int]
    who: str = ""  # user@node, as the agents vouch for it
    guest: bool = False  # neither root nor the agent's user on the node that asks
    free_bytes_min: int = 64 << 20  # a disk without a byte stops every program on its machine
    capped_device: int = -1  # the disk that holds artifacts
    cap_percent: float = 100.0  # of that disk: large files do not fill it further

    def right(self, path: str) -> int:
        return self.rights.get(self.opened_by(path), NONE)

    def opened_by(self, path: str) -> str:
        return max((folder for folder in self.rights if is_within(path, folder)), key=len, default="")

    def narrows_below(self, folder: str, right: int) -> bool:
        """Whether anything in this folder has less than this right."""
        return any(given < right and is_within(path, folder) for path, given in self.rights.items())

    def spelled_out(self, path: str) -> str:
        return os.path.join(self.home, path[1:].lstrip("/") if is_within(path, "~") else path)

    def resolve(self, path: str, right: int) -> str:
        """The real path, where every link has been followed. Raises Refused unless it has this right."""
        real = os.path.realpath(self.spelled_out(path))
        if self.right(real) == READ < right:
            raise Refused(f"{real} may only be read: it is not `writable` in `allowed_paths`, or holds artifacts")
        if self.right(real) < right:
            known = ", ".join(sorted(folder for folder, given in self.rights.items() if given >= right)) or "none"
            raise Refused(f"{real} lies outside the workspace and the `allowed_paths` of the hosts file ({known})")
        below = real[len(self.opened_by(real)) :]
        if right == READ and not self.guest:
            below = _KEPT.sub("/", below)
        if self.who and any(map(is_ours, below.split("/"))):
            raise Refused(f"{real} is spore's own")
        return real

    def folders_to(self, path: str) -> list[str]:
        """The path and those above it, up to the one that gives it its right, without that."""
        top, found = self.opened_by(path), []
        while len(path) > max(len(top), 1):
            found.append(path)
            path = os.path.dirname(path)
        return found


def of_this_login() -> Access:
    return Access(os.path.expanduser("~"), {"/": WRITE})
