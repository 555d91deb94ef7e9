"""The end of a first scan: what lay in the root is taken in by then, or known by name as what cannot be.

Until the core hears of it, it drops no version: a file whose version is gone would look like a user's new one.
"""

from __future__ import annotations

import asyncio
import os
import sqlite3
from collections.abc import Callable
from pathlib import Path

from node.ingest.context import IngestContext
from node.ingest.inventory import InventoryTask
from node.ingest.preexisting import FACT
from protocol.events import RootKnown

IsKnown = Callable[[str, os.stat_result], bool]
PAGE = 500
ROOT_LOOK_SECONDS = 0.5  # between looks whether what lay here is known: a stat for each of a page


async def note_preexisting(ingestor: IngestContext) -> None:
    """Save the names before the fact that the scan has ended: after a crash in between, the next start would
    otherwise take these old files for new ones."""
    noted, note = ingestor.preexisting.to_note(), ingestor.preexisting.note()
    await ingestor.manifest.set_fact(FACT, note)
    if not ingestor.manifest.scanned():
        await ingestor.manifest.set_scanned()
    ingestor.preexisting.noted = noted


async def until_root_is_known(ingestor: IngestContext) -> None:
    """Tell the core once each file that the first scan found has its place, or cannot have one now; looked for, not
    waited for till the next scan, since the core drops no version before. Also starts the inventory."""
    ingestor.spawn(InventoryTask(ingestor).run())
    loop = asyncio.get_running_loop()
    while ingestor.watcher is not None and (waiting := ingestor.watcher.liveness.undecided()[:PAGE]):
        known = await loop.run_in_executor(ingestor.threads, _known_by_now, ingestor.is_known, ingestor.root, waiting)
        for path in known:
            ingestor.watcher.liveness.known(path)
        if not known:
            await asyncio.sleep(ROOT_LOOK_SECONDS)
    ingestor.post(RootKnown())


def _known_by_now(is_known: IsKnown, root: Path, paths: list[str]) -> list[str]:
    """Those that are kept as they are, or gone."""
    known = []
    for path in paths:
        try:
            if is_known(path, os.stat(root / path)):
                known.append(path)
        except FileNotFoundError:
            known.append(path)
        except (OSError, sqlite3.Error):
            continue  # it may well be there, and known
    return known
