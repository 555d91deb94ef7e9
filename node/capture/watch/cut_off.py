"""Separates the saves that are provably cut off from those that only seem incomplete.

The proof is a file whose format ends too early, or that was open when its program was killed. `spore run` records both.
"""

from collections.abc import Mapping
from pathlib import Path

from node.capture.watch.change_reader import MAY_NAME_INCOMPLETE
from node.capture.watch.deferral import NO_FILES, UNCLOSED
from node.saves.checkpoints import is_cut_off
from node.saves.unclosed import Mark, UnclosedFiles
from protocol.errors import Code, Reason

# The other files of such a save, a file such as `latest` that waits for it, and a directory with nothing to lose.
_ACCOMPANYING = (UNCLOSED, MAY_NAME_INCOMPLETE, NO_FILES)


def are_all_cut_off(root: str, pending: Mapping[str, Reason]) -> bool:
    """Whether each pending path of a run belongs to a save that is provably cut off. It reads the disk."""
    record = UnclosedFiles.read(root)
    suspects = [path for path, mark in record.marks.items() if mark is Mark.SUSPECT]
    if not record.mtimes_ns or not all(is_cut_off(Path(root, path)) for path in suspects):
        return False
    others = {path: why for path, why in pending.items() if why not in _ACCOMPANYING}
    return all(why.code is Code.CHECKPOINT_INCOMPLETE and record.tearing(path) for path, why in others.items())
