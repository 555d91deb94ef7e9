"""Applies the format checks to a closed file before it replaces an earlier version."""

import re

from node.saves.containers import File, State, state_of

# The first piece of a split file begins like the whole one. If it were withheld, readers would mix two versions.
_FIRST_PIECE = re.compile(r"([._-](part)?aa+|\.0+[01]|part[._-]?0*[01])\Z")


def format_state(file: File, size: int, name: str) -> State | None:
    """Return whether a file is whole, or None if no check applies to it. Raises OSError."""
    return None if _FIRST_PIECE.search(name) else state_of(file, size, name)
