"""Deletes names and single versions, and lists what a deletion would match."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass, replace
from functools import partial
from glob import escape
from itertools import batched
from typing import Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.cleanup_rows import describe, unreadable
from node.agent.api.downloads import Downloads
from node.agent.api.handlers.erasure import ErasureHandler, confirm
from node.agent.api.lookup import ask_core, conflict_copies, live_versions, not_found, trash_logged, version_by_digest
from node.agent.api.snapshots import (
    described,
    is_directory_artifact,
    is_plain,
    is_save,
    newest_record,
    newest_snapshot,
    visible_artifacts,
)
from node.agent.maintenance.trash import ask_each, glob_matches, is_glob
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.folder_names import record_names
from node.base.ipc.routes import Seconds, Selector, command, owner_command, reads_all_names
from node.context import procedures
from node.replicas.directories.marks import is_directory
from node.replicas.live import marks
from node.streams.writer import StreamError, ask_all
from protocol import events as e
from protocol import shell
from protocol.clock import is_written_by
from protocol.composites import position_of
from protocol.errors import NO_REASON, Code, Reason, SporeError, reason_of
from protocol.fleet import WATCH_KIND
from protocol.holds import INPUT_LABEL
from protocol.leases.procedures import catch_up
from protocol.names import called, folder_name, is_composite, kind_in
from protocol.retention import cleanup, deleting
from protocol.retention.save_retention import outlives_expiry
from protocol.retention.versions.links import links_to, newest_with
from protocol.shares.records import is_shared
from protocol.streams import holding
from protocol.streams.output import is_output
from protocol.streams.pruning import delete_snapshot, is_active, retire_save
from protocol.streams.summary import short_name, stream_of
from protocol.streams.trash import top_of
from protocol.values import Record, State
from storage.blobstore.trash import TrashReason

CATCH_UP_MS = 10_000  # to learn of later attempts, rollbacks and holds
REFUSALS_MAX = 1_000  # listed in a response; one reason usually applies to all
REMOVALS_AT_ONCE = 200  # these share one commit


@dataclass(frozen=True)
class RemovalHandler:
    """Handles the requests that delete artifacts and preview what a deletion would match."""

    agent: Agent
    ends_inputs: bool = False  # a purge must erase a leaked secret even from the input of an unfinished run

    @owner_command  # Deletes a name or one version.
    async def rm(
        self,
        name: Selector,
        version: str = "",  # a digest prefix: delete only this version
    ) -> r.Removed:
        names = record_names(self.agent.manifest, name)
        if version:
            await trash_logged(
                self.agent, [await version_by_digest(self.agent, names[0], version)], TrashReason.DELETED
            )
            return await self._rm_version(names[0], version)
        if (plain := called(names[0])) not in names and is_save(self.agent, plain):
            names.append(plain)
        for each in reversed(names):  # oldest first, so that an interruption never exposes the older one
            await self._remove(each)
        set_apart = [sibling for each in names for sibling in await conflict_copies(self.agent, each)]
        return {"name": names[0], "state": "deleted", "set_apart": set_apart}

    async def _rm_version(self, name: str, beginning: str) -> r.Removed:
        """Delete one version. If it was the newest, the previous version becomes the newest."""
        removed = await version_by_digest(self.agent, name, beginning)
        digest = removed.digest.hex()
        if removed.kind == WATCH_KIND and is_composite(removed.name) and not is_shared(removed):
            await self.rm_run(name, history=True, version=digest)
            current = newest_record(self.agent, name) or removed
            return {"name": name, "state": "expired", "digest": digest, "newest": current.digest.hex(), "set_apart": []}
        if is_composite(removed.name):
            return await self._rm_snapshot(called(name), removed)
        if removed.name != name:
            remove = shell.command("spore", "rm", removed.name)
            raise ApiError(f"this version is the conflict copy {removed.name}: `{remove}` removes it", EXIT_USAGE)
        links = links_to(self.agent.core.ctx, removed)
        newest = (await ask_core(self.agent, lambda number: e.Remove(number, name, version=removed.digest))).record
        assert newest is not None, "a removal is answered with the version that stays"
        unchanged = newest_with(self.agent.core.ctx, removed.digest)
        return {
            "name": name,
            "state": "expired",
            "digest": digest,
            "newest": newest.digest.hex(),
            "set_apart": await conflict_copies(self.agent, name),
            "links": [link.name for link in links if link not in unchanged],
            "same_content": [called(other.name) for other in unchanged],
        }

    async def _rm_snapshot(self, name: str, index: Record) -> r.Removed:
        """Delete one snapshot of a database or log, unless it is the only one or a later one needs its pages."""
        agent, position = self.agent, position_of(index.name)
        others = [each for each in agent.core.streams.snapshots(name) if each != index]
        is_share = is_shared(index)
        is_version = marks.is_paged(index) or is_share or is_directory(index)
        may_go = is_version and any(map(agent.core.streams.whole, others))
        epoch = agent.core.streams.epochs(name).get(position.epoch)
        if epoch is None or not epoch.indexes:
            raise ApiError(f"this snapshot of {name} has just been deleted", code=Code.NOT_FOUND)
        if is_share:
            self._check_stream(name)
        self._check_holds(name, epoch.name, None if is_share else position.number)
        protections = [hold for hold in epoch.holds if is_share or hold.position == position]
        epoch.holds = [hold for hold in epoch.holds if hold not in protections]
        events = [retire_save(name, epoch.name)] if is_share else delete_snapshot(name, epoch, position.number)
        if not (may_go and events):
            message = (
                f"this snapshot of {name} is its only one or later ones build on it, so it cannot be deleted alone"
            )
            remove = shell.command("spore", "rm", name)
            raise ApiError(f"{message}; `{remove}` deletes all", EXIT_USAGE, code=Code.UNSUPPORTED_FILE)
        with as_api_error(StreamError):
            await ask_all(agent, [*map(holding.released, protections), *events])
        newest = (newest_record(agent, name) or index).digest.hex()
        return {"name": name, "state": "expired", "digest": index.digest.hex(), "newest": newest, "set_apart": []}

    @owner_command  # Deletes a run or its older saves. Returns no row if the arguments do not select the run.
    async def rm_run(
        self,
        name: str,
        history: bool = False,  # only its older saves
        version: str = "",  # with `history`: only the save with this id or digest prefix
        finished: bool = False,  # only if it has finished
        older_seconds: Seconds = 0.0,  # with `finished`: the minimum age
        purge: bool = False,  # also empty its trash
        dry_run: bool = False,  # delete nothing
    ) -> list[r.RemovedRun]:
        """Apply a `cleanup.Request` to a run."""
        agent = self.agent
        view = agent.core.streams
        run = stream_of(name)
        request = cleanup.Request(history, version, finished, older_seconds, purge, dry_run)
        if view.members.own.ephemeral or view.ctx.scope is not None:
            raise ApiError("only a persistent host may clean up runs; run this there", code=Code.PERMISSION_DENIED)
        catching_up = catch_up(view, procedures.AgentTimer(agent), CATCH_UP_MS)
        if not (request.dry_run or await procedures.execute(agent, catching_up)):
            message = f"too few nodes answer to know the state of {name}; start them, and try again"
            raise ApiError(message, code=Code.PEER_UNREACHABLE)
        if not cleanup.is_selected(view, run, request):
            return []
        plan = cleanup.plan(view, run, request, agent.streams.writers)
        intact: set[Record] = set()
        while unread := plan.to_read - intact:
            await self._read(run, unread)
            intact |= unread
            plan = cleanup.plan(view, run, request, agent.streams.writers)  # the run may have changed meanwhile
        row = describe(run, request, plan)
        if request.dry_run:
            return [row]
        if request.history:
            await asyncio.gather(*(procedures.declare(agent, each) for each in cleanup.retirements(view, plan.leaving)))
        elif plan.saves:
            await self._remove(run)
        if request.purge and plan.may_purge:
            row["remaining"] = await (self._empty(run, plan) if request.history else ErasureHandler(agent).erase([run]))
        return [row]

    async def _read(self, run: str, records: set[Record]) -> None:
        """Read and verify some content as a restore would."""
        try:
            for record in records:
                download = await Downloads(self.agent).open(record, [(0, record.size)])
                async for _ in download.blocks:
                    pass
        except SporeError as error:
            raise unreadable(run, error) from error

    async def _empty(self, run: str, plan: cleanup.Plan) -> list[r.NameReason]:
        """Empty a run's trash on every node. Returns the nodes that have not confirmed that."""
        last = plan.leaving[-1].name if plan.leaving else ""
        failed = await ask_each(self.agent, partial(confirm, self.agent, "emptied", [run, last]))
        return [{"name": node, "why": why} for node, why in failed.items()]

    @owner_command  # Deletes names whose newest version is old.
    async def expire(
        self,
        glob: Selector,
        older_seconds: Seconds,  # the minimum age
    ) -> r.RemovedMany:
        """Delete the matching artifacts not written for `older_seconds`, unless they are rewritten meanwhile."""
        before_ms = self.agent.now_ms() - int(older_seconds * 1000)
        rows = [row async for row in self.matching(glob, older_seconds)]
        facts = await self._remove_all([(row["name"], "") for row in rows if row["match"] == "glob"], before_ms)
        kept = [row["name"] for row in rows if row["match"] == "newest"]
        return {**facts, "kept": kept[:REFUSALS_MAX]} if kept else facts

    @owner_command  # Deletes the listed names, unless they have changed.
    @reads_all_names
    async def rm_listed(
        self,
        artifacts: list[Any],  # lists of `name`, `digest` and `folder`, as `matching` returned them
        inputs: bool = False,  # also the watched directories that runs hold as inputs
    ) -> r.RemovedMany:
        listed = []
        for artifact in artifacts:
            match artifact:
                case [str(name), str(digest), bool(folder)] if digest:
                    listed.append((folder_name(name) if folder else name, digest))
                case _:
                    raise ApiError("rm_listed: each artifact must be a list of name, digest and folder", EXIT_USAGE)
        return await replace(self, ends_inputs=inputs)._remove_all(listed)

    @command  # Lists the artifacts that `spore rm` would delete.
    async def matching(
        self,
        pattern: Selector,  # a name, a glob or a prefix
        # List the artifacts that `expire` would delete; `pattern` is then a glob.
        older_seconds: Seconds | None = None,
    ) -> AsyncIterator[r.MatchRow]:
        if older_seconds is not None:
            before_ms = self.agent.now_ms() - int(older_seconds * 1000)
            async for record in self._listed(pattern):
                if is_written_by(record, before_ms):
                    yield self._row(record, "newest" if self._outlives_expiry(record) else "glob")
            return
        manifest = self.agent.manifest
        named = [record for name in record_names(manifest, pattern) for record in manifest.versions(name)[:1]]
        live = [record for record in named if record.state is State.LIVE and is_plain(record)]
        plain = pattern.removesuffix("/")
        if snapshot := newest_snapshot(self.agent, plain):
            newest = newest_record(self.agent, plain) or snapshot
            live = [record for record in live if record.name not in (plain, newest.name)] + [newest]
        has_wildcards = is_glob(plain)
        if live or not plain or (named and has_wildcards):  # repeating `rm 'a[1]'` must not delete `a1`
            for record in live:
                yield self._row(record, "name")
            return
        async for record in self._listed(plain if has_wildcards else f"{escape(plain)}/*"):
            if not has_wildcards:
                yield self._row(record, "prefix")
            elif plain == pattern or is_directory_artifact(record):
                yield self._row(record, "glob")

    def _outlives_expiry(self, record: Record) -> bool:
        """Whether a run would resume from this version. The newest snapshot of a watched directory always counts."""
        if is_composite(record.name):
            return record.kind == WATCH_KIND or (
                is_shared(record) and outlives_expiry(self.agent.core.streams, called(record.name))
            )
        return self.agent.core.policy.series.outlives_expiry(record)

    def _row(self, record: Record, match: str) -> r.MatchRow:
        facts = described(self.agent, record)
        folder = is_directory_artifact(record)
        row = r.MatchRow(name=facts["name"], digest=facts["digest"], size=facts["size"], folder=folder, match=match)
        return {**row, "stream": True} if is_composite(record.name) else row

    async def _listed(self, glob: str) -> AsyncIterator[Record]:
        """Yield the newest version of each artifact whose name, without its internal prefix, matches the glob."""
        async for page in visible_artifacts(self.agent, glob):
            for each in page:
                if glob_matches(glob or "*", each.record.name):
                    yield each.record

    async def _remove_all(self, listed: list[tuple[str, str]], before_ms: int = 0) -> r.RemovedMany:
        """Delete the listed names. A run's hosts and saves share the outcome of their run, if that is listed too."""
        view = self.agent.core.streams
        runs = {name: deleting.streams_of(view, name) for name, _ in listed if deleting.is_undoable(view, name)}
        included = {each: run for run, below in runs.items() for each in below}
        separate = [(name, digest) for name, digest in listed if called(name) not in included]
        refused: list[r.NameReason] = []
        for batch in batched(separate, REMOVALS_AT_ONCE, strict=False):
            reasons = await asyncio.gather(*(_refusal(self._remove(*each, before_ms)) for each in batch))
            refused += [{"name": name, "why": why} for (name, _), why in zip(batch, reasons, strict=True) if why]
        failed = {row["name"]: row["why"] for row in refused}
        for name, _ in listed:
            if why := failed.get(included.get(called(name), "")):
                refused.append({"name": name, "why": why})
        return {"removed": len(listed) - len(refused), "refused": refused[:REFUSALS_MAX]}

    async def _remove(self, name: str, digest: str = "", before_ms: int = 0) -> None:
        """Delete one name. With `digest`, do so only if that is still its newest version. Raises ApiError."""
        if is_composite(name):
            raise not_found(name)
        await trash_logged(self.agent, live_versions(self.agent, name), TrashReason.DELETED)
        stream = name.rstrip("/")
        if any(map(is_directory, self.agent.core.streams.snapshots(called(stream)))):
            stream = called(stream)
            await self.agent.directories.replicas.complete(stream)
        current = self.agent.core.ctx.current(name)
        plain = [current] if current is not None and current.state is State.LIVE else []
        snapshots = self.agent.core.streams.snapshots(stream) if "/" in stream else []
        newest = max(filter(None, [*plain, newest_snapshot(self.agent, stream)]), key=lambda r: r.order, default=None)
        is_rewritten = bool(before_ms and snapshots and not is_written_by(snapshots[0], before_ms))
        if is_rewritten or (digest and newest is not None and newest.digest.hex() != digest):
            raise ApiError(
                f"{called(name)} has a newer version than the one that was listed; it was not deleted",
                code=Code.SUPERSEDED,
            )
        has_parts = self._check_stream(stream)
        below = [*filter(self._check_stream, deleting.streams_of(self.agent.core.streams, stream))] if has_parts else []
        for each in [stream, *below] if has_parts else ():
            self._check_holds(each)
        if plain or not has_parts:  # first, because the core may refuse, and a retirement cannot be undone
            await ask_core(self.agent, partial(e.Remove, name=name, before_ms=before_ms))
        with as_api_error(StreamError):
            if has_parts:
                await self.agent.streams.delete(stream, below, before_ms)
            if self.ends_inputs:  # after the deletion, or members would place the holds again
                holds = self.agent.core.streams.retirements.holds(stream)
                await ask_all(self.agent, [holding.released(hold) for hold in holds if hold.label == INPUT_LABEL])

    def _check_holds(self, stream: str, epoch: str = "", number: int | None = None) -> None:
        """Raise ApiError if a user holds a snapshot of a stream, or the given one."""
        view = self.agent.core.streams
        for hold in view.retirements.holds(stream, epoch):
            if self.ends_inputs and hold.label == INPUT_LABEL:
                continue
            index = view.at(stream, hold.position) if hold.label and not hold.released else None
            if index is not None and not view.trash.hides(index) and number in (None, hold.position.number):
                run = short_name(top_of(stream) if hold.needs is None else stream)
                restore = shell.command("spore", "restore", run, "--release", hold.label)
                release = f"`{restore}` releases it"
                if hold.label == INPUT_LABEL:
                    release += ", and `--purge --run-inputs` erases it even if a run needs it"
                raise ApiError(f"{stream} has a snapshot that is held as {hold.label}; {release}", code=Code.CONFLICT)

    def _check_stream(self, stream: str) -> bool:
        """Return whether a name has snapshots or parts. Raises ApiError if this node must not delete them now."""
        agent = self.agent
        epochs = deleting.remaining_epochs(agent.core.streams, stream) if "/" in stream else []
        if not epochs:
            return False
        writers = [epoch.origin for epoch in epochs if is_active(agent.core.streams, epoch)]
        writers += [agent.node] * (stream in agent.streams.writers)
        if writers and kind_in(stream) == WATCH_KIND and not is_output(stream):
            unwatch = shell.command("spore", "unwatch", stream.partition("/")[2])
            message = f"{stream} is still watched; run `{unwatch}` on {writers[0]} first"
            raise ApiError(message, code=Code.CONFLICT)
        others = sorted({record.origin for epoch in epochs for record in epoch.records.values()} - {agent.node})
        if others and agent.core.members.own.ephemeral:
            message = f"{others[0]} wrote some of {stream}, so only a persistent host may remove it; run this there"
            raise ApiError(message, code=Code.PERMISSION_DENIED)
        return True


async def _refusal(removal: Awaitable[None]) -> Reason:
    try:
        await removal
    except ApiError as error:
        return reason_of(error)
    return NO_REASON
