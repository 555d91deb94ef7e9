"""Lists and restores the runs and watched directories that `spore rm` has deleted. Every node knows them all."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.api import responses as r
from node.agent.api.snapshots import described
from node.agent.maintenance.trash import selects
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.context import procedures
from node.streams.writer import StreamError, ask_all
from protocol import shell
from protocol.leases.tenure import spread
from protocol.names import name_apart
from protocol.retention import deleting
from protocol.retention.deleting import DeletedRun
from protocol.retention.undeletion import restored_label
from protocol.streams.summary import short_name, taken_at
from protocol.values import Record
from storage.blobstore.trash import TrashReason

if TYPE_CHECKING:
    from node.agent.agent import Agent

UNCONFIRMED = "too few nodes have confirmed it; reconnect the others within the 24 hours, and before the next attempt"


@dataclass(frozen=True)
class DeletedRuns:
    """The part of the trash that consists of hidden snapshots. A deleted run appears as its newest snapshot."""

    agent: Agent

    def _matching(self, pattern: str) -> list[DeletedRun]:
        runs = deleting.deleted_runs(self.agent.core.streams)
        return [run for run in runs if run.snapshots and not run.is_copied and selects(pattern, run.stream)]

    def _newest(self, run: DeletedRun) -> Record:
        return next(filter(self.agent.core.streams.whole, run.snapshots), run.snapshots[0])

    def rows(self, pattern: str) -> list[r.TrashRow]:
        return [self._row(run) for run in self._matching(pattern)]

    def _row(self, run: DeletedRun) -> r.TrashRow:
        view, index = self.agent.core.streams, self._newest(run)
        return {
            **described(self.agent, index),
            "origin": index.origin,
            "folder": False,
            "modified_at": taken_at(index),
            "reason": str(TrashReason.DELETED),
            "trashed_at": run.at_ms / 1000,
            "expires_at": deleting.recoverable_until_ms(view, run) / 1000,
            "nodes": sorted({held.node for held in view.backlog.copies_of(index.digest)}),
        }

    def choose(self, pattern: str, version: str) -> list[DeletedRun]:
        """Choose the last deletion of each name. A glob or a prefix skips the names that are in use again."""
        runs = [run for run in self._matching(pattern) if self._newest(run).digest.hex().startswith(version)]
        if version and len({self._newest(run).digest for run in runs}) > 1:
            raise ApiError(f"several versions begin with {version}; give more digits of the digest", EXIT_USAGE)
        exact = [run for run in runs if run.stream == pattern.removesuffix("/")]
        meant = exact or [run for run in runs if version or not self._is_in_use(run.stream)]
        return list({run.stream: run for run in meant}.values())

    def _is_in_use(self, stream: str) -> bool:
        agent = self.agent
        return bool(agent.core.streams.snapshots(stream)) or short_name(stream) in agent.watches.active

    async def restore(self, run: DeletedRun, replace: bool) -> r.UndeleteRow:
        """Restore a run under its name or, if that is in use, beside it. A failure is reported in `error`."""
        view, index = self.agent.core.streams, self._newest(run)
        row: r.UndeleteRow = {**described(self.agent, index), "restored_as": "", "older": False, "error": ""}
        is_in_use = self._is_in_use(run.stream)
        remove = shell.command("spore", "rm", run.stream)
        if is_in_use and replace:
            return {**row, "error": f"the name is in use; `{remove}` first, or omit --replace"}
        if is_in_use and not deleting.can_copy(view, index):
            why = "the name is in use, and no live node has the deleted snapshot"
            return {**row, "error": f"{why}; start its holders, or `{remove}` first and use --version"}
        stream = name_apart(run.stream, restored_label(index)) if is_in_use else run.stream
        try:
            for events in deleting.copy(view, run, stream) if is_in_use else (deleting.undelete(run),):
                await ask_all(self.agent, events)
        except StreamError as error:
            return {**row, "error": str(error)}
        if not await procedures.execute(self.agent, spread(view, procedures.AgentTimer(self.agent), run.deletions)):
            row["error"] = UNCONFIRMED
        return {**row, "restored_as": stream}
