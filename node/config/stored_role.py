"""Keeps the role of an ephemeral node's token in `DIR/role`."""

from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.config.errors import BadValueError
from node.config.values import read_role

FILE = "role"


def store_role(directory: Path, role: str) -> None:
    """Store a token's role durably, or clear the former one if `role` is empty. Raises OSError."""
    if role != stored_role(directory):
        replace_file(directory / FILE, f"{role}\n".encode())


def stored_role(directory: Path) -> str:
    """Return the role of the node's token, or "" if it has none or the file is damaged. Raises OSError."""
    try:
        return read_role((directory / FILE).read_text(errors="replace").strip())
    except FileNotFoundError, BadValueError:
        return ""
