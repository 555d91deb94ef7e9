"""Watches directories, lists their snapshots, and serves the parts from which `spore restore` assembles one."""

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Annotated

from node.agent.agent import Agent
from node.agent.api.downloads import Blocks, Downloads
from node.agent.api.handlers.retired import RetiredHandler, from_own_trash
from node.agent.api.permissions import require_access, require_readable
from node.agent.api.remains import remains_of
from node.agent.api.skipping import skipped_spans
from node.agent.api.snapshots import record_at
from node.agent.api.stream_rows import StreamRows
from node.agent.api.unordered import Placed, no_chunks
from node.agent.maintenance.trash import is_glob
from node.agent.safety.nodes import is_private
from node.agent.safety.repair import DIFFERS, confirm_snapshot, lost_among, verify_ended
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.interface import JsonObject
from node.base.ipc.routes import Seconds, Selector, Size, command
from node.base.ipc.runs import DIRECTORY
from node.base.render.advice import about_down_nodes
from node.capture.watch.leftovers import without_incomplete
from node.capture.watch.shares.registry import incompleteness
from node.replicas.directories.marks import is_directory
from node.streams.writer import StreamError, wait_for_copies
from protocol import events as e
from protocol.composites import Position, is_index, needs_of, part_name, position_of
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import WATCH_KIND
from protocol.names import INDEX_KIND, called, is_composite
from protocol.retention.watch_retention import KEEP_LAST
from protocol.shares.records import InvalidShareError, is_shared
from protocol.streams.order import snapshots_of
from protocol.streams.output import is_output
from protocol.streams.summary import Summary, short_name, stream_of
from protocol.values import Record
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import (
        NotedRestore,
        PartHeader,
        PathReason,
        SnapshotRow,
        TakenSnapshot,
        WatchRow,
    )
    from node.capture.watch.watch import Watch

ANCESTORS_MAX = 4  # epochs; a directory's labels have 4 KiB together
PENDING_MAX = 100  # paths in one response
SECONDS_MAX = 365 * 86_400.0  # for a request without a timeout
POLL_SECONDS = 0.1  # between checks of the buckets; receipts end the wait at once
NO_SNAPSHOT = Reason(Code.IN_PROGRESS, "it has no snapshot yet")


