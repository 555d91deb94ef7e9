"""Keeps the listed version of a file that a power cut has left empty or short, as `root.cut_replicas` does in the root.

`capture` lists such a file as `NAME~incomplete`, until a program writes it again or a user touches it.
"""

import logging
import os
from collections.abc import Iterable
from functools import lru_cache

from node.base.files.stability import statuses_of
from node.capture.watch.deferral import Deferred
from node.ingest.files.crashes import booted_ns, is_cut_by_crash
from protocol.errors import Code, Reason
from storage.snapshots.entries import Entry
from storage.snapshots.listing import Listing

log = logging.getLogger(__name__)

WARNED_MAX = 10_000  # files; further ones may be logged again


def has_crash_damage(listed: Entry | None, status: os.stat_result, noticed_ns: int) -> bool:
    """Whether a crash has cut off a listed file. One that is older than its entry was moved back by a user instead."""
    if listed is None or status.st_mtime_ns < listed.mtime_ns:
        return False
    return is_cut_by_crash(status, listed.size, noticed_ns)


@lru_cache(maxsize=WARNED_MAX)
def warn_once(root: str, path: str) -> None:
    log.warning(
        "a crash has cut off %a, so snapshots keep its last version; `touch` it if it is correct", f"{root}/{path}"
    )


def check_save(root: str, listing: Listing, changed: Iterable[str], noticed_ns: int, is_grouped: bool) -> list[str]:
    """Return those of a save's changed files that a crash has cut off.

    Raises Deferred if their listed versions would be mixed with other files of the interrupted save. Loose files that
    are only grouped (`is_grouped`) do not wait once one is newer than the crash: that begins a new save.
    """
    if not noticed_ns:
        return []
    statuses = statuses_of(root, changed)  # the read of a missing file reports that
    cut = [path for path, status in statuses.items() if has_crash_damage(listing.get(path), status, noticed_ns)]
    is_old = [status.st_mtime_ns < booted_ns() for path, status in statuses.items() if path not in cut]
    if cut and any(is_old) and (all(is_old) or not is_grouped):
        why = f"is incomplete: a crash has cut off {cut[0]!a}; save it again, or `touch` that file if it is correct"
        raise Deferred(Reason(Code.CHECKPOINT_INCOMPLETE, why), 10.0)
    return cut
