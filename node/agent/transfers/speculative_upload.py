"""Uploads the chunks of a large file while a trainer still writes it, so that little remains when it is closed.

This module follows growing files, asks the core for their likely receivers, and runs one sender for each receiver
(`node.peers.content.speculative_sender`). A file that appears complete is sent in the same way while it is hashed. This
module also runs the senders that forward other nodes' uploads. Correctness does not depend on it: the artifact is
accepted, offered, verified and acknowledged as usual, and its receivers find that they already have most chunks.
"""

import asyncio
import sqlite3
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from random import SystemRandom
from typing import TYPE_CHECKING

from node.config.errors import ConfigError, Findings
from node.ingest.root.incoming_puts import PUT_BYTES_MIN, IncomingPuts, is_put_key
from node.ingest.root.ingestor import NUMBER
from node.ingest.root.open_files import SIZE_BYTES_MIN, GrowingFile, Identity, Sighting, sightings
from node.ingest.root.open_logs import Meta
from node.peers.content.client import Connections
from node.peers.content.server import RequestHandler
from node.peers.content.speculative_receiver import SpeculativeReceiver
from node.peers.content.speculative_sender import SpeculativeSender, UnfinishedFile
from node.peers.content.stream import Timeouts
from node.saves.frameworks import is_temp_file
from protocol.effects import Report
from protocol.fleet import MIB
from protocol.links.tables import forget_oldest
from protocol.names import InvalidNameError, folder_name, is_folder, name_of
from protocol.placement.ranking import wanted_by_role
from protocol.replication.speculative import Waste, are_alike, followers, rank_alias, receivers
from protocol.values import STAND_IN, Digest, NodeId

if TYPE_CHECKING:
    from node.context.context import AgentContext

SWITCH = "SPORE_GUESSES"
IDLE_SECONDS, POLL_SECONDS = 0.25, 0.05  # between polls of open files, while none grows and while one does
POLL_SHARE = 20  # polling takes at most 1/20 of the time
GROWING_SECONDS = 2.0  # a file that has not grown for this long is polled at the idle rate
GONE_SECONDS = 10.0  # a missing file may have been renamed, and may be found again within this time
STILL_SECONDS = 600.0  # a file that neither grows nor is closed is dropped; hashing 500 GB takes no longer
FOLLOW_SECONDS = 10.0  # followers keep their chunks this long after the close, since they learn of it only by gossip
FILES_MAX = 32  # uploaded at once: four files for each rank of a large machine
PATHS_MAX = 256  # open files, and unfinished directories, that are polled
HELD_CHUNKS_MAX = 1 << 17  # stored chunks to skip: 128 GiB of artifacts in 12 MB of memory

Lane = tuple[NodeId, NodeId]  # a receiver, and the origin of the files if this node forwards them, else ""


def is_switched_on(env: Mapping[str, str]) -> bool:
    """Whether the environment allows uploading files while they are being written. Raises ConfigError."""
    said = env.get(SWITCH, "").strip().lower()
    if said not in ("", "true", "yes", "on", "1", "false", "no", "off", "0"):
        findings = Findings()
        findings.error((SWITCH,), "is neither true nor false", "Write true or false.", env[SWITCH])
        raise ConfigError(findings.errors, "environment")
    return said not in ("false", "no", "off", "0")


def _series_of(file: GrowingFile) -> str:
    """Return the key that successive saves of a file share: its path without numbers. Runs in a thread.

    Inside a checkpoint directory, the numbers in a file name identify the shard and are kept. A temp file has a new
    name each time, so its header is used instead.
    """
    folder, _, own = file.seen.path.rpartition("/")
    if is_put_key(file.seen.top):  # `own` is a temp name, whose suffix numbers the large files of a directory
        folder, own = file.name, own.partition(".")[2]
    elif own.startswith(".") and is_temp_file(own):
        own = file.heading()
    elif file.seen.path == file.seen.top:
        own = NUMBER.sub("", own)
    return f"{NUMBER.sub('', folder)}/{own}"


