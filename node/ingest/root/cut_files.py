"""Applies the format checks to the content of a new version."""

from pathlib import Path

from node.ingest.files.formats import format_state
from node.saves.formats import DamagedError, opened
from protocol.composites import Meta
from protocol.effects import Inline
from protocol.replication.withholding import CUT_MARK
from storage.blobstore.ingest import Accepted


def cut_meta(root: Path, name: str, accepted: Accepted) -> Meta:
    """Return `CUT_MARK` if a file fails the check of its format. Blocks, unless the content is inline.

    The check reads the stored content, because the user's program may have completed its file meanwhile.
    """
    if isinstance(accepted.source, Inline):
        state = format_state(accepted.source.content, accepted.size, name)
    else:
        try:
            with opened(root / accepted.source.place.path) as file:
                state = format_state(file.fileno(), accepted.size, name)
        except DamagedError:
            return ()  # the upload reports content that cannot be read
    return (CUT_MARK,) if state is not None and state.damage else ()
