"""Unregisters the local copies whose files no longer exist. This deletes no artifact; `vacancies` reports deletions.

An event names a path to check. A periodic check of all copies finds the files that were deleted without an event.
"""

import asyncio
import os
import time
from collections.abc import Callable
from concurrent.futures import Executor
from dataclasses import dataclass, field

from node.base.files.budget import Budget
from node.base.host.tasks import run_in
from protocol.events import Event, Withdrawn
from protocol.names import is_held
from protocol.values import Place
from storage.blobstore.blobstore import BlobStore
from storage.files import FileLayer
from storage.manifest.manifest import Manifest

CHECK_SECONDS = 600.0  # between checks of all copies, which cost one stat each
FILES_PER_SECOND = 50  # in such a check, while it finds none missing
PLACES_PAGE = 500


@dataclass(slots=True)
class MissingFiles:
    """Posts `Withdrawn` for each listed file that is missing. Runs on the event loop."""

    blobstore: BlobStore
    manifest: Manifest
    threads: Executor
    post: Callable[[Event], None]
    originals_checked: asyncio.Event = field(default_factory=asyncio.Event)  # set after the first check of originals
    _checking: asyncio.Lock = field(default_factory=asyncio.Lock)  # held during a check of all copies
    _due_seconds: float = 0.0  # of the next such check
    _released: set[str] = field(default_factory=set)  # the agent's hard links that were missing at the last check

    @property
    def is_check_due(self) -> bool:
        return not self._checking.locked() and time.monotonic() >= self._due_seconds

    async def check_all(self) -> None:
        """Check all local copies. Users' files come first and at once, because no hard link protects their content.

        If those cannot be checked, the check stays due.
        """
        async with self._checking:
            if await self._check_originals():
                self.originals_checked.set()
                self._due_seconds = time.monotonic() + CHECK_SECONDS
                await self._check_own_copies()

    async def _check_originals(self) -> bool:
        """Return False if the root was unreachable, because no file counts as missing then."""
        after = ""
        while page := await self.manifest.queries.users_places(after, PLACES_PAGE):
            await self.check(page)
            if not await run_in(self.threads, self.blobstore.store.present, FileLayer()):
                return False
            after = page[-1].path
        return True

    async def _check_own_copies(self) -> None:
        budget = Budget(FILES_PER_SECOND)
        after = ""
        while page := await self.manifest.queries.places(after, PLACES_PAGE):
            own = [place for place in page if not place.is_users]
            if not await self.check(own):
                await budget.spend(len(page))
            after = page[-1].path

    async def check_below(self, path: str) -> None:
        """Check the local copies at or under a path."""
        folder = f"{path}/"
        known = map(self.manifest.place, (path, folder))
        await self.check([place for place in known if place is not None])
        after = folder
        limit = 1  # most paths are files, and thousands may be deleted at once
        while page := await self.manifest.queries.places(after, limit):
            inside = [place for place in page if place.path.startswith(folder)]
            await self.check(inside)
            if page[-1] not in inside:
                return
            after = page[-1].path
            limit = PLACES_PAGE

    async def check(self, places: list[Place]) -> list[Place]:
        """Unregister those of these local copies whose files are missing, and return them."""
        if not places:
            return []
        missing = await run_in(self.threads, self.blobstore.missing, places)
        by_root_peers = await self._removed_by_root_peers(missing)
        for place in missing:
            is_own_removal = self.blobstore.removed_by_spore(place.path)
            why = f"{place.path} was deleted or moved by a user"
            if is_own_removal and is_held(place.path):
                why = f"{place.path} was released by the agent"
                if place.path not in self._released:  # its remover posts the retraction; this is a fallback
                    self._released.add(place.path)
                    continue
            self._released.discard(place.path)
            is_users_removal = not is_own_removal and place not in by_root_peers
            self.post(Withdrawn(place, why, vacated=is_users_removal))
        return missing

    async def _removed_by_root_peers(self, missing: list[Place]) -> set[Place]:
        """Return the files that an agent of a shared root has removed. Their names may have been restored since."""
        store = self.blobstore.store
        if not (missing and store.shared):
            return set()
        removals = self.blobstore.revalidator.places.own_removals

        def was_removed(place: Place) -> bool:
            # An agent that publishes the file again deletes the marker.
            return removals.by_any_agent(place.path) or os.path.lexists(store.root / place.path)

        return await asyncio.to_thread(set, filter(was_removed, missing))
