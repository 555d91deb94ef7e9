"""Parses remote addresses: `NODE:PATH`, `GLOB:PATH` and `USER@HOST:PATH`."""

import re
from typing import TYPE_CHECKING, NamedTuple

from node.copying.mirror.errors import MirrorError

if TYPE_CHECKING:
    from node.peers.transports.ssh import SshTarget

PYTHON = "python3"
_LOGIN = re.compile(r"(\w[\w.@-]*)?@(\w[\w.-]*|\[[\w:.%]+\]):(.*)", re.DOTALL)
_NODES = re.compile(r"([A-Za-z0-9*?\[][A-Za-z0-9._*?!\[\]-]*):(.*)", re.DOTALL)


class Address(NamedTuple):
    """A remote path. If `ssh` is empty, `host` is a node name or a glob of node names."""

    host: str
    path: str
    ssh: tuple[str, ...] = ()  # the ssh command line, without the host
    pinned: SshTarget | None = None  # SSH settings from the hosts file, used instead of the user's own
    python: str = PYTHON  # the shell command that starts Python on an SSH host

    def __str__(self) -> str:
        return f"{self.host}:{self.path}"

    @property
    def is_glob(self) -> bool:
        return not self.ssh and any(sign in self.host for sign in "*?[")


def unescaped(path: str) -> str:
    return path.replace("\\:", ":")


def read_address(text: str, ssh: tuple[str, ...] = ("ssh",), python: str = PYTHON) -> Address:
    if re.match(r"\w+://", text):
        raise MirrorError(f"{text} is a bucket or a URL; only nodes and SSH hosts are supported")
    if login := _LOGIN.fullmatch(text):
        host = login[2].strip("[]")
        return Address(f"{login[1]}@{host}" if login[1] else host, unescaped(login[3]), ssh, python=python)
    if nodes := _NODES.fullmatch(text):
        return Address(nodes[1].lower(), unescaped(nodes[2]))
    raise MirrorError(f"{text} is not a remote address; write NODE:PATH or USER@HOST:PATH")
