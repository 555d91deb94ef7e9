"""Decides which source supplies a path if the destinations of one mirror are nested: the deepest one does.

Directories are merged, as in SkyPilot, which runs rsync for the workdir and then for each of the `file_mounts`
(sky/execution.py). A mounted bucket hides everything at its path.
"""

import os
from typing import NamedTuple

from node.copying.mirror.addresses import read_address
from node.copying.mirror.endpoint.access import is_within


class Overlay(NamedTuple):
    """Another source, and its path inside a destination. The path begins with a slash."""

    path: str
    source: str

    def hides(self, path: str, is_folder: bool) -> bool:
        """Return whether the outer source must not send one of its relative paths."""
        if not is_within(f"/{path}", self.path):
            return not is_folder and is_within(self.path, f"/{path}")
        if is_bucket(self.source):
            return True
        own = self.source.rstrip("/") + f"/{path}"[len(self.path) :]
        return os.path.lexists(own) and not (is_folder and os.path.isdir(own))


Layer = tuple[str, tuple[Overlay, ...]]


def is_bucket(source: str) -> bool:
    """Return whether a source of a plan is a URL. Its other sources are absolute paths."""
    return not source.startswith("/")


def layers(pairs: dict[str, list[str]]) -> dict[Layer, list[str]]:
    """Group the destinations by their source and its overlays."""
    targets = [(source, text, _target(source, text)) for source, texts in pairs.items() for text in texts]
    grouped: dict[Layer, list[str]] = {}
    for source, text, outer in targets:
        inside = ((other, inner) for other, _, inner in targets if inner.startswith(f"{outer}/"))
        overlays = tuple(Overlay(inner[len(outer) :], other) for other, inner in inside)
        grouped.setdefault((source, overlays), []).append(text)
    return grouped


def _target(source: str, text: str) -> str:
    """Return the host and the normalized path at which a source appears."""
    address = read_address(text)
    keeps_name = os.path.isdir(source) or (os.path.isfile(source) and text.endswith("/"))
    path = os.path.join(address.path, os.path.basename(source) * keeps_name)
    return f"{address.host}:{os.path.normpath(path)}"
