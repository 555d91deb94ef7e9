"""Finds unpushed work in the git checkouts outside the root. Their snapshots have the files, but not `.git`."""

import os
import time
from collections.abc import Mapping, Sequence

from node.ingest.root.exemptions import Exemptions
from node.ingest.root.unprotected import Group, repository_group
from protocol.errors import Reason


def unpushed_work(places: Mapping[str, Sequence[str]], until: float) -> list[Group]:
    """Apply the root's rule to each place, which comes with the checkouts in it. Runs in a thread.

    Raises TimeoutError at the monotonic time `until`.
    """
    found: dict[str, Reason] = {}  # places may overlap
    for top, checkouts in places.items():
        if time.monotonic() > until:
            raise TimeoutError
        exemptions = Exemptions(top)
        exemptions.refresh()
        for checkout in checkouts:
            exemptions.discover(checkout)
        for path, why in (*exemptions.unreadable(), *exemptions.unsaved_work(lambda path: False)):
            found[os.path.normpath(os.path.join(top, path))] = why
    return [repository_group(path, why) for path, why in found.items()]
