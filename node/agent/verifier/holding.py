"""Verifies on request that this node's replicas are intact, before another node relies on them.

The check compares inode, size and mtime, because hashing a large store takes hours.
"""

import os
import sqlite3
import stat
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from protocol.effects import CheckHeld
from protocol.events import HeldChecked
from protocol.values import Digest
from storage.portable.descriptors import open_descriptor

if TYPE_CHECKING:
    from node.context.context import AgentContext

PROBE_SECONDS = 3.0  # a store that takes longer to answer confirms nothing


async def check_held(context: AgentContext, effect: CheckHeld) -> None:
    """Report to the core which of the requested replicas are intact, so that it can confirm them to a peer.

    None is confirmed if the store fails or hangs before, during or just after the check.
    """
    intact: tuple[Digest, ...] = ()
    with suppress(OSError, sqlite3.Error):
        if effect.stays:
            trouble = await context.probe_store(PROBE_SECONDS)
            if not trouble:
                check = partial(context.in_thread, _intact, context, effect.stays)
                intact = await context.store_monitor.unless_hanging(check, ())
    if context.store_trouble():
        intact = ()
    context.post(HeldChecked(effect.peer, effect.asked, intact, effect.audit))


def _intact(context: AgentContext, digests: Sequence[Digest]) -> tuple[Digest, ...]:
    """Return the digests whose files are intact. Runs in a thread.

    One `lstat` confirms an unchanged file. Directories and changed files get the slower full check, which also retracts
    missing copies.
    """
    unchanged = set()
    with open_descriptor(context.store.root, os.O_RDONLY | os.O_DIRECTORY) as root:
        for digest, path, inode, size, mtime_ns in context.manifest.thread_catalog.stats_of(digests):
            try:
                status = os.lstat(path, dir_fd=root)
            except OSError:
                continue
            is_same = (status.st_ino, status.st_size, status.st_mtime_ns) == (inode, size, mtime_ns)
            if is_same and stat.S_ISREG(status.st_mode):
                unchanged.add(digest)
    others = [digest for digest in digests if digest not in unchanged]
    return (*unchanged, *context.blobstore.held_among(others))
