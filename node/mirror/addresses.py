"""Places on other machines as users type them: `NODE:PATH`, `GLOB:PATH`, `USER@HOST:PATH`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, NamedTuple

from node.mirror.errors import MirrorError
from node.mirror.endpoint.channel import Refused

if TYPE_CHECKING:
    from node.transports.ssh import Reach

_LOGIN = re.compile(r"(\w[\w.@-]*)?@(\w[\w.-]*|\[[\w:.%]+\]):(.*)", re.DOTALL)
_NODES = re.compile(r"([A-Za-z0-9*?\[][A-Za-z0-9._*?!\[\]-]*):(.*)", re.DOTALL)


class Address(NamedTuple):
    """Without `ssh`, the host is a node or a glob of nodes."""

    host: str
    path: str
    ssh: tuple[str, ...] = ()  # the command, up to the host
    pinned: Reach | None = None  # of the hosts file, instead of the user's own SSH configuration

    def __str__(self) -> str:
        return f"{self.host}:{self.path}"

    @property
    def is_glob(self) -> bool:
        return not self.ssh and any(sign in self.host for sign in "*?[")


def unescaped(path: str) -> str:
    return path.replace("\\:", ":")


def read_address(text: str, ssh: tuple[str, ...] = ("ssh",)) -> Address:
    """Raises Refused."""
    if re.match(r"\w+://", text):
        raise MirrorError(f"{text} is a bucket or a URL; only nodes and machines with SSH can be reached")
    if login := _LOGIN.fullmatch(text):
        host = login[2].strip("[]")
        return Address(f"{login[1]}@{host}" if login[1] else host, unescaped(login[3]), ssh)
    if nodes := _NODES.fullmatch(text):
        return Address(nodes[1].lower(), unescaped(nodes[2]))
    raise MirrorError(f"{text} is no place on another machine; write NODE:PATH or USER@HOST:PATH")
