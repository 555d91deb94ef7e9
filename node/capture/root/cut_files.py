"""Applies the format checks to the content of a new version."""

from __future__ import annotations

import re
from pathlib import Path

from node.saves.containers import state_of
from node.saves.formats import DamagedError, opened
from protocol.composites import Meta
from protocol.effects import Inline
from protocol.replication.withholding import CUT_MARK
from storage.blobstore.ingest import Accepted

# The first piece of a split file begins like the whole one. If it were withheld, other nodes would mix two versions.
_FIRST_PIECE = re.compile(r"([._-](part)?aa+|\.0+[01]|part[._-]?0*[01])\Z")


def cut_meta(root: Path, name: str, accepted: Accepted) -> Meta:
    """Return `CUT_MARK` if a file fails the check of its format. Blocks, unless the content is inline.

    The check reads the stored content, because the user's program may have completed its file meanwhile.
    """
    if _FIRST_PIECE.search(name):
        return ()
    if isinstance(accepted.source, Inline):
        state = state_of(accepted.source.content, accepted.size, name)
    else:
        try:
            with opened(root / accepted.source.place.path) as file:
                state = state_of(file.fileno(), accepted.size, name)
        except DamagedError:
            return ()  # the upload reports content that cannot be read
    return (CUT_MARK,) if state is not None and state.damage else ()
