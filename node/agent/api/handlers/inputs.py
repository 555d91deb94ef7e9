"""Chooses and records the versions of a run's inputs, for `spore run --input`."""

from dataclasses import dataclass
from typing import Any, TypedDict

from node.agent.agent import Agent
from node.agent.api.snapshots import as_file, is_directory_artifact, newest_record
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.folder_names import record_name
from node.base.ipc.routes import command
from node.base.ipc.runs import require_run_name
from node.context import procedures
from protocol.clock import version_ms
from protocol.errors import Code
from protocol.fleet import WATCH_KIND
from protocol.leases.procedures import catch_up_with_listings
from protocol.names import NAME_BYTES_MAX
from protocol.runs import inputs
from protocol.runs.inputs import Input
from protocol.shares.records import is_shared
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary, stream_of
from protocol.values import Record, State, text_in

CATCH_UP_MS = 3_000  # for members that do not answer; the guest then uses the changes that they have sent it
JOB_CHARACTERS_MAX = 64


class InputRow(TypedDict):
    """One input in the response to `run_inputs`. `type` is watch, directory or file, and `root` is this node's."""

    name: str
    type: str
    version: str
    digest: str
    time: float
    outdated: bool
    root: str


@dataclass(frozen=True)
class InputsHandler:
    """Handles the `run_inputs` request."""

    agent: Agent

    @command  # Chooses and records the versions of a run's inputs.
    async def run_inputs(
        self,
        run: str,
        names: list[Any],  # watched directories and artifacts
        token: str = "",  # the lease's token; without it, the response has the choice of the job's first host
        newest: bool = False,  # do not keep the recorded versions
        job: str = "",  # the id of a job with several hosts
    ) -> list[InputRow]:
        """Return the version of each name that the run uses.

        The holder of the run's lease passes its `token`, and so records a version for each name that has none, or with
        `newest` for all. The other hosts of its `job` get IN_PROGRESS until then.
        """
        if len(job) > JOB_CHARACTERS_MAX or len(names) > inputs.INPUTS_MAX or not all(map(_is_name, names)):
            raise ApiError(f"a run may have up to {inputs.INPUTS_MAX} inputs, each with a valid name", EXIT_USAGE)
        if self.agent.core.ctx.scope is not None:  # a guest has caught up only with the run's own records
            timer = procedures.AgentTimer(self.agent)
            await procedures.execute(self.agent, catch_up_with_listings(self.agent.core.streams, timer, CATCH_UP_MS))
        record = inputs.recorded(self.agent.core.ctx, require_run_name(run))
        known = inputs.inputs_of(record)
        if not token:
            if record is None or text_in(record.meta, "job") != job:
                raise ApiError(f"the first host of {run} has not chosen its inputs", code=Code.IN_PROGRESS)
            return [self._row(run, _require_among(known, name, run)) for name in names]
        self.agent.runs.require_lease(run, token)
        kept = [] if newest or self._is_deleted(run, record) else known
        chosen = [_among(kept, name) or inputs.input_for(self._newest(name)) for name in names]
        rows = [self._row(run, each) for each in chosen]
        together = list(dict.fromkeys([*kept, *chosen]))
        if not inputs.fit(together):
            raise ApiError(f"{run} has too many inputs, or their names are too long", code=Code.LIMIT_EXCEEDED)
        if together != kept or job:
            await procedures.declare(self.agent, inputs.declared(run, together, job))
        return rows

    def _is_deleted(self, run: str, record: Record | None) -> bool:
        """Whether the recorded inputs are those of an earlier run with this name, which `spore rm` has deleted."""
        stream = stream_of(run)
        deletions = [each for each in self.agent.core.streams.trash.records(stream).values() if each.run == stream]
        return record is not None and any(not each.undone and record.hlc <= each.until for each in deletions)

    def _newest(self, name: str) -> Record:
        """Return the version that a new run takes. A watched directory precedes an artifact of the same name."""
        if snapshots := snapshots_of(self.agent.core.streams, name):
            return self._newest_snapshot(name, snapshots)
        record = self._newest_artifact(name)
        if record is None:
            scope = "; a guest needs `--read` for it in its token" * (self.agent.core.ctx.scope is not None)
            message = f"there is no input {name}; `spore watch` and `spore ls` list the names{scope}"
            raise ApiError(message, code=Code.NOT_FOUND)
        if is_shared(record):
            message = f"{name} is a checkpoint of several hosts; `spore get` it, and `spore put` it as one artifact"
            raise ApiError(message, EXIT_USAGE, code=Code.UNSUPPORTED_FILE)
        return record

    def _newest_artifact(self, name: str) -> Record | None:
        if self.agent.fleet.kind_of(name) is None:
            return None
        record = newest_record(self.agent, record_name(self.agent.manifest, name))
        return as_file(self.agent, record) if record is not None and record.state is State.LIVE else None

    def _newest_snapshot(self, name: str, snapshots: list[Record]) -> Record:
        """Return the newest complete snapshot. An older one counts only if no better one can still arrive."""
        view, line = self.agent.core.streams, Summary.of(snapshots[0]).line
        for index in snapshots:
            summary = Summary.of(index)
            if summary.line == line and not summary.partial and view.is_available(index):
                return index
            if view.members.is_alive(index.origin):
                raise ApiError(f"{index.origin} has not finished its snapshot of {name}", code=Code.IN_PROGRESS)
        raise ApiError(f"no reachable node has a complete snapshot of {name}", code=Code.UNAVAILABLE)

    def _row(self, run: str, used: Input) -> InputRow:
        record = inputs.version_of(self.agent.core.streams, used)
        if record is None:
            message = f"{run} used a version of {used.name} that is gone or out of this node's scope"
            raise ApiError(f"{message}; --newest-inputs takes the newest", code=Code.SUPERSEDED)
        if record.kind == WATCH_KIND:
            kind, newest = "watch", next(iter(snapshots_of(self.agent.core.streams, used.name)), None)
        else:
            kind = "directory" if is_directory_artifact(record) else "file"
            newest = self._newest_artifact(used.name)
        return {
            "name": used.name,
            "type": kind,
            "version": used.version,
            "digest": record.digest.hex(),
            "time": version_ms(record) / 1000,
            "outdated": newest is not None and newest.digest != record.digest,
            "root": str(self.agent.store.root),
        }


def _is_name(name: object) -> bool:
    return isinstance(name, str) and 0 < len(name) <= NAME_BYTES_MAX and name.isprintable()


def _among(known: list[Input], name: str) -> Input | None:
    return next((each for each in known if each.name in (name, stream_of(name))), None)


def _require_among(known: list[Input], name: str, run: str) -> Input:
    if (used := _among(known, name)) is None:
        raise ApiError(f"the first host of {run} has no input {name}; use the same line on all hosts", EXIT_USAGE)
    return used
