"""Lists the under-replicated artifacts of this node or of the whole cluster."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import batched, islice

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.snapshots import newest_snapshot
from node.agent.health.only_copies import only_copies
from node.base.ipc.address import CLUSTER_RISKS_MAX
from node.base.ipc.routes import Internal, command, reads_all_names
from protocol import shell
from protocol.clock import age_ms
from protocol.composites import INHERITED_MARK
from protocol.errors import Code, Reason, code_in
from protocol.fleet import RESERVED_KIND
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.multimap import grouped
from protocol.names import PART_KIND, called, folder_name, is_composite, is_held
from protocol.replication.pending import ONLY_HERE, PendingReplication
from protocol.retention.survivors import is_covered
from protocol.runs.health import Protection
from protocol.streams.output import is_output
from protocol.streams.pruning import is_active
from protocol.streams.summary import stream_of
from protocol.values import Holding, Record, StoreId, size_of_all
from storage.manifest.queries import HeldVersion

HOLDERS_MAX = 4096  # live holders of one digest: more than any fleet has stores
ROWS_BETWEEN_TURNS = 100  # records checked before yielding to the event loop
ROWS_SPARE = 2_000  # extra rows collected before the least urgent ones are dropped
RISK_ROWS_MAX = 10_000  # queued repairs that are listed; `status` has the totals

GATHERED = Reason(Code.QUEUED, "it waits for the next files, at most for its kind's max_lag")


@dataclass(frozen=True)
class RiskHandler:
    """Handles the `risk` request, which lists under-replicated artifacts."""

    agent: Agent

    @command  # Lists the at-risk artifacts.
    @reads_all_names
    async def risk(
        self,
        cluster: bool = False,  # cover the whole cluster
        limit: Internal[int | None] = None,
    ) -> list[r.RiskRow]:
        """List this node's under-replicated artifacts, or with `cluster` those of all nodes.

        Those without any copy come first. `limit` bounds each group of rows.
        """
        if cluster:
            listed = self._by_stream(self._with_backups(await self.cluster_risk(), cluster))
            return await self._with_runs(listed) + await self._orphans()
        backlog = self.agent.core.backlog
        uncopied: list[r.RiskRow] = []
        copied: list[r.RiskRow] = []
        trash = self.agent.core.streams.trash
        worst_first = sorted(backlog.own_open(), key=lambda pending: len(pending.receipts))
        for pending in islice((each for each in worst_first if not trash.hides(each.record)), limit):
            pool = backlog.pool_of(pending.record)
            row = _row(pending.record, len(backlog.counting(pending.receipts)), pool.copies, backlog.why(pending, pool))
            group = copied if pending.receipts else uncopied
            group.append({**row, "kept": self._kept(pending)})
        uncopied += (await self._unrecorded_changes())[:limit]
        copied += self._waiting_for_repair()[:limit]
        held = await only_copies(self.agent, self.agent.external.buckets)
        why = self.agent.core.ctx.only_copy or ONLY_HERE
        uncopied += [{**_row(record, 0, 1, why), "kept": "copy"} for record in held[:limit]]
        rows: list[r.RiskRow] = [{"kept": "file", **row} for row in (*uncopied, *copied)]
        rows = self._by_stream(self._with_backups(rows))
        lags = self.agent.live.lags()
        return [{**row, "lag_seconds": lags[row["name"]]} if row["name"] in lags else row for row in rows]

    async def _with_runs(self, rows: list[r.RiskRow]) -> list[r.RiskRow]:
        """Add the runs whose saves lack copies, and say why. No member has the records of a guest's refused save."""
        by_name = {row["name"]: row for row in rows}
        for run in await self.agent.run_monitor.recent_in_turns():
            stream, is_at_risk = stream_of(run.name), run.protection is Protection.AT_RISK
            is_unsent = run.current != run.durable
            if stream in by_name:
                if is_at_risk and not by_name[stream].get("lost"):
                    by_name[stream]["why"] = run.why
            elif is_at_risk or is_unsent:
                size = run.current.size_bytes if run.current else 0
                needed = self.agent.core.ctx.policy_copies(None, run.node)
                row = r.RiskRow(name=stream, digest="", size=size, copies=0, needed=needed, why=run.why)
                rows.append({**row, "origin": run.node, "lost": False})
        return rows

    def _by_stream(self, rows: list[r.RiskRow]) -> list[r.RiskRow]:
        """Merge the rows of each stream's parts into that of its most endangered part, with the size of all."""
        of_streams = [row for row in rows if is_composite(row["name"])]
        parts = grouped(of_streams, lambda row: called(row["name"]))
        merged: list[r.RiskRow] = []
        for row in rows:
            if not is_composite(row["name"]):
                merged.append(row)
            elif some := parts.pop(stream := called(row["name"]), None):
                worst = min(some, key=lambda each: (bool(each.get("outside")), not each.get("lost"), each["copies"]))
                digest = index.digest.hex() if (index := newest_snapshot(self.agent, stream)) else worst["digest"]
                merged.append({**worst, "name": stream, "digest": digest, "size": sum(each["size"] for each in some)})
        return merged

    async def _orphans(self) -> list[r.RiskRow]:
        """List the streams with parts that a writer added before it stopped, and that no snapshot refers to."""
        agent, view, rows = self.agent, self.agent.core.streams, list[r.RiskRow]()
        streams: dict[str, None] = {}
        async for page in agent.manifest.queries.all_artifacts(f"{PART_KIND}/*"):
            streams |= {called(each.record.name): None for each in page if is_composite(each.record.name)}
        for stream in streams:
            writing = agent.streams.writers[stream].state.epoch if stream in agent.streams.writers else ""
            stopped = (e for e in view.epochs(stream).values() if e.name != writing and not is_active(view, e))
            stopped = (epoch for epoch in stopped if not epoch.is_shared)
            for save in view.saves(stream):
                if save.lacks:
                    records = sorted(save.known.values(), key=lambda record: record.order)
                    rows.append(_orphan_row(save.name, records, f"this save is incomplete: {save.lacks}"))
            if parts := [part for epoch in stopped for part in epoch.unreferenced() if not view.trash.hides(part)]:
                origin = parts[-1].origin
                why = f"{origin} stopped before it finished a snapshot; the parts are deleted after a day or more"
                rows.append(_orphan_row(stream, parts, why))
            await asyncio.sleep(0)
        return rows[:CLUSTER_RISKS_MAX]

    def _waiting_for_repair(self) -> list[r.RiskRow]:
        """List this node's artifacts that were durable, have lost copies, and are queued for repair."""
        core, rows = self.agent.core, []
        for danger, record in core.repair.worst(RISK_ROWS_MAX):
            if record.origin == self.agent.node and not core.streams.trash.hides(record):
                why = Reason(
                    Code.QUEUED, f"copies were lost, {danger.copies} are left; repair is queued behind new data"
                )
                rows.append(_row(record, len(core.backlog.receipts(record)), core.ctx.min_copies(record), why))
        return rows

    async def _unrecorded_changes(self) -> list[r.RiskRow]:
        """List the live databases whose latest changes are in no snapshot yet, and the files that wait for others."""
        needed = self.agent.core.ctx.policy_copies(None, self.agent.node)
        databases = self.agent.ingestor.databases
        why = sorted((await self.agent.store_monitor.unless_hanging(databases.unsaved, databases.troubles())).items())
        if watcher := self.agent.ingestor.watcher:
            why += [(path, GATHERED) for path in watcher.candidates.gathered()]
        return [{"name": n, "digest": "", "size": 0, "copies": 0, "needed": needed, "why": w} for n, w in why]

    def _kept(self, pending: PendingReplication) -> str:
        """Say how unreplicated data is kept locally: the agent's "copy", a hard "link", or only the user's "file"."""
        if pending.kept or INHERITED_MARK in pending.record.meta:  # other nodes have an inherited part
            return "copy"
        places = self.agent.core.ctx.places(pending.record.digest)
        links = [is_held(place.path) for place in places if place.private]
        if not links:
            return "file"
        return "link" if all(links) else "copy"

    def _with_backups(self, rows: list[r.RiskRow], cluster: bool = False) -> list[r.RiskRow]:
        """Add to each row the buckets that are known to have its version."""
        buckets = self.agent.external.buckets
        for row in rows if buckets.each else ():
            names = (row["name"], folder_name(row["name"]))
            versions = [v for name in names for v in self.agent.manifest.versions(name)]
            meant = next((version for version in versions if version.digest.hex() == row["digest"]), None)
            row["outside"] = buckets.having(meant) if meant else []
            urls, why = row["outside"], row["why"]
            if urls and not cluster:
                row["why"] = Reason(Code.BACKED_UP, f"it is verified in {', '.join(urls)}; in the fleet, {why}")
            elif urls and row["lost"]:
                adopt = shell.command("spore", "adopt", urls[0])
                row["why"] = Reason(code_in(why), f"{why}; `{adopt}` restores it")
        return rows

    async def cluster_risk(self) -> list[r.RiskRow]:
        """List the versions that no live node holds, followed by those with too few copies.

        All versions are checked. Once the list is full, the manifest is queried only for versions with fewer copies.
        """
        rows: list[r.RiskRow] = []
        few, asked = self._most_needed(), HOLDERS_MAX
        there = {*self.agent.core.members.alive, self.agent.node}
        after: int | None = 0
        while after is not None:
            self.agent.manifest.queries.cache.note_pass()
            page, after = await self.agent.manifest.queries.held_by_few(after, there, few, asked)
            found = self._doubtful(page)
            for batch in batched(found, ROWS_BETWEEN_TURNS, strict=False):
                rows += self._risk_rows([each.record for each in batch])
                await asyncio.sleep(0)
            if len(rows) >= CLUSTER_RISKS_MAX + ROWS_SPARE:
                rows = sorted(rows, key=_by_danger)[:CLUSTER_RISKS_MAX]
                asked = max(0, rows[-1]["copies"] - 1)
                few = min(few, asked)
        return sorted(rows, key=_by_danger)[:CLUSTER_RISKS_MAX]

    def _doubtful(self, page: list[HeldVersion]) -> list[HeldVersion]:
        """Leave out the versions whose holders are enough for their group. One version answers for all like it."""
        awaits = self.agent.core.backlog.awaits
        samples = {(each.group, each.holders): each for each in page if each.group and not awaits(each.digest)}
        durable = {key for key in samples if self._is_durable(samples[key])}
        return [each for each in page if (each.group, each.holders) not in durable or awaits(each.digest)]

    def _is_durable(self, version: HeldVersion) -> bool:
        holdings = [Holding(node, store, version.digest, 0) for node, store in version.holders]
        return self.agent.core.backlog.durable_by(version.record, holdings) and bool(self._live_stores(holdings))

    def _live_stores(self, holdings: Iterable[Holding]) -> set[StoreId]:
        members = self.agent.core.members
        return {h.store for h in holdings if members.is_alive(h.node) and members.counts(h.node, h.store)}

    def _most_needed(self) -> int:
        """Return the largest number of remote copies that the policy requires for any artifact."""
        fleet = self.agent.fleet
        nodes = (*fleet.hosts, self.agent.node)
        return max(fleet.min_copies(kind, node) for kind in fleet.kinds for node in nodes)

    def _risk_rows(self, records: list[Record]) -> list[r.RiskRow]:
        digests = [record.digest for record in records]
        self.agent.core.ctx.catalog.expect([record.name for record in records], digests, placed=digests)
        return [row for record in records if (row := self._risk_row(record)) is not None]

    def _risk_row(self, record: Record) -> r.RiskRow | None:
        core = self.agent.core
        if record.kind == RESERVED_KIND or core.retention.beyond(record) or core.streams.trash.hides(record):
            return None
        is_origin_alive = core.members.is_alive(record.origin)
        if is_output(record.name) and not is_origin_alive and record.origin != self.agent.node:
            return None  # the last second of a dead machine's output is expected to be missing
        holdings = core.ctx.catalog.holdings(record.digest)
        there = self._live_stores(holdings)
        if core.backlog.has_bytes(record.digest):
            there.add(core.ctx.store)
        needed = core.policy.copies_needed(record)
        if there and (len(there) > needed or core.backlog.durable_by(record, holdings, needed)):
            return None
        if not there and is_covered(core.streams, record):
            return None
        at_origin = not there and self._may_be_on_its_way(record)
        away = {h.node for h in holdings if not core.members.is_alive(h.node)}
        if not there and not is_origin_alive:
            away.add(record.origin)
        why = _why(record, sorted(away), there=bool(there), at_origin=at_origin)
        row = _row(record, len(there), needed, (core.ctx.only_copy or why) if there else why)
        return {**row, "origin": record.origin, "lost": not there and not at_origin}

    def _may_be_on_its_way(self, record: Record) -> bool:
        """Whether a version's writer may still upload it: that node is up, and has a backlog or wrote it recently."""
        members = self.agent.core.members
        said = members.row(record.origin)
        if record.origin == self.agent.node or said is None or not members.is_alive(record.origin):
            return False
        return said.at_risk_count > 0 or age_ms(record.hlc, self.agent.now_ms()) < REPAIR_GRACE_MS


