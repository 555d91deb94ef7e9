"""Reports conflict copies and outdated user files, and replaces such a file by the newest version (`get --here`)."""

import asyncio
import os
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.directories import DirectoryHandler
from node.agent.api.live_reader import Segments
from node.agent.api.lookup import ask_core, newest_file
from node.agent.api.put_source import Meta
from node.agent.api.responses import version_of
from node.agent.api.snapshots import described, stream_names
from node.base.files.stability import has_log, probe_file
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.folder_names import current_record
from node.base.ipc.interface import JsonObject
from node.base.ipc.routes import Selector, command
from node.replicas.directories.marks import original_of
from node.replicas.live import marks
from protocol import effects as f
from protocol import events as e
from protocol.effects import INLINE_BYTES_MAX
from protocol.errors import Code
from protocol.names import PEERS_FOLDER, beside_path, is_folder_path, is_hidden, kind_in, name_apart
from protocol.replication.control_records import pin_name
from protocol.values import CONFLICT_OF, Place, Record
from storage.blobstore.leases import OpenState
from storage.blobstore.safe_paths import matches_status, signature_of
from storage.errors import StoreError

LISTED_MAX = 20  # paths that `status` lists; the others are only counted
CHECKED_MAX = 1_000  # files checked below `peers/` for each kind; each costs a lookup and a stat


