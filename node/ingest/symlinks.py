"""Links to files of the root: `latest.pt` beside `step-100.pt` is one more name for the same bytes.

The file that a link leads to is taken in under the link's name as well, as the trainer means it; the link stays one,
and its place tells nothing but which file that was. A link to a folder, out of the root or to nothing is not taken.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from node.ingest.context import Taken
from protocol.values import LINK_MARK


def file_of(root: Path, path: str) -> str:
    """The path below the root of the file that a path there names: another one where it is a link."""
    if not os.path.islink(root / path):
        return path
    return os.path.relpath(os.path.realpath(root / path), os.path.realpath(root))


def named_by_link(taken: Taken, path: str) -> Taken:
    """What was taken in of a file, for the link at this path."""
    place = taken.accepted.place
    assert place is not None, "a file of the root has one"
    alone = replace(place, path=path).left_alone()
    return replace(taken, accepted=replace(taken.accepted, place=alone), meta=(LINK_MARK,))
