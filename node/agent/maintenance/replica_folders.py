"""Maintains the directories that kinds name with `replicas`.

The watcher skips them, so a periodic check finds the replicas that were changed. A changed file stays until its
replacement is ready, and is then set aside. A directory that the hosts file no longer names stays reserved while it has
other nodes' files, or this node would ingest them as its own.
"""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.verifier.root import BYPRODUCTS, is_origin
from node.base.files.budget import Budget
from node.context.context import AgentContext, Stage
from node.ingest.root.scan import State, examine
from protocol.effects import Report
from protocol.fleet import path_matches
from protocol.names import called, is_folder_path
from protocol.replication.withholding import is_read_only
from protocol.values import Place
from storage import presence
from storage.blobstore.leases import OpenState
from storage.blobstore.revalidation import Confidence
from storage.blobstore.safe_paths import matches_status
from storage.errors import StoreError
from storage.portable.walk import files_below, remove_empty_folders

if TYPE_CHECKING:
    from node.replicas.directories.replicas import DirectoryReplicas

CHECK_SECONDS = 3.0  # between checks, each of which costs one stat per file
REST_FACTOR = 20  # a slow check is followed by a rest of this many times its duration
REST_SECONDS_MAX = 60.0
FILES_PER_SECOND = 50
PLACES_PAGE = 500


class ReplicaFolders:
    """Finds changed replicas, sets them aside, and releases former directories."""

    def __init__(self, context: AgentContext, directories: DirectoryReplicas) -> None:
        self._context = context
        self._directories = directories

    async def check_replicas(self) -> None:
        """Check the directories periodically, until cancelled."""
        context = self._context
        config_hash = context.fleet.hash
        while True:
            began = time.monotonic()
            if config_hash != context.fleet.hash:  # a new window or backup must not wait for the next sweep
                config_hash = context.fleet.hash
                for index in await context.manifest.queries.directory_indexes():
                    self._directories.refresh_soon(called(index.name))
            if context.store.replica_folders:
                await self._directories.check_paths()
            for folder in context.store.replica_folders:
                await self._check_files(folder)
                if folder not in context.fleet.replica_folders and await context.in_thread(self._is_drained, folder):
                    await context.ingestor.watch(released=folder)
            rest_seconds = REST_FACTOR * (time.monotonic() - began)
            await asyncio.sleep(min(max(CHECK_SECONDS, rest_seconds), REST_SECONDS_MAX))

    async def _check_files(self, folder: str) -> None:
        budget = Budget(FILES_PER_SECOND)
        after = folder
        while after.startswith(folder) and (page := await self._context.manifest.queries.places(after, PLACES_PAGE)):
            replicas = [place for place in page if place.published and place.path.startswith(folder)]
            await self._context.in_thread(self._withdraw_changed, replicas)
            await budget.spend(len(replicas))
            after = page[-1].path

    def _withdraw_changed(self, places: Sequence[Place]) -> None:
        for place in places:
            with suppress(OSError, StoreError):
                status = os.lstat(f"{self._context.store.root}/{place.path}")
                if is_folder_path(place.path) or not matches_status(place, status):
                    self._context.blobstore.revalidator.is_intact(place, Confidence.SAME)

    def is_received_only(self, path: str) -> bool:
        """Whether a path belongs to a kind that this guest only receives, and is not a user's symlink."""
        context = self._context
        plain = path.removesuffix("/")
        kind = context.fleet.kind_of_path(plain)
        if is_folder_path(path):
            globs = ((each, glob) for each in context.fleet.kinds for glob in (*each.folders, *each.usual_folders))
            kind = next((each for each, glob in globs if path_matches(glob.removesuffix("/"), plain)), None)
        if kind is None or context.stage < Stage.REPLICAS or os.path.islink(context.store.root / plain):
            return False
        return is_read_only(context.core.ctx, f"{kind.name}/{plain}")

    def vacate(self, path: str) -> bool:
        """Set aside the unrecognized file at a replica's path, if spore owns the directory. Runs in a thread."""
        context = self._context
        if context.stage < Stage.REPLICAS:  # an assembled replica would not be recognized yet
            return False
        if not (context.fleet.in_replicas_folder(path) or self.is_received_only(path)):
            return False
        try:
            os.lstat(context.store.root / path)  # raises if the path cannot be reached
            place = context.blobstore.place_at(path)
            if context.ingestor.live.is_replica(path) or (place is not None and not place.published):
                return False
            state = examine(str(context.store.root), path)
            if isinstance(state, State) and state.database and state.writer is OpenState.PRESENT:
                return False  # SQLite would fail the program's next write; a later sweep tries again
            if place is not None:  # its hard link may still have the recorded content
                context.blobstore.revalidator.withdraw_if_present(place, f"{path} was changed")
            context.blobstore.set_aside(path)
        except (OSError, StoreError) as error:
            context.report_from_thread(Report("warning", "not_published", f"could not rebuild {path}: {error}"))
            return False
        return True

    def log_set_aside(self, path: str, entry: Path) -> None:
        message = (
            f"the replica {path} was changed, and will be rebuilt; the changed copy stays in {entry} for seven days, "
            "while the trash has room; to keep it, move that directory elsewhere and remove the ~ from its file names"
        )
        self._context.report_from_thread(Report("warning", "replica_set_aside", message))

    def _is_drained(self, folder: str) -> bool:
        """Remove the empty directories of other nodes from a former directory. Return whether their files are gone."""
        context = self._context
        is_drained = context.store.present(context.file_layer)
        for top in presence.entries(context.store.root / folder):
            if presence.is_dir(top) and not presence.is_symlink(top) and is_origin(context, top.name):
                is_drained &= all(path.endswith(BYPRODUCTS) for path in files_below(top))
                with suppress(OSError):
                    remove_empty_folders(top)
                    top.rmdir()
        return is_drained
