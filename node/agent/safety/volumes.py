"""Checks that the directory of `spore run --to` has taken the run's files off this machine."""

import asyncio
import time
from typing import TYPE_CHECKING

from node.capture.watch.threads import in_thread
from node.ingest.root.unprotected import Group
from node.objectstore.locations import directory_in
from node.objectstore.volumes import Durability, durability_of, unobserved, why_not_uploaded
from protocol.errors import Code, Reason

if TYPE_CHECKING:
    from node.agent.safety.files import FileCheck

POLL_SECONDS = 0.5
MAY_BE_LOCAL = Reason(Code.UNCONFIRMED, "has the runs of --to, and spore cannot tell whether it outlives this machine")


async def check_volume(files: FileCheck, url: str, until: float) -> None:
    """Report a backup directory whose files may be only here. A cache has until that monotonic time to upload them."""
    root = await in_thread(directory_in, url)
    assert root is not None, "the URL is that of a directory"
    try:
        if await in_thread(durability_of, root) in (Durability.LOCAL, Durability.UNKNOWN):
            files.outside.append(Group(str(root), "refused", MAY_BE_LOCAL, str(root), files=1))
    except OSError as error:
        files.volumes[url] = unobserved(root, error)
        return
    while why := await in_thread(why_not_uploaded, root):
        files.volumes[url] = why
        if time.monotonic() > until:
            return
        await asyncio.sleep(POLL_SECONDS)
    del files.volumes[url]
