"""Performs `CheckHeld`: another node is about to rely on our copies."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from protocol.effects import CheckHeld
from protocol.events import HeldChecked
from protocol.values import Digest
from storage.depot.folders import same_file, stamp_of

if TYPE_CHECKING:
    from node.core import Core

PROBE_SECONDS = 3.0  # a store that takes longer to answer confirms nothing


async def check_held(core: Core, effect: CheckHeld) -> None:
    """Answer with the files that are intact. Nothing is confirmed if the store fails or hangs."""
    held: tuple[Digest, ...] = ()
    with suppress(OSError):
        if effect.stays and not await core.probe_store(PROBE_SECONDS):
            held = await core.store_monitor.unless_hanging(lambda: core.in_thread(_intact, core, effect.stays), ())
    core.post(HeldChecked(effect.peer, effect.asked, () if core.store_trouble() else held, effect.audit))


def _intact(core: Core, digests: Sequence[Digest]) -> tuple[Digest, ...]:
    """Runs in a thread. One `lstat` settles a file that nobody has touched. Directories and changed files take the
    depot's slower check, which also withdraws what is gone."""
    places = core.manifest.shelf.places_among(digests) or {}
    unchanged = set()
    root = os.open(core.store.root, os.O_RDONLY | os.O_DIRECTORY)
    try:
        for digest, candidates in places.items():
            for place in candidates[:1]:
                with suppress(OSError):
                    if same_file(place, stamp_of(os.lstat(place.path, dir_fd=root))) and not place.path.endswith("/"):
                        unchanged.add(digest)
    finally:
        os.close(root)
    return (*unchanged, *core.depot.held_among([digest for digest in digests if digest not in unchanged]))