class SpeculativeUploader:
    """Uploads chunks of files that are still being written. It runs on the event loop, unless a method differs."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._on = is_switched_on(context.env) and context.contexts.identity.facts.scope is None
        self.files: dict[int, GrowingFile] = {}
        self.puts = IncomingPuts()
        self.hashed: dict[str, str] = {}  # the kind of each large new file that is being hashed, by path
        self._lanes: dict[Lane, SpeculativeSender] = {}
        self._receiver: SpeculativeReceiver | None = None
        self._connections: Connections | None = None
        self._seen: dict[Identity, Sighting] = {}  # found by the last poll
        self._tops: set[str] = set()  # the files and directories that the last poll covered
        self._samples: dict[str, bytes] = {}  # 16 KiB of each previous save
        self._waste = Waste()
        self._taken: set[str] = set()  # the kinds for which this node has accepted speculative uploads

    def open_receiver(self) -> RequestHandler | None:
        """Return the bulk server's handler of speculative uploads, or None if they are switched off."""
        if not self._on:
            return None
        self._receiver = SpeculativeReceiver(self._context.blobstore, self._take, self._steer_soon)
        return self._receiver.answer

    def start(self) -> None:
        if self._on:
            self._context.spawn_persistent(self._follow, permanent="periodic: speculative upload")

    def stop(self) -> None:
        self._on = False
        for lane in self._lanes.values():
            lane.stop()
        if self._connections is not None:
            self._connections.close()

    def _take(self, origin: NodeId, number: int, kind_name: str) -> None:
        """Accept a peer's upload of an unfinished file, except on shared storage, where others could not free it."""
        context, kind = self._context, self._context.fleet.kind(kind_name)
        barred = context.core.inbound.stopping or context.store.shared
        if not barred and kind is not None and context.core.policy.receives(kind_name):
            context.blobstore.speculative_uploads.begin(
                origin, number, spare=not wanted_by_role(kind, context.core.ctx.host.role)
            )
            context.call_from_thread(self._watch, kind_name)

    def _steer_soon(self) -> None:
        """Start forwarding without waiting for the next poll. Server threads call this."""
        self._context.call_from_thread(self._steer)

    @contextmanager
    def while_hashed(self, path: str, size_bytes: int) -> Iterator[None]:
        """Upload a large file below the root during this block. Ingestion threads call this."""
        if size_bytes < PUT_BYTES_MIN or self._receiver is None:
            yield
            return
        self._context.loop.call_soon_threadsafe(self._note_hashed, path)
        try:
            yield
        finally:
            self._context.call_from_thread(self.hashed.pop, path, "")

    def _note_hashed(self, path: str) -> None:
        """List a file, unless peers may have it or a base for a delta: it is from the first scan, or has a version."""
        context, watcher = self._context, self._context.ingestor.watcher
        kind = context.fleet.kind_of_path(path)
        if kind is None or watcher is None or path in watcher.provenance.old:
            return
        with suppress(InvalidNameError, sqlite3.Error):
            if not context.manifest.versions(name_of(kind.name, path, context.node, kind.namespace == "node")):
                self.hashed[path] = kind.name
                context.ingestor.writing.set()

    def _watch(self, kind_name: str) -> None:
        self._taken.add(kind_name)
        self._context.ingestor.writing.set()

    async def _tidy(self) -> None:
        """Drop expired uploads of peers' unfinished files; drop all if this node no longer accepts the kind of one."""
        speculative_uploads = self._context.blobstore.speculative_uploads
        if not all(map(self._context.core.policy.receives, self._taken)):
            self._taken.clear()
            await asyncio.to_thread(speculative_uploads.drop_all)
        if speculative_uploads.are_overdue():
            await asyncio.to_thread(speculative_uploads.expire)

    async def _follow(self) -> None:
        context = self._context
        while True:
            began = time.monotonic()
            context.ingestor.writing.clear()
            files, folders = self._being_written()
            found = await asyncio.to_thread(sightings, context.store.root, files, folders) if files or folders else []
            if puts := {} if context.store.shared else self.puts.kinds():
                found += await asyncio.to_thread(self.puts.sightings, context.store.root, list(puts))
            took_seconds = time.monotonic() - began
            await self.update_files(found, files | folders | puts)
            self._steer()
            await self._tidy()
            grows = puts or any(began - file.grown_seconds < GROWING_SECONDS for file in self.files.values())
            await asyncio.sleep(POLL_SECONDS if grows else max(IDLE_SECONDS, min(POLL_SHARE * took_seconds, 2.0)))
            busy = files or folders or puts or self.files or self._lanes
            if not (busy or context.blobstore.speculative_uploads.are_kept()):
                await context.ingestor.writing.wait()

    def _being_written(self) -> tuple[dict[str, str], dict[str, str]]:
        """Return two maps from path to artifact kind: the open files, and the unfinished directories.

        Both are empty if several nodes share the storage root, because it is unknown which node will ingest them.
        """
        ingestor, fleet = self._context.ingestor, self._context.fleet
        if ingestor.watcher is None or self._context.store.shared:
            return {}, {}
        guessed = [
            file.seen.path for file in self.files.values() if file.seen.path == file.seen.top and not file.finished
        ]
        paths = [
            *guessed,
            *self.hashed,
            *islice((path for path in ingestor.watcher.being_written if path not in ingestor.watcher.logs), PATHS_MAX),
        ]
        kinds = {path: fleet.kind_of_path(path) for path in paths if path not in ingestor.databases}
        files = {path: kind.name for path, kind in kinds.items() if kind and ingestor.watcher.watches(path, kind.name)}
        return files, dict(islice(ingestor.folders.being_written(), PATHS_MAX))

    async def update_files(self, found: list[Sighting], kinds: Mapping[str, str]) -> None:
        """Start, continue or stop tracking growing files after a poll. `kinds` maps polled paths to artifact kinds."""
        now = time.monotonic()
        for seen in found:
            file = self._followed(seen, kinds[seen.top])
            if file is not None and seen.size_bytes < file.seen.size_bytes:
                self._give_up(file)  # it was truncated
            elif file is not None:
                file.follow(seen, now)
            elif self._has_grown(seen):
                await self._begin(seen, kinds[seen.top], now)
        self._seen = {seen.identity: seen for seen in found}
        self._tops = set(kinds)
        for file in list(self.files.values()):
            file.in_sight = file.seen_seconds == now
            gone = not file.finished and now - file.seen_seconds > GONE_SECONDS
            awaited = bool(file.chain.followers) and now - file.grown_seconds < FOLLOW_SECONDS
            done = file.finished and not awaited and self._is_safe(file)
            if gone or done or now - file.grown_seconds > STILL_SECONDS:
                self._give_up(file)

    def _followed(self, seen: Sighting, kind_name: str) -> GrowingFile | None:
        """Find the tracked file with this inode. The artifact kind must match too: it determines the receivers."""
        unfinished = (file for file in self.files.values() if not file.finished and file.kind.name == kind_name)
        return next((file for file in unfinished if file.seen.identity == seen.identity), None)

    def _has_grown(self, seen: Sighting) -> bool:
        """Whether a file has grown since the last poll, or has newly appeared with enough data to upload."""
        if seen.top in self.hashed:
            return True
        before = self._seen.get(seen.identity)
        is_new = seen.top in self._tops or seen.top in self.puts.by_key
        return seen.is_beyond(before) if before else is_new and seen.filled_bytes >= SIZE_BYTES_MIN

    async def _begin(self, seen: Sighting, kind_name: str, now: float) -> None:
        context, kind = self._context, self._context.fleet.kind(kind_name)
        if kind is None or kind.snapshot or len(self.files) >= FILES_MAX or not self._waste.allows_more(now):
            return
        with suppress(InvalidNameError):
            was_hashed = seen.top in self.hashed
            put = self.puts.by_key.get(seen.top)
            name = put.name if put else name_of(kind.name, seen.top, context.node, kind.namespace == "node")
            name = folder_name(name) if not put and seen.path != seen.top else name
            if is_folder(name) and context.manifest.versions(name):
                return  # only its changes will be transferred
            held = next((file.held for file in self.files.values() if not file.finished), None)
            if held is None:
                held = await asyncio.to_thread(context.blobstore.some_chunks, HELD_CHUNKS_MAX)
            number = SystemRandom().getrandbits(48) + 1
            file = GrowingFile(number, context.store.root, seen, name, kind, held, now, now)
            if put:
                file.known_leaf = partial(put.leaf, context.store.root / seen.path)
                file.is_private = True
            key, sample = await asyncio.to_thread(lambda: (_series_of(file), file.sample()))
            file.barred |= self._is_like_the_last(key, sample)
            if not was_hashed or seen.top in self.hashed:  # or it was ingested meanwhile, and nothing would finish it
                self.files[number] = file

    def _is_like_the_last(self, key: str, sample: bytes) -> bool:
        """Whether a file resembles its previous version, so that receivers should fetch only the differences."""
        before = self._samples.pop(key, b"")
        self._samples[key] = sample
        forget_oldest(self._samples, PATHS_MAX)
        return are_alike(before, sample)

    def _is_safe(self, file: GrowingFile) -> bool:
        return bool(self._context.manifest.sharers(file.became)) and self._context.ingestor.is_durable(file.became)

    def _give_up(self, file: GrowingFile) -> None:
        del self.files[file.number]
        if not file.finished:
            self._waste.add(file.account()[1], time.monotonic())

    def finished(self, name: str, digest: Digest, leaves: Sequence[Digest]) -> Meta:
        """End the early uploads of a file that is now complete. Return metadata that places it on the same receivers.

        The metadata is also set if the file resembles its previous version, because only that version's holders can use
        a delta.
        """
        final = set(leaves) if self.files else set()
        ranked_by, ahead_bytes = "", 0
        for file in self.files.values() if len(final) > 1 else ():
            used_bytes, wasted_bytes = file.account(final)
            if not file.finished and (used_bytes > wasted_bytes or file.name == name):
                file.became, file.grown_seconds = digest, time.monotonic()
                self._waste.add(wasted_bytes, time.monotonic())
                ranked_by = rank_alias(file.name) if used_bytes or file.barred else ranked_by
                ahead_bytes += used_bytes
        if ahead_bytes:
            said = f"{ahead_bytes // MIB} MiB were sent to the receivers of {name} while it was being written"
            self._context.report(Report("info", "sent_ahead", said))
        return ((STAND_IN, ranked_by),) if ranked_by else ()

    def _wanted(self) -> dict[Lane, list[UnfinishedFile]]:
        """Assign each growing file to its likely receivers, and each forwarded one to its successor."""
        context, core, wanted = self._context, self._context.core, dict[Lane, list[UnfinishedFile]]()
        for file in self.files.values():
            kind = context.fleet.kind(file.kind.name)
            if kind is None or file.barred:
                continue
            needed = receivers(core.ctx, core.members, kind, file.name)
            file.chain.followers = followers(core.ctx, core.members, kind, needed)
            for peer in (*needed, *file.chain.followers):
                if peer in core.members.peers and context.address_of(peer):
                    wanted.setdefault((peer, ""), []).append(file)
        for forwarded in self._receiver.forwarded() if self._receiver else ():
            wanted.setdefault((forwarded.successor, forwarded.origin), []).append(forwarded)
        return wanted

    def _steer(self) -> None:
        """Give each sender its files, and start or stop senders as needed."""
        context = self._context
        wanted = self._wanted() if self._on and not context.core.outbound.held else {}
        for peer, origin in wanted.keys() - self._lanes.keys():
            self._connections = self._connections or Connections(context.contexts, context.address_of, Timeouts())
            self._lanes[peer, origin] = SpeculativeSender(peer, self._connections, context.throttle, origin)
        for key, lane in list(self._lanes.items()):
            lane.want(tuple(wanted.get(key, ())))
            if not lane.running:
                del self._lanes[key]
        if self._connections is not None and not self._lanes:
            self._connections.close()
            self._connections = None
