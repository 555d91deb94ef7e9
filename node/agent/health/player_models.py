"""Finds the recent models, and the versions of them that each player holds. A model is any broadcast artifact."""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING

from node.agent.delivery.expected import versions_of
from node.agent.delivery.monitor import DOWNLOADING
from protocol.alerts.players import KINDS_MAX, PlayerReport, model_id, report_of, version_of
from protocol.clock import version_ms
from protocol.fleet import Fleet, Kind
from protocol.names import FOLDER_KIND, INDEX_KIND, called, is_incomplete, kind_in
from protocol.placement.ranking import wanted_by_role
from protocol.values import NodeId, Record

if TYPE_CHECKING:
    from node.agent.health.local_problems import Examined
    from node.base.ipc.json_types.nodes import PlayerModel

FORMS = ("", f"{FOLDER_KIND}/", f"{INDEX_KIND}/")  # the prefixes of a file, a directory and a snapshot
NAMES_MAX = 8  # of each kind
RECORDS_MAX = 64  # read to find those names; each has a few versions
PROMOTION_MS = 60_000  # the names that are written within this time belong together, like a model and its checksum
POLL_SECONDS = 0.3  # while a model is on its way to this node


class PlayerModels:
    """Runs on the event loop. Call `forget` when a record of a broadcast kind is committed."""

    def __init__(self, agent: Examined) -> None:
        self._agent = agent
        self._fleet: Fleet | None = None  # for which `_recent` is valid
        self._recent: list[list[Record]] = []
        self.changed = asyncio.Event()

    def forget(self) -> None:
        self._fleet = None
        self.changed.set()

    async def await_delivery(self) -> None:
        """Wait until each recent model is at its path on this node, or is blocked."""
        while True:
            await asyncio.sleep(POLL_SECONDS)
            names = [called(versions[0].name) for versions in self._recent_models()]
            _, gaps = await self._agent.delivery_monitor.check(names)
            if all(gap.is_overdue and gap.why.code not in DOWNLOADING for gap in gaps):
                return

    def of(self, node: NodeId) -> list[PlayerModel]:
        """List the names of the last promotion that a node should receive, and the other recent ones that it holds."""
        report = report_of(self._agent.core.ctx, node)
        promoted_ms: dict[str, int] = {}
        models: list[PlayerModel] = []
        for versions in self._recent_models():
            newest = versions[0]
            held = next((each for each in versions if self._holds(node, report, each)), None)
            written_ms = version_ms(newest)
            is_promoted = promoted_ms.setdefault(kind_in(newest.name), written_ms) - written_ms < PROMOTION_MS
            if held or (is_promoted and self._receives(node, report, newest)):
                version = version_of(held) if held else ""
                models.append({"name": called(newest.name), "version": version, "newest": held is newest})
        return models

    def held_by(self, nodes: Iterable[NodeId], model: Record) -> dict[NodeId, bool]:
        """Return whether each of these nodes is known to hold a version. Those that do not receive it are left out."""
        found = {}
        for node in nodes:
            report = report_of(self._agent.core.ctx, node)
            may_be_cut = node in self._agent.core.members.guests and len(report.model_kinds) >= KINDS_MAX
            if may_be_cut or self._receives(node, report, model):
                found[node] = self._holds(node, report, model)
        return found

    def _receives(self, node: NodeId, report: PlayerReport, model: Record) -> bool:
        ctx = self._agent.core.ctx
        members = self._agent.core.members
        kind = ctx.kind(model.name)
        if kind is None or node == ctx.node:
            return kind is not None and self._agent.core.policy.wants(model)
        if node in members.guests:
            return kind.name in report.model_kinds or not report.plays  # its first report may be on the way
        row = members.row(node)
        is_wanted = row is not None and not row.excluded and wanted_by_role(kind, row.role)
        return is_wanted and ctx.fleet.receives(node, kind.name)

    def _holds(self, node: NodeId, report: PlayerReport, model: Record) -> bool:
        core = self._agent.core
        if node == core.ctx.node:
            gap = self._agent.delivery_monitor.gaps.get(called(model.name))
            if gap is not None and gap.found.hlc < model.hlc:  # a copy that is not at its path does not count
                return False
        elif report.plays or node in core.members.guests:
            return model_id(called(model.name), version_of(model)) in report.versions
        row = core.members.row(node)
        store = row.store if row and node != core.ctx.node else core.ctx.store  # nodes on one root share their copies
        parts = core.streams.content_records(model)
        holdings = [core.ctx.catalog.holdings(part.digest) for part in parts]
        return bool(parts) and all(store in [holding.store for holding in each] for each in holdings)

    def _recent_models(self) -> list[list[Record]]:
        """Return the versions of each recent name. Both the names and their versions are newest first."""
        fleet = self._agent.fleet
        if self._fleet is not fleet:
            found = [each for kind in fleet.kinds if kind.strategy == "broadcast" for each in self._read(kind)]
            self._recent = sorted(found, key=lambda versions: -version_ms(versions[0]))
            self._fleet = fleet
        return self._recent

    def _read(self, kind: Kind) -> list[list[Record]]:
        agent = self._agent
        records = [record for form in FORMS for record in agent.manifest.newest_below(form + kind.name, RECORDS_MAX)]
        records.sort(key=version_ms, reverse=True)
        names = dict.fromkeys(called(record.name) for record in records if not record.conflict_of)
        found = (
            versions_of(agent.core.streams, agent.live.replicas, name) for name in names if not is_incomplete(name)
        )
        return [versions for versions in found if versions][: min(NAMES_MAX, kind.newest or NAMES_MAX)]
