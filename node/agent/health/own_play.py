"""Finds the problems that only a player can see about its own games and models, and builds its report."""

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from node.agent.delivery.monitor import DOWNLOADING
from node.ingest.root.unprotected import IN_PROGRESS, NO_KIND, Group
from protocol.alerts.players import QUIET_FACTOR, QUIET_MS_MIN, PlayerReport, Strays, model_id
from protocol.alerts.reports import DETAILS
from protocol.alerts.values import Event, Problem
from protocol.clock import utc_label
from protocol.errors import Code
from protocol.fleet import ROLE_DEFAULT
from protocol.names import kind_in
from protocol.placement.ranking import wanted_by_role
from protocol.scope import Access, GuestScope
from protocol.verdict import Verdict
from storage.manifest.writer import ManifestFailedError

if TYPE_CHECKING:
    from node.agent.health.local_problems import Examined
    from node.agent.health.players import Players

OVERDUE_SECONDS = 90.0  # a file that does not settle is copied within a minute
OLD_MODEL_SECONDS = 600.0  # enough for 7 GB at 100 Mbit/s
PATIENCE_FACT = "patience_ms"
UNPROTECTED = "spore risk --unprotected"


class OwnPlay:
    """Runs on the event loop. `Health` calls `refresh` before it asks for problems or the report."""

    def __init__(self, agent: Examined, players: Players) -> None:
        self._agent = agent
        self._players = players
        self._pace = players.paces[agent.node]
        self._pace.started_ms = agent.now_ms()
        self._strays = Strays()
        self._final: PlayerReport | None = None
        self.is_player = False

    async def refresh(self) -> None:
        self.is_player = await self._players.is_player(self._agent.node)
        if self.is_player:
            stray_files = sum([group.files for group in self._agent.unprotected_groups if group.why == NO_KIND])
            self._strays.note(stray_files, self._pace, self._agent.now_ms())
            await self._keep_pace()

    async def _keep_pace(self) -> None:
        """Store a steady pace, and resume it after a restart: workers that die with a reboot must be missed too."""
        pace = self._pace
        manifest = self._agent.manifest
        stored_ms = int(manifest.fact(PATIENCE_FACT) or 0)
        if not pace.is_steady:
            pace.longest_gap_ms = max(pace.longest_gap_ms, stored_ms // QUIET_FACTOR)
            pace.is_steady = stored_ms > 0
        elif not stored_ms / 2 < pace.patience_ms <= stored_ms:
            with suppress(ManifestFailedError):  # `disk_failing` reports that
                await manifest.set_fact(PATIENCE_FACT, str(pace.patience_ms))

    def _overdue(self) -> Iterator[Group]:
        """Yield the games that have not been ingested in time. An open file is a log, or is copied as it is."""
        copied = self._agent.ingestor.pacing.next_copy_at
        for group in self._agent.unprotected_groups:
            if group.why == NO_KIND:
                is_overdue = self._strays.replace_games(self._pace)
            else:
                is_old = group.since is not None and time.time() - group.since > OVERDUE_SECONDS
                is_overdue = is_old and group.reason not in ("open", "link") and group.example not in copied
            if is_overdue and group.size_bytes:
                yield group

    def problems(self) -> Iterator[Problem]:
        agent = self._agent
        if self.is_player and time.monotonic() - agent.started > QUIET_MS_MIN / 1000:  # a reboot stops the workers too
            yield from self._games()
            yield from self._old_models()

    def _games(self) -> Iterator[Problem]:
        warning = partial(Problem, node=self._agent.node, remedy=UNPROTECTED, is_warning=True)
        strays = ""
        for group in self._overdue():
            if group.reason in IN_PROGRESS:
                message = f"{group.example} has no copy after {OVERDUE_SECONDS:g} s: it {group.why}"
                yield warning(Event.FILES_WAITING, message=message, subject=group.example)
            elif group.why == NO_KIND:
                strays = strays or group.example
        if strays:
            yield warning(Event.PLAYER_QUIET, message=f"files of no kind appear instead of games, such as {strays}")
        elif self._pace.is_quiet(self._agent.now_ms()):
            message = f"no game has been written since {utc_label(self._pace.last_ms // 1000)}; check the workers"
            yield warning(Event.PLAYER_QUIET, message=message, remedy=DETAILS)

    def _old_models(self) -> Iterator[Problem]:
        """Find the slow downloads of models. One that is blocked is `not_delivered` at once."""
        agent = self._agent
        for gap in agent.delivery_monitor.gaps.values():
            is_slow = gap.seconds > OLD_MODEL_SECONDS and gap.why.code in DOWNLOADING
            if is_slow and kind_in(gap.name) in self._model_kinds():
                message = f"the model {gap.path} is still {gap.state} after {OLD_MODEL_SECONDS / 60:g} min: {gap.why}"
                yield Problem(Event.OLD_MODEL, agent.node, message, DETAILS, gap.path, is_warning=True)

    def _model_kinds(self) -> list[str]:
        ctx = self._agent.core.ctx
        broadcasts = [kind for kind in ctx.fleet.kinds if kind.strategy == "broadcast"]
        return [kind.name for kind in broadcasts if wanted_by_role(kind, ctx.host.role)]

    def conclude(self, verdict: Verdict) -> Problem | None:
        """Note the verdict of the final flush, and describe the data that stays behind. Stray files are not missed."""
        sizes = {group.example: group.size_bytes for group in self._agent.unprotected_groups}
        unsent = {each.name: (1, sizes.get(each.name, each.size)) for each in verdict.obstacles if not each.general}
        for group in verdict.unprotected:
            if group.code != Code.NO_MATCHING_KIND or self._strays.replace_games(self._pace):
                unsent[group.example] = (group.files, sizes.get(group.example, 0))
        if not unsent:
            return None
        files, size_bytes = map(sum, zip(*unsent.values(), strict=True))
        since_ms = self._unsent().unsent_since_ms or self._agent.now_ms()
        self._final = PlayerReport(unsent_files=files, unsent_bytes=size_bytes, unsent_since_ms=since_ms)
        message = f"the agent has left with unsent data: {verdict.why}"
        return Problem(Event.LEFT_UNSENT, self._agent.node, message, DETAILS, next(iter(unsent)))

    def report(self, has_problems: bool) -> PlayerReport:
        """Return this node's report. It states the unsent data only beside a problem, because that keeps changing."""
        ctx = self._agent.core.ctx
        if not self.is_player:
            return PlayerReport()
        report = self._final or (self._unsent() if has_problems else PlayerReport())
        access = Access(ctx.node, ctx.scope or GuestScope(), ctx.fleet)
        has_role = ctx.host.role != ROLE_DEFAULT  # it then needs its role's kinds, even if its token is older
        received = tuple(kind for kind in self._model_kinds() if has_role or access.may_read(f"{kind}/*"))
        held = (model for model in self._players.models.of(ctx.node) if model["version"])
        versions = tuple(model_id(model["name"], model["version"]) for model in held)
        return replace(report, plays=True, model_kinds=received, versions=versions)

    def _unsent(self) -> PlayerReport:
        due_ms = self._agent.now_ms() - OVERDUE_SECONDS * 1000
        late = [pending for pending in self._agent.core.backlog.own_open() if pending.since_ms < due_ms]
        unsent = [(1, pending.record.size, pending.since_ms) for pending in late]
        for group in self._overdue():
            since_ms = int(1000 * group.since) if group.since else self._strays.since_ms
            unsent.append((group.files, group.size_bytes, since_ms))
        if not unsent:
            return PlayerReport()
        files, sizes, times_ms = zip(*unsent, strict=True)
        return PlayerReport(unsent_files=sum(files), unsent_bytes=sum(sizes), unsent_since_ms=min(times_ms))
