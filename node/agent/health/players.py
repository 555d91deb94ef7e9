"""Follows the games of each player, and describes the players for `peers`, the metrics and the dashboard."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from node.agent.health.player_models import FORMS, PlayerModels
from protocol.alerts.players import DAY_MS, Pace, awaits_report, report_of
from protocol.clock import stamp_ms, version_ms
from protocol.gossip.members import Membership
from protocol.names import PART_KIND, node_in
from protocol.placement.roles import played_kinds
from protocol.scope import Access
from protocol.swim.claims import Standing
from protocol.values import Batch, NodeId, Record, State

if TYPE_CHECKING:
    from node.agent.health.local_problems import Examined
    from node.base.ipc.json_types.nodes import PlayerRow, ProblemRow

SEARCHED_MAX = 64  # records per player, in the search for a game that has arrived


class Players:
    """Runs on the event loop. Pass every commit to `on_committed`."""

    def __init__(self, agent: Examined) -> None:
        self._agent = agent
        self.models = PlayerModels(agent)
        self.paces: dict[NodeId, Pace] = defaultdict(Pace)
        self._arrived_ms: dict[NodeId, int] = {}  # the newest game with a copy; a node is absent until it is searched

    def on_committed(self, batches: Iterable[Batch]) -> None:
        ctx = self._agent.core.ctx
        for record in (record for batch in batches for record in batch.rows.records):
            kind = ctx.kind(record.name)
            if kind is None or record.kind == PART_KIND:
                continue
            if kind.strategy == "broadcast":
                self.models.forget()
            if kind.namespace == "node" and record.state is State.LIVE:
                self._note(record, min(stamp_ms(record.hlc), ctx.now_ms))

    def _note(self, game: Record, written_ms: int) -> None:
        node = node_in(game.name)
        if written_ms > self._agent.core.ctx.now_ms - DAY_MS:
            self.paces[node].note(game, written_ms)
        else:  # from a first scan, or from a catch-up
            self._arrived_ms.pop(node, None)

    def keep_only(self, nodes: Iterable[NodeId]) -> None:
        """Free the memory of the other nodes."""
        for node in {*self.paces, *self._arrived_ms}.difference(nodes):
            self.paces.pop(node, None)
            self._arrived_ms.pop(node, None)

    async def is_player(self, node: NodeId) -> bool:
        """Whether a node has written a game, or is meant to by its role or its token."""
        ctx = self._agent.core.ctx
        members = self._agent.core.members
        row = members.own if node == ctx.node else members.row(node)
        if row is None or node in members.removed or (ctx.scope and node != ctx.node):
            return False
        kinds = played_kinds(ctx.fleet, row.role)
        if node not in self._arrived_ms:
            await self._search(node, [f"{form}{kind.name}/{node}" for kind in kinds for form in FORMS])
        if kinds and self.paces[node].last_ms:
            return True
        if ctx.scope:
            return Access(node, ctx.scope, ctx.fleet).is_player
        if node in members.guests:
            return report_of(ctx, node).plays
        return not row.excluded and any(kind.roles and row.role in (kind.publishers or [row.role]) for kind in kinds)

    async def _search(self, node: NodeId, prefixes: Sequence[str]) -> None:
        """Find the games from before this agent's start."""
        games: list[Record] = []
        for prefix in prefixes:
            games += await self._agent.manifest.queries.newest_in(prefix, SEARCHED_MAX)
        games.sort(key=version_ms, reverse=True)
        pace = self.paces[node]
        if games:
            pace.last_ms = max(pace.last_ms, version_ms(games[0]))
        self._arrived_ms[node] = self._first_arrived_ms(games)

    def _first_arrived_ms(self, games: Iterable[Record]) -> int:
        """Return the time of the first of these games that has a copy outside its player, or 0."""
        for game in games:
            if any(holding.node != game.origin for holding in self._agent.core.ctx.catalog.holdings(game.digest)):
                return version_ms(game)
        return 0

    async def live(self) -> list[NodeId]:
        members = self._agent.core.members
        alive = filter(members.is_alive, (self._agent.node, *members.current()))
        return [node for node in alive if await self.is_player(node)]

    def are_all_known(self) -> bool:
        """Whether this node has caught up, and has had the time to hear from each live guest."""
        core = self._agent.core
        guests = filter(core.members.is_alive, core.members.current())
        awaited = (awaits_report(core.ctx, node, core.members.guest_since_ms.get(node, 0)) for node in guests)
        return not (core.anti_entropy.is_catching_up() or any(awaited))

    def row(self, node: NodeId, problems: list[ProblemRow]) -> PlayerRow:
        """Describe a node for which `is_player` has just been true."""
        agent = self._agent
        members = agent.core.members
        now_ms = agent.now_ms()
        pace = self.paces[node]
        recent_ms = self._first_arrived_ms(step.newest for step in reversed(pace.steps))
        arrived_ms = self._arrived_ms[node] = max(recent_ms, self._arrived_ms.get(node, 0))
        report = report_of(agent.core.ctx, node)
        member = members.row(node) or members.own
        is_current = node in members.guests or not members.has_left(node)  # a member's last row precedes its flush
        return {
            "node": node,
            "guest": node in members.guests or agent.core.ctx.scope is not None,
            "state": state_of(members, node),
            "models": self.models.of(node) if report.plays or node not in members.guests else [],
            "newest_game_age_s": _age_seconds(arrived_ms, now_ms),
            "games_per_minute": round(pace.games_per_minute(now_ms), 2),
            "unsent_files": max(report.unsent_files, member.at_risk_count * is_current),
            "unsent_bytes": max(report.unsent_bytes, member.at_risk_bytes * is_current),
            "unsent_age_s": _age_seconds(report.unsent_since_ms, now_ms),
            "problems": problems,
        }


def state_of(members: Membership, node: NodeId) -> str:
    if node in members.removed:
        return "removed"
    if node in members.alive:
        return "suspect" if members.standing(node) is Standing.SUSPECT else "alive"
    return "alive" if members.is_alive(node) else "left" if members.has_left(node) else "down"


def _age_seconds(then_ms: int, now_ms: int) -> float | None:
    return max(0, now_ms - then_ms) / 1000 if then_ms else None