@dataclass(frozen=True)
class WatchHandler:
    """Handles the requests of `spore watch`, `unwatch` and `restore`."""

    agent: Agent
    retired: RetiredHandler | None = None

    @command  # Starts a watch, or changes its retention. Here and below, a `name` may have the prefix `watch/`.
    async def watch(
        self,
        path: str,  # an absolute path
        user: int,
        name: str = "",  # by default, derived from the path
        keep_last: Annotated[int, 1_000] = 0,  # the saves to keep; 0 changes nothing
        force: bool = False,  # start a new history if the name has another directory's snapshots
        # As for `share`. Checkpoint directories with files named after ranks then become shares.
        job: JsonObject | None = None,
        series: str = "",  # they are named `watch/SERIES/PATH`; none: the watch's name
    ) -> WatchRow:
        from node.agent.safety.earlier_runs import note_place

        with as_api_error(StoreError), as_api_error(InvalidShareError, exit_code=EXIT_USAGE):
            watch = await self.agent.watches.watch(path, name, keep_last, user, force, job, series)
        row = self.row(watch.registration.name, user)
        if not watch.registration.attempt_ms:  # `spore run` has recorded its directories
            noted = await note_place(self.agent, watch.registration.path, user)
            if "warning" in noted:
                row["warning"] = noted["warning"]
        if watch.registration.attempt_ms:
            lineage = self.agent.watches.lineage_of(watch.registration)
            nearest = dict(islice(lineage.ancestors.items(), ANCESTORS_MAX))
            row["lineage"] = {"watch": lineage.watch, "generation": lineage.generation, "ancestors": nearest}
        return row

    @command  # Stops a watch, and keeps its snapshots.
    async def unwatch(
        self,
        name: str,  # a name or an absolute path
        user: int,
    ) -> WatchRow:
        with as_api_error(StoreError):
            watch = await self.agent.watches.unwatch(name, user)
        return self.row(watch.registration.name, user) | {"path": watch.registration.path}

    @command  # Lists the watched directories of the cluster.
    async def watches(
        self,
        # Besides this node's running watches, list only: none (`running`), those of no run (`plain`), those at or below
        # `watch/NAME`, or those that an absolute path has had here.
        only: str = "",
        user: int = 0,
    ) -> list[WatchRow]:
        """List this node's running watches, and all others that `only` selects, even if their node is gone."""
        view = self.agent.core.streams
        streams = [stream for top in self._selected(only) for stream in view.names(top, shared=False)]
        names = {*(short_name(stream) for stream in streams if not is_output(stream)), *self.agent.watches.active}
        rows = []
        for name in sorted(names):
            rows.append(self.row(name, user))
            await asyncio.sleep(0)
        return rows

    def _selected(self, only: str) -> Collection[str]:
        if only.startswith("/"):
            return self.agent.watches.streams_at(only)
        if only.startswith(f"{WATCH_KIND}/"):
            return [only]
        if only == "running":
            return []
        runs = self.agent.run_monitor.index.names() if only == "plain" else []
        tops = {*self.agent.manifest.folders(f"{INDEX_KIND}/{WATCH_KIND}")} - {*runs}
        return [f"{WATCH_KIND}/{top}" for top in tops]

    def row(self, name: str, user: int) -> WatchRow:
        known, watch = snapshots_of(self.agent.core.streams, name), self.agent.watches.active.get(name)
        newest = (watch.writer.head if watch else None) or next(iter(known), None)
        row: WatchRow = {
            "name": name,
            **self._rows.snapshot(newest),  # type: ignore[typeddict-item]  # mypy asks for the optional "lineage"
            "snapshots": len(known),
            "watched": watch is not None,
            "pending": 0,
            "excluded": [],
            "why": NO_REASON,
        }
        if watch is not None:
            registration = watch.registration
            row |= {"path": registration.path, "node": self.agent.node, "pending": len(watch.pending)}
            row["keep_last"] = registration.keep_last or KEEP_LAST
            if user in (0, registration.user):
                row |= {"excluded": watch.excluded, "why": _first_reason(watch.pending)}
        return row

    @property
    def _rows(self) -> StreamRows:
        return StreamRows(self.agent.core.streams, self.agent.is_snapshot_durable)

    @command  # Lists the snapshots of a name, the current one first.
    async def snapshots(self, name: Selector) -> list[SnapshotRow]:
        """List the snapshots of a watched directory, the current one first, each with the reason that it is kept."""
        if not snapshots_of(self.agent.core.streams, name):
            advice = "`spore watch` lists the watched directories"
            if is_glob(name):
                advice = (
                    "restore each name that `spore watch` lists, or keep all matches up to date until Ctrl-C with "
                    "`spore restore PATTERN PATH --follow`"
                )
            raise ApiError(f"there is no snapshot of {short_name(name)}; {advice}", code=Code.NOT_FOUND)
        watch = self.agent.watches.active.get(short_name(name))
        return await self._rows.snapshots(name, watch.registration.keep_last if watch else 0)

    @command  # Scans now, and waits until that snapshot is durable.
    async def snapshot(
        self,
        name: str,  # a name or an absolute path
        user: int,
        timeout_seconds: Seconds = 0.0,  # the longest wait
        ended: bool = False,  # the writer has exited, so nothing needs time to settle
        succeeded: bool = False,  # the writer has finished, so a checkpoint that seems incomplete is stored as it is
        skip_cut_off: bool = False,  # with `ended`: if only saves that are provably cut off remain, do not store them
    ) -> TakenSnapshot:
        """Commit what a watched directory has now, and wait until that snapshot or a later one is durable."""
        agent, watch = self.agent, self.agent.watches.find(name, user)
        now, seconds = agent.loop.time(), timeout_seconds or SECONDS_MAX
        settled = now + min(seconds / 2, agent.routing.settle_seconds + 1)
        if ended:
            agent.limits.lift_for_request()
        behind = await watch.snapshot_now(
            now + seconds, {Code.QUEUED: now + seconds, Code.FILE_CHANGING: settled}, ended, succeeded
        )
        if ended:  # the machine may be destroyed soon, although only the run was signalled
            agent.post(e.Flush(0, agent.ms_after(2 * seconds), leave=False))  # until the next request
        has_succeeded_alone = ended and succeeded and watch.registration.job is None
        if has_succeeded_alone:
            await agent.late_finishes.note(watch.registration, None if behind else watch.writer.head)
        index, why = await self._wait(watch, now + seconds)
        if ended and behind and not why:
            why = await self._wait_for_other_saves(watch, now + seconds)
        unfinished: set[str] = set()
        cut_off: set[str] = set()
        if ended and not (why or _why_stalled(watch, behind)):  # the last whole save is durable, so the rest follows
            if skip_cut_off:
                cut_off = await _cut_off_among(watch, behind)
            seconds_left = now + seconds - agent.loop.time()
            unstored = await verify_ended(agent, watch, seconds_left, succeeded, is_last=not cut_off)
            for path in unstored.keys() - cut_off - without_incomplete(unstored).keys():
                unstored[path] = DIFFERS  # `spore run` would excuse it as incomplete
            missing = unstored | without_incomplete(behind)
            if not unstored:
                unfinished = behind.keys() - missing.keys()
            behind |= missing
            if has_succeeded_alone:  # a repair may have taken another snapshot
                await agent.late_finishes.note(watch.registration, None if missing else watch.writer.head)
            index, why = await self._wait(watch, now + seconds)
        why = _why_stalled(watch, behind) or why
        of_shares = []
        if watch.registration.job is not None:
            prefix, shares = f"{stream_of(watch.registration.series)}/", agent.watches.shares
            lost = [each for each in shares.stored(shares.newest(prefix)) if lost_among(agent, each.records)]
            if ended and index is not None and lost:  # or the hosts would wait for each other's lost shares
                await confirm_snapshot(agent, index, now + seconds - agent.loop.time(), lost)
            lacking = await shares.wait(now + seconds, prefix, own=True)
            why = why or next((Reason(each.code, f"{name}: {each}") for name, each in lacking.items()), NO_REASON)
            of_shares = shares.stored(save for save in shares.newest(prefix) if save.is_whole)
            ours = (save for save in shares.newest(prefix) if save.terms.job == watch.registration.job["id"])
            behind = {save.name.removeprefix(prefix): incompleteness(save) for save in ours if save.lacks} | behind
        if ended and index is not None and not why:
            why = await confirm_snapshot(agent, index, now + seconds - agent.loop.time(), of_shares)
            why = why or await agent.runs.conclude(watch.registration.name, index)
        # `spore run` excuses incomplete checkpoints, so they must not displace the other paths.
        ranked = sorted(behind.items(), key=lambda item: item[1].code is Code.CHECKPOINT_INCOMPLETE)
        pending: list[PathReason] = [{"path": path, "why": each} for path, each in ranked[:PENDING_MAX]]
        return {
            "name": watch.registration.name,
            **self._rows.snapshot(index),
            "excluded": watch.excluded,
            "durable": not why,
            "why": why,
            "pending": pending,
            "unfinished": [row["path"] for row in pending if row["path"] in unfinished],
            "cut_off": [row["path"] for row in pending if row["path"] in cut_off],
        }

    async def _wait_for_other_saves(self, watch: Watch, until: float) -> Reason:
        """Wait for a run's shares and its other directories, whose whole saves go before any unfinished file."""
        watches = self.agent.watches
        run = watch.registration.name.partition(DIRECTORY)[0]
        for name, other in list(watches.active.items()):
            if name.partition(DIRECTORY)[0] == run:
                index, why = await self._wait(other, until)
                if index is not None and why:
                    return why
        return _first_reason(await watches.shares.wait(until, f"{stream_of(watch.registration.series)}/", own=True))

    async def _wait(self, watch: Watch, until: float) -> tuple[Record | None, Reason]:
        """Return the watch's newest snapshot, or a later one if that is durable first, and why it is not durable."""
        agent, index = self.agent, watch.writer.head
        while index is not None:
            head = watch.writer.head or index
            index = index if agent.core.streams.whole(index) is not None else head
            if durable := next(filter(agent.is_snapshot_durable, dict.fromkeys((index, head))), None):
                return durable, NO_REASON
            if (left := until - agent.loop.time()) <= 0:
                return index, self._why_not_durable(index)
            began = agent.loop.time()
            with suppress(StreamError, TimeoutError):  # the core checks its own deadlines only once per second
                await asyncio.wait_for(wait_for_copies(agent, index), min(left, POLL_SECONDS))
                if agent.is_snapshot_durable(index):
                    continue
            await asyncio.sleep(min(left, POLL_SECONDS) - (agent.loop.time() - began))
        return None, NO_SNAPSHOT

    def _why_not_durable(self, index: Record) -> Reason:
        backlog = self.agent.core.backlog
        if backlog.is_alone and (why := self.agent.external.buckets.why_behind()):
            return why
        for record in self.agent.core.streams.whole(index) or ():
            if (pending := backlog.open.get(record.key)) is not None:
                return self._with_remedy(backlog.why(pending, backlog.pool_of(record)))
        return Reason(Code.UNDER_REPLICATED, "some of its parts have too few copies; see `spore risk --cluster`")

    def _with_remedy(self, why: Reason) -> Reason:
        absent = self.agent.runs.absent()
        if why.code is not Code.NOT_ENOUGH_NODES or not absent:
            return why
        advice = about_down_nodes(absent, is_rental=self.agent.core.ctx.host.ephemeral)
        return Reason(why.code, f"{why} ({advice})")

    @command  # Notes that a directory has a snapshot, so that a watch continues it.
    async def restored(
        self,
        name: str,
        path: str,  # an absolute path
        snapshot: str,  # the snapshot's id
        user: int,
    ) -> NotedRestore:
        from node.agent.safety.earlier_runs import note_place

        shown = short_name(name)
        if self.retired and self.retired.listed(name, snapshot, user):  # to a watch, this restore is an edit
            return {"name": shown, "snapshot": snapshot}
        index = self._readable(name, snapshot, user)
        if is_shared(index):
            raise ApiError(f"{shown} is a save of several hosts, which no watch continues", EXIT_USAGE)
        with as_api_error(StoreError):
            await self.agent.watches.restored(name, path, index, user)
        noted = await note_place(self.agent, path, user)
        return {"name": shown, "snapshot": snapshot, **noted}

    @command  # Fetches a snapshot's index or part.
    async def part(
        self,
        name: str,
        snapshot: str,  # the snapshot's id
        user: int,
        digest: str = "",  # the part; by default, the index
        start: Size = 0,  # the first byte to send
        end: Size = 0,  # the byte after the last; you must then verify the bytes if the row's `blake3` is empty
        artifact: bool = False,  # `name` is a live file or a directory of many files, and not a watch
        damaged: bool = False,  # send the unverified bytes that are left of a part which cannot be read
        unordered: bool = False,  # send whole chunks in any order, each with its offset `at`; verify them by `digest`
        skip: list[object] | None = None,  # with `unordered`, the ranges that you have, as ascending `[start, end]`
    ) -> tuple[PartHeader, Blocks | AsyncGenerator[Placed]]:
        """Stream a part of a snapshot, or its index if `digest` is empty. It is read from its holders if needed.

        With `end`, only that range is sent, and the client must verify it unless the response has a `blake3`.
        With `unordered`, nothing is sent unless the part comes from a bucket.
        """
        own = [str(self.agent.directory.absolute()), str(self.agent.store.root)]
        if self.retired and not artifact and (listed := self.retired.listed(name, snapshot, user)):
            size, blocks = await self.retired.part(listed, digest, start, end)
            return {"size": size, "blake3": "", "agent_directories": own}, blocks
        if artifact:
            record = await self._part_of_artifact(called(name).rstrip("/"), snapshot, digest, user)
        else:
            index = self._readable(name, snapshot, user)
            record = self._part_of(stream_of(name), index, digest) if digest else index
        span = _span_in(record, start, end)
        facts: PartHeader = {"size": record.size, "blake3": "", "ranges": True}
        if damaged:
            return facts, remains_of(self.agent, record)
        if unordered:
            skipped = skipped_spans("part", skip or [])
            is_trashed = await asyncio.to_thread(self.agent.blobstore.trash.has, record.digest)  # it needs no bucket
            chunks = None if is_trashed else await self._downloads.open_unordered(record, skipped)
            facts |= {"blake3": record.blake3.hex(), "unordered": chunks is not None}
            return facts, chunks or no_chunks()
        if not (digest or artifact):
            facts |= {"unordered": True, "private": is_private(self.agent.directory)}
            facts |= {"agent_directories": own, "superseded_directories": self.agent.watches.superseded(name, index)}
            facts |= {"continuing_directories": self.agent.watches.continuing(name, index)}
            facts["guest"] = self.agent.core.ctx.scope is not None
        try:
            download = await self._downloads.open(record, [span], client_verifies=bool(end) and not artifact)
        except ApiError:
            if (trashed := await from_own_trash(self.agent, record, *span)) is None:
                raise
            return facts | {"blake3": record.blake3.hex()}, trashed
        return facts | {"blake3": record.blake3.hex() if download.is_verified else ""}, download.blocks

    @cached_property
    def _downloads(self) -> Downloads:
        return Downloads(self.agent)

    async def _part_of_artifact(self, stream: str, snapshot: str, digest: str, user: int) -> Record:
        """Find a part of a directory of many files, or a live file's segment, which outlives its snapshots."""
        index = record_at(self.agent, stream, snapshot)
        record = None
        if index is not None and is_index(index.name) and is_directory(index):
            record = self._part_of(stream, index, digest) if digest else index
        elif newest := self.agent.ingestor.live.newest(stream):
            index = newest[0]
            with suppress(ValueError):
                sharers = self.agent.manifest.sharers(bytes.fromhex(digest))
                record = next((each for each in sharers if _is_segment_of(stream, each)), None)
        if record is None or index is None:
            raise ApiError(f"this version of {stream} is no longer kept", code=Code.SUPERSEDED)
        await require_readable(self.agent, index, user)
        return record

    def _readable(self, name: str, snapshot: str, user: int) -> Record:
        index = record_at(self.agent, stream_of(name), snapshot)
        if index is None or not is_index(index.name):
            raise ApiError(f"this snapshot of {short_name(name)} is no longer kept", code=Code.SUPERSEDED)
        save = self.agent.core.streams.save_of(index)
        if is_shared(index):
            is_allowed = save is not None and save.is_whole and save.allows(user)
        else:
            is_allowed = Summary.of(index).allows(user)
        require_access(is_allowed, short_name(name), "restore it")
        return index

    def _part_of(self, stream: str, index: Record, digest: str) -> Record:
        """Return the record of a part that the index needs. No other content may be read with its permissions."""
        epoch, needs = position_of(index.name).epoch, needs_of(index) or ()
        prefix = part_name(stream, Position(epoch, 0)).rpartition("/")[0]
        with suppress(ValueError):
            for record in self.agent.manifest.sharers(bytes.fromhex(digest)):
                is_of_epoch = record.name.rpartition("/")[0] == prefix  # the shares of one save have one epoch
                if is_of_epoch and (is_shared(index) or position_of(record.name).number in needs):
                    return record
        raise ApiError(f"a part of {short_name(stream)} is unknown here or no longer kept", code=Code.UNAVAILABLE)


