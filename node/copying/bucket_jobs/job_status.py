"""Derives a transfer job's status from its workers' states. Workers that see the same directory form a group.

These are pure functions. Each worker and the CLI apply them to their own agent's records and membership.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from node.copying.bucket_jobs.jobs import (
    CLOSED,
    EVERYTHING,
    FAILED,
    MOVING,
    OVER,
    SENT,
    SHARED,
    STOPPED,
    Failure,
    State,
    TransferJob,
)
from node.copying.mirror.endpoint.channel import Head
from protocol.errors import Code, Reason

ANSWER_SECONDS = 20.0  # for a live node to publish its first state
RETURN_SECONDS = 30.0  # for the only node that sees a directory to come back


@dataclass(frozen=True, slots=True)
class JobStatus:
    order: TransferJob
    states: Mapping[str, State]
    alive: Collection[str]

    @classmethod
    def read(cls, content: Head) -> JobStatus:
        states = {node: State.read(state) for node, state in content["states"].items()}
        return cls(TransferJob.read(content["order"]), states, frozenset(content["alive"]))

    def silent(self) -> list[str]:
        return [node for node in self.order.nodes if node in self.alive and node not in self.states]

    def team(self, view: str) -> list[str]:
        able = (node for node, state in self.states.items() if state.view == view and state.phase != FAILED)
        return sorted(node for node in able if node in self.alive)

    def views(self) -> list[str]:
        return sorted({state.view for state in self.states.values() if state.view})

    def is_one_folder(self) -> bool:
        """Return whether all nodes are assumed to see the same directory, including those that have not reported."""
        seen = [state.view for state in self.states.values() if state.view]
        return len(set(seen)) == 1 and (len(seen) > 1 or len(self.order.nodes) == 1 or seen[0].startswith(SHARED))

    def by_name(self, view: str) -> bool:
        """Return whether this directory's workers assign files by name hash, as they do once listings differ."""
        return any(state.by_name for state in self.states.values() if state.view == view)

    def all_have(self, own: State, *phases: str) -> bool:
        """Return whether all workers in `own.team` agree on how to split the files and are in one of `phases`."""
        states = [self.states.get(node, State()) for node in own.team]
        return all((state.team, state.by_name) == (own.team, own.by_name) and state.phase in phases for state in states)

    def final_state(self, view: str) -> State | None:
        """Return the state, with all failures, of a worker that saw everyone on this directory finish, or None."""
        ended = (state for _, state in sorted(self.states.items()) if (state.view, state.phase) == (view, OVER))
        return next(ended, None)

    def failures_of(self, own: State) -> list[Failure]:
        assert self.all_have(own, CLOSED)
        found = (failure for node in own.team for failure in self.states[node].failures)
        # a sweep repeats failures on each node
        return sorted({failure.name or failure: failure for failure in found}.values())

    def is_running(self) -> bool:
        return any(self.team(view) for view in self.views() if self.final_state(view) is None)

    def awaits_figures(self) -> bool:
        """Return whether a live worker is still copying, so that its file and byte totals are not final."""
        return any(self.states[node].phase in (MOVING, SENT) for view in self.views() for node in self.team(view))

    def is_awaited(self) -> bool:
        """Return whether an unfinished directory has a worker that has not failed, and so may still come back."""
        unfinished = {view for view in self.views() if self.final_state(view) is None}
        return any(state.view in unfinished and state.phase != FAILED for state in self.states.values())

    def absent(self) -> dict[str, Reason]:
        """Return the nodes that did not finish their share, with the reason."""
        found = {}
        for node in self.order.nodes:
            state = self.states.get(node)
            last = state and self.final_state(state.view)
            if state is not None and state.phase == FAILED:
                found[node] = Reason(Code.TRANSFER_FAILED, state.trouble)
            elif node not in self.alive and not (last and node in last.team):
                found[node] = Reason(Code.PEER_UNREACHABLE, "the node is down")
            elif state is None:
                found[node] = Reason(Code.PEER_UNREACHABLE, "the node did not answer")
        return found

    def failures(self) -> list[Failure]:
        """Return the job's failures, including each absent node unless other workers finished its directory."""
        last = {view: state for view in self.views() if (state := self.final_state(view))}
        found = [failure for state in last.values() for failure in state.failures]
        one_for_all = bool(last) and self.is_one_folder()
        for node, why in self.absent().items():
            view = self.states[node].view if node in self.states else ""
            if not (view in last if view else one_for_all):
                found.append(Failure(EVERYTHING, why, node))
        if not found and (not last or len(last) < len(self.views())):
            found.append(Failure(EVERYTHING, STOPPED))
        return found