def _row(record: Record, copies: int, needed: int, why: Reason) -> r.RiskRow:
    return r.RiskRow(
        name=record.name, digest=record.digest.hex(), size=record.size, copies=copies, needed=needed, why=why
    )


def _by_danger(row: r.RiskRow) -> tuple[bool, int, str]:
    return not row["lost"], row["copies"], row["name"]


def _why(record: Record, away: list[str], *, there: bool, at_origin: bool) -> Reason:
    """Explain why a version is under-replicated or lost. One without replicas may still be in its writer's WAL."""
    if there:
        had = f"; nodes that store it are down: {', '.join(away)}" if away else ""
        return Reason(Code.UNDER_REPLICATED, f"it has fewer copies than it needs and is being repaired{had}")
    if at_origin:
        return Reason(Code.IN_PROGRESS, f"only {record.origin} can have it: it was accepted there and is not durable")
    if away:
        return Reason(Code.LOST, f"lost unless {', '.join(away)} returns, or its disk does (`spore adopt`)")
    return Reason(Code.LOST, f"lost: {record.origin} is alive but no longer has it")


def _orphan_row(name: str, records: list[Record], why: str) -> r.RiskRow:
    """Describe the parts of an unfinished snapshot or save, of which the last is the newest."""
    row = _row(records[-1], 0, 0, Reason(Code.CHECKPOINT_INCOMPLETE, why))
    size = size_of_all(records)
    return {**row, "name": name, "size": size, "origin": records[-1].origin, "lost": False, "orphaned": True}
