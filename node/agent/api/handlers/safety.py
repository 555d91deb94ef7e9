"""Waits for durability, and decides whether this machine can be destroyed.

Each command first ingests pending files. Its result covers all that was written before the request; later writes do not
delay it.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.backup import back_up_all, require_bucket
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.handlers.progress import ProgressHandler
from node.agent.api.handlers.unprotected import ROWS_MAX, UnprotectedHandler
from node.agent.api.lookup import deadline_ms, newest_of, refresh
from node.agent.api.responses import totals
from node.agent.api.step_directories import digest_of, files_of_step, may_be_step_directory, written_files
from node.agent.api.wait_monitor import WaitMonitor
from node.agent.api.waiting import snapshot_if_watched, wait_for_backup, wait_for_holders, wait_for_players
from node.agent.safety.files import FileCheck
from node.agent.safety.group import ask_members
from node.agent.safety.inspection import OVERTIME_SECONDS, Inspection, within
from node.agent.safety.unknown_content import unadopted
from node.base.host.deadlines import seconds_until
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.folder_names import record_name
from node.base.ipc.requests import are_strings
from node.base.ipc.routes import Copies, Internal, Seconds, Selector, command, owner_command, reads_all_names
from node.copying.bucket_jobs.job_watcher import existing_mounts
from node.ingest.root.barrier import ingest_barrier
from protocol import events as e
from protocol import shell
from protocol.errors import Code, Reason, code_in
from protocol.fleet import Kind, matches_any
from protocol.names import called, folder_name, path_in
from protocol.replication.user_files import IN_ROOT_MARK
from protocol.replication.withholding import WITHHELD_MARK, own_copies
from protocol.streams.durability import Demand
from protocol.values import Record, State
from protocol.verdict import EVERYTHING, Obstacle
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import UnknownContent
    from node.base.ipc.json_types.nodes import Totals
    from node.base.ipc.json_types.runs import NotedPlace

INGEST_SHARE = 0.5  # the largest share of the timeout for ingestion; replication runs meanwhile
RECORD_SHARE = 0.25  # the share for waiting on the commit, if a bucket has to get the version
INGEST_SECONDS_MAX = 600.0  # for ingestion, if the request has no timeout
SURVEY_SECONDS_MIN = 0.5  # for a last step, when earlier ones have used up the time
CONFIRM_SECONDS_MIN = 2.0  # for the confirmations of a drain that has used up its time
PATTERNS_MAX = 1_000  # each is matched against every node or group of files
INGESTING = Reason(Code.QUEUED, "the agent is checking its file for later writes")
CONFIRMING = Reason(Code.IN_PROGRESS, "its holders have not confirmed their copies")


@dataclass(frozen=True)
class SafetyHandler:
    """Handles the requests that wait for replication or backup, drain this node, or check if it can be destroyed."""

    agent: Agent
    policy: PolicyHandler
    unprotected: UnprotectedHandler
    progress: ProgressHandler

    @command  # Waits for remote copies.
    async def wait(
        self,
        name: Selector,
        copies: Copies,  # remote copies to wait for
        domains: Copies = 0,  # failure domains to wait for; 0: as many as possible
        timeout_seconds: Seconds = 0.0,  # the longest wait; 0: no limit
        give_up: bool = False,  # fail with `not_enough_nodes` if too few nodes are up and accept replicas
    ) -> r.Wait:
        def wait_for(name: str, seconds: float) -> Awaitable[r.Wait]:
            return self._wait(name, copies, domains, seconds, give_up)

        answers = await self._for_each_artifact(name, timeout_seconds, wait_for)
        return min(answers, key=lambda answer: (answer["copies"], "warning" not in answer))

    async def _for_each_artifact[Answer: (r.Wait, r.BackedUp)](
        self, name: str, seconds: float, wait_for: Callable[[str, float], Awaitable[Answer]]
    ) -> list[Answer]:
        """Wait for an artifact, or for each file of a step directory. All answers are in the name that was asked."""
        until = time.monotonic() + seconds
        step: str = called(name).rstrip("/")
        try:
            return [await wait_for(name, seconds)]
        except ApiError as error:
            kind = self.agent.fleet.kind_of(step)
            if error.code is not Code.NOT_FOUND or kind is None or not may_be_step_directory(self.agent, step):
                raise
            written: list[str] = await written_files(self.agent, self._path_of(step), kind.name)
            paths = {*written, *await files_of_step(self.agent, step)}
            if not paths:
                raise
        answers = []
        for path in sorted(paths):
            left_seconds = seconds and max(SURVEY_SECONDS_MIN, until - time.monotonic())
            answers.append(await wait_for(record_name(self.agent.manifest, f"{step}/{path}"), left_seconds))
        digest = digest_of(await files_of_step(self.agent, step))
        for answer in answers:
            answer["name"] = step
            answer["digest"] = digest
        return answers

    async def _wait(self, name: str, copies: int, domains: int, timeout_seconds: float, give_up: bool) -> r.Wait:
        monitor = WaitMonitor(self.agent, self.policy, self.progress, name, Demand(copies, domains))
        record, late = await monitor.run(INGESTING, self._just_written(name, timeout_seconds))
        asked = max(copies, domains)
        if asked > self.agent.core.ctx.min_copies(record) and asked > (expected := self.policy.expected_copies(record)):
            put = shell.command("spore", "put", "--wait", asked)
            raise ApiError(
                f"{record.name} will get only {expected} remote copies, so {asked} copies will never come: "
                f"`{put}` it again, `spore pin` it to more nodes, or raise min_copies",
                code=Code.UNDER_REPLICATED,
            )
        until_ms = deadline_ms(self.agent, timeout_seconds)
        monitor = replace(monitor, name=record_name(self.agent.manifest, called(name)))  # it may be a new directory
        answer = await monitor.run(CONFIRMING, self._wait_for_copies(record, copies, domains, until_ms), give_up)
        _require_ingested(record, late)
        await self.agent.acknowledged.add(called(record.name))
        return answer

    async def _wait_for_copies(self, record: Record, copies: int, domains: int, until_ms: int) -> r.Wait:
        """Wait for a version, and for this node's own state of the same file if that is another one."""
        answer = await wait_for_holders(self.agent, record, copies, domains, until_ms)
        own = self.agent.live.written_here(record)
        if own != record:
            warning = answer.get("warning")
            answer = await wait_for_holders(self.agent, own, copies, domains, until_ms)
            if warning:
                answer["warning"] = f"{warning}; {answer['warning']}" if "warning" in answer else warning
        return answer

    @command  # Waits until every bucket that takes the artifact has it.
    async def outside(
        self,
        name: Selector,
        timeout_seconds: Seconds = 0.0,  # the longest wait; 0: no limit
    ) -> r.BackedUp:
        first, *others = await self._for_each_artifact(name, timeout_seconds, self._outside)
        first["outside"] += [url for answer in others for url in answer["outside"]]
        return first

    async def _outside(self, name: str, timeout_seconds: float) -> r.BackedUp:
        began = time.monotonic()
        record, late = await self._just_written(name, timeout_seconds)
        _require_ingested(record, late)
        own = self.agent.core.acceptance.own_pending(record.name)
        left_seconds = timeout_seconds and max(SURVEY_SECONDS_MIN, began + timeout_seconds - time.monotonic())
        answer = await wait_for_backup(self.agent, own or self.agent.live.written_here(record), left_seconds)
        await self.agent.acknowledged.add(called(record.name))
        return answer

    @command  # Waits until every live player has a model.
    async def on_players(
        self,
        name: Selector,
        timeout_seconds: Seconds = 0.0,  # the longest wait; 0: no limit
    ) -> r.OnPlayers:
        until_ms = deadline_ms(self.agent, timeout_seconds)
        record, late = await self._just_written(name, timeout_seconds)
        _require_ingested(record, late)
        return await wait_for_players(self.agent, record, until_ms)

    async def _just_written(self, name: str, seconds: float) -> tuple[Record, dict[str, Reason]]:
        """Ingest an artifact's file. Return its newest version, and why a later write is pending. Raises ApiError."""
        late = await self._ingest_name(name, seconds)
        try:
            # Resolve the name again: it may have been ingested just now.
            return newest_of(self.agent, record_name(self.agent.manifest, called(name))), late
        except ApiError:
            if late:
                raise ApiError(late_reason(late)) from None
            ctx = self.agent.core.ctx
            for copy in [*own_copies(ctx, name), *own_copies(ctx, folder_name(name))]:
                if WITHHELD_MARK in copy.meta:
                    return copy, late
            raise

    @command  # Uploads the at-risk artifacts now.
    async def flush(
        self,
        deadline_seconds: Seconds,  # the latest time to respond
    ) -> r.Flush:
        self.agent.limits.lift_for_request()
        self.agent.external.retry_failed()
        until_ms = self.agent.ms_after(deadline_seconds)
        watched = self.agent.watches.snapshot_all(self.agent.loop.time() + deadline_seconds * INGEST_SHARE, False)
        late, behind = await asyncio.gather(self._ingest_pending(deadline_seconds), watched)
        late |= {group.example: group.why for group in behind if group.reason in ("waiting", "refused")}
        answer = await self.agent.ask(lambda number: e.Flush(number, until_ms, leave=False))
        at_risk = totals(()) if answer.durable else self._at_risk()
        return {"durable": answer.durable and not late, "at_risk": at_risk, "why": answer.error or late_reason(late)}

    def _at_risk(self) -> Totals:
        return totals([pending.record for pending in self.agent.core.backlog.own_open()])

    @owner_command  # Prepares the node to stop.
    @reads_all_names
    async def drain(
        self,
        copies: Copies = 0,  # required remote copies; 0: as the policy requires
        deadline_seconds: Seconds = 3600.0,  # the latest time to respond
        undo: bool = False,  # accept replicas again
    ) -> r.Drain:
        """Stop accepting replicas, and wait until no artifact depends on this node.

        The disk survives a drain, so files that match no artifact kind do not block it. If `copies` is given, as for a
        short stop, files that could not be ingested do not block it either.
        """
        agent, inspection = self.agent, Inspection(self.agent, ignore=[EVERYTHING] if copies else [])
        until = time.monotonic() + deadline_seconds
        if not undo:
            ingested = time.monotonic() + deadline_seconds * INGEST_SHARE
            await within(agent, until + OVERTIME_SECONDS, lambda: inspection.ingest(ingested, unfinished=False))
        until_ms = agent.ms_after(seconds_until(until))
        answer = await agent.ask(lambda number: e.Drain(number, copies, until_ms, undo))
        if answer.durable:
            await inspection.verify(until, everywhere=False)
            await inspection.audit(max(until, time.monotonic() + CONFIRM_SECONDS_MIN), drain=True, copies=copies)
            await within(
                agent, until + 2 * OVERTIME_SECONDS, lambda: inspection.files.survey(OVERTIME_SECONDS, everywhere=False)
            )
        verdict = inspection.verdict()
        return {
            "safe": answer.durable and verdict.safe,
            "draining": agent.core.drain.active,
            "at_risk": self._at_risk(),
            "why": verdict.why if answer.durable else answer.error,
        }

    @command  # Says whether the machine can be destroyed.
    async def safe(
        self,
        deadline_seconds: Seconds,  # the latest time to respond
        outside: bool = False,  # also require verified copies in the buckets
        ignore: list[Any] | None = None,  # patterns of unprotected files that may be lost
        ending: list[Any] | None = None,  # patterns of nodes that will be destroyed with this one
        local: bool = False,  # with `ending`: check only this node's data
        # The caller asks this machine's other nodes too, and those that said yes have `verified` these directories.
        elsewhere: list[Any] | None = None,
        destinations: bool = False,  # with `elsewhere`: also check the destinations of SSH mirrors, and earlier runs
        beside: list[Any] | None = None,  # this cluster's other nodes on this machine, whose copies do not count
        near: str = "",  # also check the runs that are recorded around this absolute path; not for other users
        brief: Internal[bool] = False,
        user: int = 0,
    ) -> r.Safe:
        """Decide whether this machine and the nodes that match the patterns in `ending` can be destroyed without loss.

        Every reason for a refusal must appear in the response fields `lost`, `unprotected`, `complete` or `outside`.
        `brief` marks an automatic check, which does not suspend evictions.
        """
        agent, began = self.agent, time.monotonic()
        until, patterns, group = began + deadline_seconds, _patterns("ignore", ignore), self._group_patterns(ending)
        if outside:
            require_bucket(self.agent)
        if not brief:
            agent.limits.lift_for_request()
            await refresh(agent, seconds=deadline_seconds / 10)  # the uploads need most of the time
        neighbors = _patterns("beside", beside)
        inspection = Inspection(agent, patterns, [*group, *neighbors], brief)
        if near and not user:
            inspection.files.projects.append(near)
        verified = elsewhere and _patterns("elsewhere", elsewhere)
        if user and verified:  # the agent must not walk directories that another user names
            verified = [path for path in verified if path in agent.watches.registry.places]
        asked = ask_members(agent, () if local else group, patterns, until, neighbors)
        _, members = await asyncio.gather(inspection.run(until, verified, destinations), asked)
        backups = await self._outside_until(until) if outside else None
        required = {row["name"]: row["why"] for row in backups["missing"]} if backups else {}
        verdict = inspection.verdict(group=members, required_backups=required)
        if verdict.safe and not brief:
            await agent.acknowledged.add("")
        left = {(group.folder, group.example, group.files) for group in verdict.unprotected}
        groups = [g for g in inspection.files.groups if (g.folder, g.example, g.files) in left]
        ctx = agent.core.ctx
        is_pair = ctx.policy_copies(None, agent.node) == 1
        response: r.Safe = {
            "safe": verdict.safe,
            "lost": [self._lost_row(obstacle, inspection.files) for obstacle in verdict.obstacles],
            "unprotected": self.unprotected.rows(groups[:ROWS_MAX]),
            "complete": inspection.files.complete,
            "seconds": round(time.monotonic() - began, 1),
            "why": verdict.why,
            "directories": inspection.files.directories,
            "verified": inspection.files.compared,
            "confirmed": inspection.evidence.copies.confirmed,
            "ephemeral_only": verdict.ephemeral_only,
            "two_nodes": is_pair and not agent.fleet.states_min_copies(None, agent.node),
            "group": list(members),
        }
        if agent.external.buckets.each or existing_mounts(agent):
            response["buckets"] = True
        return {**response, "outside": backups} if backups else response

    @command  # Adds a directory to those that `safe` walks.
    async def place(
        self,
        path: str,  # absolute, without symlinks
        user: int,
        forget: bool = False,  # stop walking it instead
        name: str = "",  # the watch from which some paths were just restored into it
        snapshot: str = "",  # and their snapshot
    ) -> NotedPlace:
        from node.agent.safety.earlier_runs import note_place

        with as_api_error(StoreError):
            await self.agent.watches.set_place(path, user, forget, name, snapshot)
        return {} if forget else await note_place(self.agent, path, user)

    @command  # Lists the root's content that the manifest does not know.
    async def unknown_content(
        self,
        root: str,  # a real path; the list is empty unless it is this node's root
    ) -> list[UnknownContent]:
        own_root = await asyncio.to_thread(self.agent.store.root.resolve)
        return await unadopted(self.agent) if root == str(own_root) else []

    def _group_patterns(self, ending: list[Any] | None) -> list[str]:
        """Validate the patterns of nodes to destroy. Reject one that matches no node: a typo would skip a check."""
        members = self.agent.core.members
        patterns = _patterns("ending", ending)
        nodes = (self.agent.node, *members.peers, *members.gone, *members.guests)
        for pattern in patterns:
            if not any(matches_any((pattern,), node) for node in nodes):
                raise ApiError(
                    f"no node matches {pattern!r}; `spore peers` lists the nodes", EXIT_USAGE, code=Code.UNKNOWN_NODE
                )
        return patterns

    async def _outside_until(self, until: float) -> r.Backups:
        """Back up this node's data to its buckets, but fail instead of blocking if the storage mount hangs."""
        found = await self.agent.store_monitor.unless_hanging(lambda: back_up_all(self.agent, until), None)
        urls = [storage.url for storage in self.agent.external.buckets.each]
        why = Reason(Code.STORE_UNAVAILABLE, "the root does not respond")
        row: r.Obstacle = {"name": str(self.agent.store.root), "size": 0, "bucket": "", "why": why}
        return found or r.Backups(buckets=urls, artifacts=0, missing=[row], missing_count=1, unconfirmed=0, replaced=[])

    def _lost_row(self, obstacle: Obstacle, files: FileCheck) -> r.Obstacle:
        size = obstacle.size or files.sizes.get(obstacle.name, 0)
        row: r.Obstacle = {"name": obstacle.name or str(self.agent.store.root), "size": size, "why": obstacle.why}
        if obstacle.name in files.commands:
            row["command"] = files.commands[obstacle.name]
        return {**row, "general": True} if obstacle.general else row

    async def _ingest_pending(self, seconds: float, path: str = "", has_deadline: bool = True) -> dict[str, Reason]:
        """Ingest pending files. Returns why each remaining path or database is not ingested."""
        until = self.agent.loop.time() + seconds * INGEST_SHARE
        late = await ingest_barrier(self.agent.ingestor, until, path, has_deadline=has_deadline)
        if not await self.agent.external.buckets.recorded(max(SURVEY_SECONDS_MIN, seconds * RECORD_SHARE)):
            late[path or str(self.agent.ingestor.root)] = Reason(
                Code.IO_ERROR, "the latest write is not committed to the disk yet"
            )
        return late

    async def _ingest_name(self, name: str, seconds: float) -> dict[str, Reason]:
        """Ingest only this artifact's file or directory, which may be newly written. Returns why it is pending."""
        watcher = self.agent.ingestor.watcher
        kind = self.agent.fleet.kind_of(name)
        path = self._path_of(name).rstrip("/")
        is_watched = kind and watcher and any(watcher.watches(each, kind.name) for each in (path, f"{path}/"))
        limit_seconds = seconds or INGEST_SECONDS_MAX
        if is_watched or (kind and watcher and self._may_be_users_folder(kind, name, path)):
            late = await self._ingest_pending(limit_seconds, path, has_deadline=bool(seconds))
            is_being_deleted = path in self.agent.ingestor.folders.remainders
            return {} if is_being_deleted else late
        return await snapshot_if_watched(self.agent, name, limit_seconds * INGEST_SHARE)

    def _may_be_users_folder(self, kind: Kind, name: str, path: str) -> bool:
        """Whether a program may have saved a name's directory, whose events may not have been handled yet."""
        manifest = self.agent.manifest
        if not (kind.folders or kind.usual_folders) or not {"", ".."}.isdisjoint(path.split("/")):
            return False
        newest = manifest.versions(record_name(manifest, called(name)))[:1]
        return all(version.state is not State.LIVE or IN_ROOT_MARK in version.meta for version in newest)

    def _path_of(self, name: str) -> str:
        """Return the path below the root at which this node's programs would write an artifact."""
        fleet = self.agent.fleet
        kind = fleet.kind_of(name)
        path = path_in(name)
        if kind is not None and kind.namespace == "node" and fleet.owns(self.agent.node, name):
            return path.partition("/")[2]
        return path


def late_reason(late: Mapping[str, Reason]) -> Reason:
    """Join the reasons why files are not ingested yet. The result has the code of the first one."""
    return Reason(code_in(next(iter(late.values()), "")), "; ".join(f"{path}: {why}" for path, why in late.items()))


def _require_ingested(record: Record, late: Mapping[str, Reason]) -> None:
    if late:
        message = f"{'; '.join(late.values())}: {record.name} was rewritten, and that version is not safe yet"
        raise ApiError(message, code=late_reason(late).code)


def _patterns(argument: str, given: list[Any] | None) -> list[str]:
    if given and (len(given) > PATTERNS_MAX or not are_strings(given)):
        raise ApiError(f"safe: {argument!r} must be a list of at most {PATTERNS_MAX} strings", EXIT_USAGE)
    return given or []
