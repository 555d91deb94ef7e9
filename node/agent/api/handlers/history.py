"""Holds and releases the snapshots of runs and watched directories, and takes a run back to one."""

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api.handlers.retired import RetiredHandler
from node.agent.api.permissions import require_access
from node.agent.api.run_history import id_of
from node.agent.api.run_saves import meant_saves
from node.agent.api.snapshots import record_at
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Selector, command
from node.context import procedures
from protocol import shell
from protocol.composites import is_index
from protocol.errors import Code
from protocol.holds import INPUT_LABEL, LABEL, Cause, Hold
from protocol.retention import confirmation, save_rollback
from protocol.retention.confirmation import HoldOutcome
from protocol.retention.retired import reinstated
from protocol.runs import input_holds
from protocol.steps import step_of
from protocol.streams import holding
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary, short_name, snapshot_id, stream_of
from protocol.values import Record

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import PlacedHold, ReleasedHold, RolledBack

USER_HOLDS_MAX = 100  # per name; each pruning reads them all


@dataclass(frozen=True)
class HistoryHandler:
    """Handles the requests of `spore restore --hold`, `--release` and `--rollback`."""

    agent: Agent
    retired: RetiredHandler

    @command  # Keeps a snapshot until its label is released.
    async def hold(
        self,
        name: Selector,
        label: str,  # up to 64 letters, digits and `_.=+-`
        user: int,
        snapshot: str = "",  # the snapshot's id; by default, the current one
    ) -> PlacedHold:
        """Keep a snapshot, or the current one, until its label is released."""
        if not LABEL.fullmatch(label):
            message = f"{label[:80]!r} is not a valid label; use up to 64 letters, digits and _.=+-, as in paper-v1"
            raise ApiError(message, EXIT_USAGE, code=Code.INVALID_NAME)
        if label == INPUT_LABEL:
            raise ApiError(f"spore reserves the label {label}; choose another", EXIT_USAGE, code=Code.INVALID_NAME)
        async with self.retired.revived(name, snapshot, user, partial(holding.user_hold, label=label)):
            return await self._hold(name, label, snapshot, user)

    async def _hold(self, name: str, label: str, snapshot: str, user: int) -> PlacedHold:
        view, (snapshot, indexes) = self.agent.core.streams, self._meant(name, snapshot, user)
        held = [hold for hold in self._held(name) if hold.label != INPUT_LABEL]  # a user's hold replaces those
        holds = [holding.user_hold(index, label) for index in indexes]
        if len(held) >= USER_HOLDS_MAX:
            raise ApiError(f"{name} has {USER_HOLDS_MAX} holds; release one first", code=Code.LIMIT_EXCEEDED)
        for other in held:
            if (other.label == label) != any(other.name == hold.name for hold in holds):
                message = f"snapshot {id_of(view, other)} of {name} is held as {other.label}; release that hold first"
                raise ApiError(message, code=Code.CONFLICT)
        placing = confirmation.place(view, procedures.AgentTimer(self.agent), holds, indexes)
        outcome = await procedures.execute(self.agent, placing)
        if outcome is HoldOutcome.RETIRED:
            raise ApiError(f"this snapshot of {short_name(name)} has just been retired", code=Code.SUPERSEDED)
        confirmed = outcome is HoldOutcome.CONFIRMED
        return {"name": short_name(name), "snapshot": snapshot, "label": label, "confirmed": confirmed}

    @command  # Ends a hold.
    async def release(
        self,
        name: str,
        label: str,  # as given to `hold`
        user: int,
    ) -> ReleasedHold:
        """End the holds with a label. The retention policy then applies to their snapshots again."""
        view, held = self.agent.core.streams, [hold for hold in self._held(name) if hold.label == label]
        if not held:
            listing = shell.command("spore", "restore", name, "--list")
            message = f"{short_name(name)} has no hold {label[:80]!r}; `{listing}` shows the holds"
            raise ApiError(message, code=Code.NOT_FOUND)
        if label == INPUT_LABEL:
            held = self._unused(name, held)
        snapshot = id_of(view, held[0])
        for hold in held:
            if (index := view.at(hold.stream, hold.position)) is not None:
                _require_access(index, name, user)
            await procedures.declare(self.agent, holding.released(hold))
        return {"name": short_name(name), "snapshot": snapshot, "label": label}

    def _unused(self, name: str, held: list[Hold]) -> list[Hold]:
        """Return the holds of inputs that no unfinished run needs. Raises ApiError if there is none."""
        users = {hold: input_holds.runs_using(self.agent.core.streams, hold) for hold in held}
        if unused := [hold for hold in held if not users[hold]]:
            return unused
        run = users[held[0]][0]
        message = f"{short_name(name)} is an input of {run}; it is released once that run has finished or is deleted"
        raise ApiError(message, code=Code.CONFLICT)

    @command  # Makes a snapshot of a run the current one. Fails with `conflict` while the run is live.
    async def rollback(
        self,
        name: Selector,
        snapshot: str,  # the snapshot's id
        user: int,
    ) -> RolledBack:
        """Make a snapshot or a multi-host save of a run the current one. The next attempt continues it."""
        protection = partial(holding.protection, cause=Cause.ROLLED_BACK, since_ms=self.agent.now_ms())
        async with self.retired.revived(name, snapshot, user, protection):
            return await self._roll_back(name, snapshot, user)

    async def _roll_back(self, name: str, snapshot: str, user: int) -> RolledBack:
        view, run, stream = self.agent.core.streams, short_name(name), stream_of(name)
        snapshot, indexes = self._meant(name, snapshot, user)
        if self.agent.runs.lease(run) is None:
            message = f"{run} is not a run; restore this snapshot into the watched directory with --snapshot instead"
            raise ApiError(message, EXIT_USAGE, code=Code.INVALID_REQUEST)
        if not all(map(view.is_available, indexes)):
            message = f"no reachable node has all parts of this snapshot of {run}; start the nodes that hold it"
            raise ApiError(message, code=Code.UNAVAILABLE)
        if saves := meant_saves(view, name, snapshot, user):
            events = reinstated(view, saves)
            await self.agent.runs.roll_back(run, None, lambda: events + save_rollback.to_saves(view, stream, saves))
            checkpoint = saves[0].name.removeprefix(f"{stream}/")
            return {"name": run, "snapshot": snapshot, "checkpoint": checkpoint, "step": step_of(checkpoint)}
        await self.agent.runs.roll_back(run, indexes[0], lambda: save_rollback.to_snapshot(view, stream, indexes[0]))
        summary = Summary.of(indexes[0])
        step = summary.step if summary.step >= 0 else None
        return {"name": run, "snapshot": snapshot, "checkpoint": summary.checkpoint, "step": step}

    def _meant(self, name: str, snapshot: str, user: int) -> tuple[str, list[Record]]:
        """Return the id and the index of a snapshot, or the indexes of the multi-host saves of one step."""
        if saves := meant_saves(self.agent.core.streams, name, snapshot, user):
            return saves[0].id, [save.records[-1] for save in saves]
        index = self._find(name, snapshot, user)
        return snapshot_id(index), [index]

    def _held(self, name: str) -> list[Hold]:
        holds = self.agent.core.streams.retirements.holds_below(stream_of(name))
        return [hold for hold in holds if hold.label and not hold.released]

    def _find(self, name: str, snapshot: str, user: int) -> Record:
        """Return the snapshot with an id, or without one, the snapshot that a restore would use."""
        view = self.agent.core.streams
        run = short_name(name)
        known = snapshots_of(view, name)
        if not known:
            message = f"there is no snapshot of {run}; `spore watch` lists the watched directories"
            raise ApiError(message, code=Code.NOT_FOUND)
        if snapshot:
            index = record_at(self.agent, stream_of(name), snapshot)
        else:
            index = next(filter(view.is_available, known), None)
        if index is None or not is_index(index.name) or view.whole(index) is None:
            listing = shell.command("spore", "restore", run, "--list", "--all")
            message = f"{run} has no such snapshot; see `{listing}`"
            raise ApiError(message, code=Code.NOT_FOUND)
        _require_access(index, name, user)
        return index


def _require_access(index: Record, name: str, user: int) -> None:
    require_access(Summary.of(index).allows(user), short_name(name), "change its history")
