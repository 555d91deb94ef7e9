"""Applies the globs of `spore run --checkpoints`, with which the user says which paths are checkpoints."""

from collections.abc import Sequence

from node.base.files.paths import name_of, with_parents
from node.saves.frameworks import is_temp_file
from protocol.fleet import path_matches
from protocol.names import INCOMPLETE


def matches(globs: Sequence[str], path: str) -> bool:
    """Whether a glob of `--checkpoints` matches a path. A glob without a slash matches a name at any depth."""
    return any(path_matches(glob if "/" in glob else f"**/{glob}", path) for glob in globs)


def selects(globs: Sequence[str], path: str) -> bool:
    """Whether the globs make a path a checkpoint. The watch, the restore and the choice of a checkpoint all ask this.

    `state-*` also matches `state-5.tmp` and `state-5~incomplete`, but those are unfinished saves. A temporary name
    counts only if the glob spells it out.
    """
    if not globs or not path or path.endswith(f"~{INCOMPLETE}"):
        return False
    if is_temp_file(name_of(path)):
        globs = [glob for glob in globs if is_temp_file(name_of(glob))]
    return matches(globs, path)


def selected_around(globs: Sequence[str], path: str) -> str:
    """Return the outermost selected directory that contains a path, or else the path. A torn file tears all of it."""
    return next((above for above in with_parents(path) if selects(globs, above)), path)