def _span_in(record: Record, start: int, end: int) -> tuple[int, int]:
    if not start <= (end or record.size) <= record.size:
        raise ApiError(f"part: it has {record.size} bytes, and no range from {start} to {end}", EXIT_USAGE)
    return start, end or record.size


def _is_segment_of(stream: str, record: Record) -> bool:
    return is_composite(record.name) and called(record.name) == stream and not is_shared(record)


_ABOUT_ONE_FILE = (
    *(Code.CHECKPOINT_INCOMPLETE, Code.FILE_IN_USE, Code.FILE_CHANGING),
    *(Code.PERMISSION_DENIED, Code.UNSUPPORTED_FILE, Code.DATA_DAMAGED),
)


async def _cut_off_among(watch: Watch, behind: dict[str, Reason]) -> set[str]:
    """Return all pending paths if each belongs to a save that is provably cut off, and otherwise none."""
    from node.capture.watch.cut_off import are_all_cut_off

    is_proven = await asyncio.to_thread(are_all_cut_off, watch.registration.path, behind)
    return set(behind) if is_proven else set()


def _why_stalled(watch: Watch, behind: dict[str, Reason]) -> Reason:
    stalled = {path: why for path, why in behind.items() if why.code not in _ABOUT_ONE_FILE or why is watch.trouble}
    return _first_reason(stalled)


def _first_reason(pending: dict[str, Reason]) -> Reason:
    path = "" if "" in pending else next(iter(pending), "")
    return Reason(pending[path].code, f"{path or 'the directory'} {pending[path]}") if pending else NO_REASON