@dataclass(frozen=True)
class ConflictHandler:
    """Handles `spore get --here`, which replaces a user's outdated file with the newest version."""

    agent: Agent
    directories: DirectoryHandler

    async def conflict_status(self) -> JsonObject:
        """Return the totals of conflict copies in the cluster and this node's outdated paths, for `status`."""
        count, size_bytes = await self.agent.manifest.queries.siblings()
        names = await stream_names(self.agent, "*~*")
        newest = (index for name in names for index in self.agent.core.streams.snapshots(name)[:1])
        sizes = [described(self.agent, index)["size"] for index in newest if original_of(index)]
        count, size_bytes = count + len(sizes), size_bytes + sum(sizes)
        behind = await self._behind()
        names = behind[:LISTED_MAX]
        return {
            "set_apart": {"artifacts": count, "bytes": size_bytes},
            "behind": {"count": len(behind), "names": names, "paths": [name.partition("/")[2] for name in names]},
        }

    async def _behind(self) -> list[str]:
        """List the names whose user's file differs from the newest version, which is then stored under `peers/`."""
        kinds = [kind.name for kind in self.agent.fleet.kinds if kind.namespace == "cluster"]
        notes = list(self.agent.live.replicas.files.notes.values())
        displaced = (note for note in notes if note.path == beside_path(note.stream) and kind_in(note.stream) in kinds)
        behind = await asyncio.to_thread(self._occupied, [note.stream for note in displaced])
        for kind in kinds:
            folder = f"{PEERS_FOLDER}/{kind}/"
            if not any(place.path.startswith(folder) for place in await self.agent.manifest.queries.places(folder, 1)):
                continue
            places = await self.agent.manifest.queries.places(folder, CHECKED_MAX)
            beside = (place for place in places if place.path.startswith(folder) and self._is_newest(place))
            names = (place.path.removeprefix(f"{PEERS_FOLDER}/") for place in beside)
            behind += await asyncio.to_thread(self._occupied, names)
        return behind

    def _occupied(self, names: Iterable[str]) -> list[str]:
        """Return the names whose normal paths another file occupies. It blocks, as may the iterable."""
        root = self.agent.store.root
        paths = {name: name.partition("/")[2] for name in names}
        return [name for name, path in paths.items() if not is_hidden(path) and os.path.lexists(root / path)]

    def _is_newest(self, place: Place) -> bool:
        """Whether a file below `peers/` is the newest version of its name, and its normal path has other content."""
        name = place.path.removeprefix(f"{PEERS_FOLDER}/")
        known = self.agent.manifest.thread_catalog
        newest = next(iter(known.versions(name)), None)
        root = os.path.realpath(self.agent.store.root)
        target = os.path.realpath(os.path.join(root, name.partition("/")[2]))  # the path may be the user's symlink
        shown = known.place(os.path.relpath(target, root))
        return newest is not None and newest.digest == place.digest != (shown.digest if shown else b"")

    @command  # Stores the newest version at its path in this node's root.
    async def here(self, name: Selector) -> r.Here:
        """Write an artifact's newest version to its normal path. A user's file there is kept under another name."""
        name = name if self.agent.core.ctx.excluded else await self.directories.as_archive(name)
        record = newest_file(self.agent, name)
        policy = self.agent.core.policy
        path = policy.restored_path(record)
        if marks.is_paged(record) or (path is None and policy.is_assembled(record)):
            return await self._follow_stream(name, record)
        path = self._require_path(name, path)
        aside = await self._set_aside(record, path)
        await self._fetch(record)
        await self.agent.in_thread(self.agent.blobstore.revalidator.links.allow, path, record.digest)
        await ask_core(self.agent, lambda number: e.Follow(number, name))
        return {**version_of(record), "path": str(self.agent.store.root / path), "set_aside": aside}

    async def _follow_stream(self, name: str, index: Record) -> r.Here:
        """Pin a database or a large log here, and wait until its plain file is at its normal path."""
        agent, replicas = self.agent, self.agent.live.replicas
        path = self._require_path(name, replicas.normal_path(index))
        aside = ""
        await ask_core(agent, lambda number: e.Declare(number, pin_name(agent.node, name), (("pinned", 1),)))
        # Both ways fail, before the user's file is touched, if the content cannot be fetched.
        if marks.is_paged(index):
            segments = Segments(agent, index)
            await segments.open()
            segments.close()
        else:
            await self._fetch(index)
        await asyncio.to_thread(replicas.files.recognizes, path)
        status = await asyncio.to_thread(_status, agent.store.root / path)
        if status is not None and replicas.state_of(name).path != path:
            aside = await self._set_aside(replace(index, name=name), path)
            await self._remove_saved(path, aside or name, status)
        with as_api_error(StoreError):
            await replicas.place_at(name, path)
        return {**described(agent, index), "path": str(agent.store.root / path), "set_aside": aside}

    def _require_path(self, name: str, path: str | None) -> str:
        """Return a name's path in the root. Raises ApiError if it has none, or if this node stores no replicas."""
        if path is None or self.agent.core.ctx.excluded:
            raise ApiError(f"{name} has no path in the root of this node; use `spore get -o PATH` instead", EXIT_USAGE)
        return path

    async def _fetch(self, record: Record) -> None:
        """Download a version's content, unless this node holds it."""
        if not self.agent.core.ctx.holds(record.digest):
            await ask_core(self.agent, lambda number: e.Want(number, record))

    async def _remove_saved(self, path: str, aside: str, status: os.stat_result) -> None:
        """Delete a user's file whose content the agent has stored as the artifact `aside`."""
        agent, file = self.agent, self.agent.store.root / path
        digest = agent.manifest.versions(aside)[0].digest
        is_kept = any(place.private for place in agent.core.ctx.places(digest)) or status.st_size <= INLINE_BYTES_MAX
        now = await asyncio.to_thread(_status, file)
        if not is_kept or now is None or signature_of(now) != signature_of(status):
            raise ApiError(f"your file {path} was not replaced; move it away and try again", code=Code.CONFLICT)
        await asyncio.to_thread(file.unlink)

    async def _set_aside(self, record: Record, path: str) -> str:
        """Save the user's file at `path` as a separate artifact. Returns its name, or "" if no copy is needed."""
        if await asyncio.to_thread(self.agent.directories.replicas.trees.recognised, path):
            return ""  # assembled from a snapshot; checked first, because it may be removed at any moment
        place = self.agent.manifest.place(path)
        status = await asyncio.to_thread(_status, self.agent.store.root / path)
        if status is None or (place is not None and place.digest == record.digest):
            return ""
        folder = is_folder_path(path)
        if not folder and await asyncio.to_thread(_is_in_use, self.agent.store.root / path):
            raise ApiError(
                f"a program has {path} open, or left a journal next to it; stop it or close the database first",
                code=Code.FILE_IN_USE,
            )
        apart = name_apart(record.name, self.agent.core.ctx.writer(self.agent.node))
        kept = current_record(self.agent.manifest, apart)  # may be a tombstone
        known = place if place is not None and not folder and matches_status(place, status) else None
        if known is not None and kept is not None and kept.digest == known.digest:
            return apart
        try:
            accept = self.agent.blobstore.accept_folder if folder else self.agent.blobstore.accept_file
            accepted = await self.agent.in_thread(accept, path)
        except StoreError as error:
            raise ApiError(
                f"your file was not replaced, because it cannot be saved as a conflict copy: {error}", code=error.code
            ) from error
        same = accepted.digest == record.digest
        put = (accepted.digest, accepted.blake3, accepted.size, accepted.mode, accepted.source, accepted.place)
        meta: Meta = () if same else ((CONFLICT_OF, record.name),)
        try:
            await ask_core(self.agent, lambda number: e.Put(number, record.name if same else apart, *put, meta=meta))
        finally:
            if isinstance(accepted.source, f.PrivateCopy):
                self.agent.blobstore.unpin(accepted.source.place)
        return "" if same else apart


def _is_in_use(path: Path) -> bool:
    try:
        return probe_file(str(path))[1] is OpenState.PRESENT or has_log(str(path))
    except OSError:
        return False  # a symlink, or unreadable; ingesting it reports the error


def _status(path: Path) -> os.stat_result | None:
    try:
        return path.lstat()
    except FileNotFoundError:
        return None
