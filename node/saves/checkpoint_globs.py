"""Applies the globs of `spore run --checkpoints`, with which the user says which paths are checkpoints."""

from __future__ import annotations

from collections.abc import Sequence

from protocol.fleet import path_matches


def matches(globs: Sequence[str], path: str) -> bool:
    """Whether a glob of `--checkpoints` selects a path. A glob without a slash matches a name at any depth."""
    return any(path_matches(glob if "/" in glob else f"**/{glob}", path) for glob in globs)
