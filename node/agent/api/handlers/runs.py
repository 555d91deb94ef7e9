"""The requests of `spore run` and `spore runs`."""

import re
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any, TypedDict

from node.agent.agent import Agent
from node.agent.api.handlers.watch import WatchHandler
from node.agent.api.run_history import ProtectionRow, protections_of
from node.agent.api.stream_rows import StreamRows
from node.agent.health.run_fit import fit_of
from node.agent.preemption import system
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.requests import are_strings
from node.base.ipc.routes import PUT_BYTES_MAX, Seconds, command
from node.base.ipc.runs import (
    DIRECTORY,
    END_STATES,
    NOTE_BYTES_MAX,
    READ_FILES_MAX,
    RESTARTED,
    SEAT,
    STARTED_OVER,
    require_lease_name,
    require_run_name,
)
from node.capture.watch.registry import Registration
from node.capture.watch.terms import AttemptTerms, Choice
from node.context import procedures
from node.context.polling import poll_time
from node.streams import retiring
from node.streams.writer import StreamError
from protocol.errors import Code, with_codes
from protocol.holds import Cause
from protocol.retention import save_rollback
from protocol.retention.watch_retention import Suspect, WatchPolicy
from protocol.runs.health import RunHealth, last_deletion_ms
from protocol.runs.lines import Line
from protocol.streams import order
from protocol.streams.lease_record import LEASES, lease_of
from protocol.streams.summary import COMMAND_BYTES_MAX, Summary, stream_of
from protocol.values import Record, text_in
from storage.snapshots.entries import path_problem

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import Empty, Fit, RunCheckpoint, RunDetails, RunExpect, RunRead, RunRow
    from node.capture.watch.watch import Watch

HOLD_SECONDS = 0.5  # that `run_hold` waits for news
QUIET_HOLD_SECONDS = 2.0  # while a protected run only prints and logs; anything else ends the wait
SCAN_SECONDS = 10.0  # that a command's start waits for the first scan


class RunState(TypedDict):
    """The response to `run_state`. `state` and `node` are empty for a run that this node does not know."""

    caught_up: bool
    listing: bool  # this guest has not caught up, because its scope takes too long to list
    absent: list[str]
    state: str
    node: str
    here: bool
    deleted_ms: int  # when `spore rm` last deleted a run of this name, or 0


class RunNews(TypedDict):
    """The response to `run_hold`: the node that took the run over, a preemption notice, and warnings."""

    taken_by: str
    deadline: float | None
    notice: str
    protections: list[ProtectionRow]
    alert: str
    alerts: dict[str, str] | None
    advice: str
    shutdown_warning: str
    shutting_down: bool  # whether the system is


class RunEnd(TypedDict):
    state: str
    protections: list[ProtectionRow]
    alert: str  # why an alert was not delivered, or empty


class SeatRow(TypedDict):
    """One host of a multi-host run, in the response to `run_meet`."""

    seat: str
    node: str
    token: str
    state: str
    note: str


@dataclass(frozen=True)
class RunsHandler:
    """Lists runs, and grants their leases. `notices` returns the preemption status."""

    agent: Agent
    notices: Callable[[], Mapping[str, Any]]

    @command  # Lists the runs of the cluster.
    async def runs(
        self,
        name: str = "",  # list only this run, with its attempts
        user: int = 0,
    ) -> list[RunRow | RunDetails]:
        """List all runs, or the run `name` with its attempts. A deleted run is left out."""
        monitor = self.agent.run_monitor
        if name:
            if (health := monitor.health(require_run_name(name))) is None:
                raise ApiError(f"there is no run {name}; `spore runs` lists the runs", code=Code.NOT_FOUND)
            return [self._row(health, user)]
        rows: list[RunRow | RunDetails] = []
        async for run in monitor.index.in_turns(monitor.index.names()):
            described = monitor.index.describe(run)
            if described.health is None:
                continue
            if described.row is None:
                described.row = with_codes(self._row(described.health, None))  # or each response is encoded twice
            rows.append(described.row)
        return rows

    def _row(self, health: RunHealth, user: int | None) -> RunRow | RunDetails:
        describer = StreamRows(self.agent.core.streams, self.agent.is_snapshot_durable)
        return describer.run(health, {**WatchHandler(self.agent).row(health.name, 0)}, user)

    @command  # Catches up with the peers' records, and describes a run.
    async def run_state(
        self,
        run: str,
        timeout_seconds: Seconds = 0.0,  # the longest wait
    ) -> RunState:
        """Catch up with the other nodes' records, and then report what is known of a run."""
        leases = self.agent.runs
        caught_up = await leases.caught_up(require_run_name(run), timeout_seconds)
        lease = leases.lease(run)
        node, state = (lease.origin, leases.state(lease)) if lease is not None else ("", "")
        ranked = order.snapshots_of(self.agent.core.streams, run)
        is_rolled_back = ranked[:1] != order.newest_first(ranked)[:1]
        known = lease_of(lease)
        here = known is not None and known.is_held_by(self.agent.node) and not is_rolled_back
        return {
            "caught_up": caught_up,
            "listing": leases.was_listing,
            "absent": leases.absent(),
            "state": state,
            "node": node,
            "here": here,
            "deleted_ms": last_deletion_ms(self.agent.core.streams, run),
        }

    @command  # Takes the lease, or fails with `conflict` if the run has a live writer.
    async def run_begin(
        self,
        run: str,
        token: str,  # random hexadecimal digits that identify the writer
        force: bool = False,  # replace a silent writer although too few nodes answer
    ) -> RunNews:
        await self.agent.runs.acquire(require_lease_name(run), _token(token), force)
        return self._news(run, "")

    @command  # Announces the watch that the lease's holder starts next, and protects the snapshot that it may displace.
    async def run_attempt(
        self,
        run: str,  # the name of the run's or the host's lease
        token: str,  # as given to `run_begin`
        name: str,
        path: str,  # its absolute path, without symlinks
        program: str = "",  # becomes the snapshots' `command`; at most 40 bytes
        again: bool = False,  # the run had finished, or starts over
        force: bool = False,  # a snapshot counts as safe even if most persistent nodes are unreachable
        checkpoints: list[Any] | None = None,  # the globs of `--checkpoints`
    ) -> RunNews:
        """Announce the watch `name` that the holder of a lease starts next, and protect what it may displace."""
        tenure = self.agent.runs.tenures.get(require_lease_name(run))
        if name.partition("/")[0] != run.partition(SEAT)[0] or len(program.encode()) > COMMAND_BYTES_MAX:
            raise ApiError("run_attempt needs a watch of this run, and a short program", EXIT_USAGE)
        globs = tuple(checkpoints or ())
        if not are_strings(globs):
            raise ApiError("run_attempt: 'checkpoints' must be a list of strings", EXIT_USAGE)
        self.agent.runs.require_lease(run, token)
        terms = AttemptTerms(name, program, tenure.term if tenure else 0, globs)
        self.agent.watches.announce(path, terms)
        if tenure is not None:
            tenure.forced = force
        view = self.agent.core.streams
        base = next(filter(view.is_available, order.snapshots_of(view, name)), None)
        if base is not None and again:
            await self._protect(name, order.history_of(view, base), Cause.STARTED_AGAIN)
            if Line.parse(program).training > Line.parse(Summary.of(base).command).training:
                self.agent.watches.registry.supersede(Registration(name, path))  # the directory begins a new history
        return self._news(run, "")

    @command  # Leaves the run's multi-host saves behind, because the lease's holder starts a new training.
    async def run_fresh(
        self,
        run: str,
        token: str,  # as given to `run_begin`
    ) -> Empty:
        """Protect a run's newest multi-host save, and let no later attempt resume from it or an older one."""
        self.agent.runs.require_lease(run, token)
        view = self.agent.core.streams
        stream = stream_of(run)
        for event in save_rollback.abandon(view, stream, view.saves_below(stream)):
            await procedures.declare(self.agent, event)
        return {}

    async def _protect(self, name: str, history: list[Record], cause: Cause) -> None:
        stream, keep_last = stream_of(name), Summary.of(history[0]).keep_last
        policy = WatchPolicy(self.agent.core.streams, stream, history, keep_last, [Suspect(history, cause)])
        with as_api_error(StreamError):
            await retiring.decide(self.agent, stream, policy.decisions())

    @command  # Scans the directory. The resulting snapshot is protected as the start of the command.
    async def run_started(self, name: str, user: int) -> Empty:
        """Note that a command starts next, so that the snapshot which it starts from is protected."""
        await self.agent.watches.find(name, user).begin_command(SCAN_SECONDS)
        return {}

    @command  # Records that the lease's holder starts its command now.
    async def run_report(
        self,
        run: str,
        token: str,  # as given to `run_begin`
        user: int,
        command_line: str = "",  # shown with the attempt
        checkpoint: str = "",  # the path of the checkpoint that the command starts with
    ) -> Empty:
        """Record that the holder of a run's lease starts its command now."""
        if self.agent.runs.held_lease(require_run_name(run), _token(token)):
            await self.agent.run_monitor.begin(run, token, command_line, checkpoint, user)
        return {}

    @command  # Records how the command has continued, for `spore runs` and the alerts.
    async def run_resumption(
        self,
        run: str,
        token: str,  # as given to `run_begin`
        edited: str = "",  # the names of the source files that have changed since its checkpoint
        started_over: bool = False,  # it repeats the work of a checkpoint
        unseeded: bool = False,  # a later attempt will start over for lack of a seed; this stays set
    ) -> Empty:
        """Record that the command has resumed with edited source files, has started over, or needs a seed."""
        self.agent.run_monitor.note_resumption(require_run_name(run), _token(token), edited, started_over, unseeded)
        return {}

    @command  # Compares a run's saves with the uplink, the holders' space and the quota.
    async def run_fit(
        self,
        run: str,
        # Assume that this node writes saves of this size; 0: use the run's own.
        save_bytes: Annotated[int, PUT_BYTES_MAX] = 0,
        interval_seconds: Seconds = 0.0,  # the time between such saves
    ) -> Fit:
        """Compare a run's saves with what they can use. With `save_bytes`, assume that this node writes such saves."""
        require_run_name(run)
        health = None if save_bytes else self.agent.run_monitor.health(run)
        if health is None or health.current is None:
            return fit_of(self.agent, run, self.agent.node, save_bytes, int(interval_seconds * 1000), 1)
        return fit_of(self.agent, run, health.node, health.current.size_bytes, health.interval_ms, health.hosts)

    @command  # Scans the directory, and lists its last 256 whole checkpoints.
    async def run_checkpoints(self, name: str, user: int) -> list[RunCheckpoint]:
        """List the checkpoints of a watched directory with their depths, by which `spore run` ranks them."""
        known = await self.agent.watches.find(name, user).checkpoints(SCAN_SECONDS)
        return [{"path": path, "saved_ns": each.saved_ns, "depth": each.depth} for path, each in known.items()]

    @command  # Scans the run's directories, and begins to observe the reads and writes of their saves.
    async def run_expect(
        self,
        name: str,  # the watch's name or path
        files: list[Any],  # up to 256 paths in its directory that are certainly the state of `checkpoint`
        user: int,
        checkpoint: str | None = None,  # the one that the command is given
        depths: bool = False,  # once the command has loaded it, its saves count as newer whatever their steps
        required: bool = False,  # store nothing more of a command that undoes the run's progress
    ) -> RunExpect:
        """Begin to observe the command of an attempt in all directories of its run."""
        if len(files) > READ_FILES_MAX or any(type(path) is not str or path_problem(path) for path in files):
            raise ApiError(f"run_expect needs at most {READ_FILES_MAX} relative paths", EXIT_USAGE)
        watch = self.agent.watches.find(name, user)
        await watch.expect_command(self._others_of(watch), Choice(files, checkpoint, depths, required), SCAN_SECONDS)
        return {"files": []}

    @command  # Says whether the command has resumed. After `started_over`, the run is back at the command's start.
    async def run_read(
        self,
        name: str,  # the watch's name or path
        user: int,
        saved: str | None = None,  # has no effect, because the agent observes the saves
        automatic: bool = False,  # automatic resume has passed the command a checkpoint
        declined: bool = False,  # automatic resume has passed it none, and has told the user why
        opened: bool | None = None,  # after `restarted`: whether a program has opened a restored save meanwhile
    ) -> RunRead:
        """Say whether the command has resumed."""
        watch = self.agent.watches.find(name, user)
        others = self._others_of(watch)
        run = _run_of(watch)
        verdict = await watch.judge_command(others, automatic, declined, opened)
        if watch.observation is not None and verdict.state != RESTARTED:
            self.agent.run_monitor.note_repetition(watch.registration.series or run, watch.observation.repeats_work)
        if verdict.state == STARTED_OVER:
            for each in (watch, *others):
                if each.start is not None:
                    await self.agent.runs.revert(run, each.registration.name, each.start)
        offence = verdict.offence
        return {
            "state": verdict.state,
            "checkpoint": verdict.checkpoint,
            "started_over_with": verdict.first_save,
            "rewritten": offence.path if offence and not offence.is_deletion else None,
            "deleted": offence.path if offence and offence.is_deletion else None,
            "continued_series": watch.registration.descent.get("series", []),
        }

    def _others_of(self, watch: Watch) -> list[Watch]:
        """Return the watches of the further directories of a watch's run."""
        active = self.agent.watches.active.values()
        return [each for each in active if each is not watch and _run_of(each) == _run_of(watch)]

    # Renews the lease, and waits up to two seconds for news. A lease that is not renewed for ten seconds ends as
    # `interrupted`.
    @command
    async def run_hold(
        self,
        run: str,
        token: str,  # as given to `run_begin`
        stopping: bool = False,  # the command was asked to stop; a stopping agent waits for its last save
        deadline: Annotated[float, 1e12] = 0.0,  # the preemption deadline that the caller knows, in Unix time
    ) -> RunNews:
        """Renew a lease. Responds early if the run is claimed or taken, or the notice's deadline is not `deadline`.

        Only a new request answers a claim, because the writer may have died while this one waits.
        """
        leases = self.agent.runs
        began = time.monotonic()
        taken_by = await leases.renew(require_lease_name(run), _token(token), stopping)
        lease = leases.lease(run)
        while not taken_by and (self._notice()["at"] or 0.0) == deadline:
            is_quiet = self.agent.run_monitor.is_quiet(run) and leases.lease(run) == lease and not leases.is_leaving
            until = poll_time(began, QUIET_HOLD_SECONDS if is_quiet else HOLD_SECONDS)
            if time.monotonic() >= until:
                break
            await leases.await_news(until)
            if leases.is_claimed(run):
                break
        return self._news(run, taken_by)

    @command  # Puts a note into one host's lease, which is named `RUN/seat-N`, and lists the leases of all hosts.
    async def run_meet(
        self,
        run: str,  # the name of the host's lease
        token: str,  # as given to `run_begin`
        note: str,  # up to 1,800 ASCII characters for the other hosts
    ) -> list[SeatRow]:
        """Put a note into the lease of the seat `run`, and list all seats of its run."""
        if SEAT not in require_lease_name(run) or not note.isascii() or len(note) > NOTE_BYTES_MAX:
            raise ApiError(
                f"run_meet needs a seat, and a note of at most {NOTE_BYTES_MAX} ASCII characters", EXIT_USAGE
            )
        leases = self.agent.runs
        await leases.post(run, _token(token), note)
        return [
            {
                "seat": lease.name.removeprefix(LEASES),
                "node": lease.origin,
                "token": text_in(lease.meta, "token"),
                "state": leases.state(lease),
                "note": text_in(lease.meta, "note"),
            }
            for lease in await self.agent.manifest.queries.beginning(LEASES + run.partition(SEAT)[0] + SEAT)
        ]

    @command  # Records how the run ended. A node without peers first sends its alerts.
    async def run_end(
        self,
        run: str,
        token: str,  # as given to `run_begin`
        state: str,  # `finished`, `failed`, `preempted`, `stopped` or `unsafe`
        user: int,
        exit_code: Annotated[int, 255] = 0,  # the exit code of `spore run`
        last: bool = False,  # the agent's user stops it next, so it need not wait for more writes
    ) -> RunEnd:
        """Release a lease. `last` announces that the caller stops the agent next, and that nothing else is running."""
        if state not in END_STATES:
            raise ApiError(f"run_end: 'state' must be one of {', '.join(END_STATES)}", EXIT_USAGE)
        await self.agent.run_monitor.end(run, token, state, exit_code)
        with self.agent.alerts.delaying_exit():
            await self.agent.runs.end(require_lease_name(run), _token(token), state, exit_code)
            self.agent.runs.writers_ended = last and not user
            undelivered = await self.agent.alerts.flush(run)
        return {"state": state, "protections": protections_of(self.agent.core.streams, run), "alert": undelivered}

    def _news(self, run: str, taken_by: str) -> RunNews:
        notice, watch = self._notice(), self.agent.watches.active.get(run)
        alert = (watch.pruner.alert or self.agent.watches.shares.alerts.get(run, "")) if watch else ""
        alerts, advice = self.agent.run_monitor.news(run)
        notices = self.notices()
        return {
            "taken_by": taken_by,
            "deadline": notice["at"],
            "notice": notice["why"],
            "protections": protections_of(self.agent.core.streams, run),
            "alert": alert,
            "alerts": alerts,
            "advice": advice,
            "shutdown_warning": notices.get("shutdown_warning", ""),
            "shutting_down": any(each["source"] == system.SOURCE for each in notices.get("coming", ())),
        }

    def _notice(self) -> dict[str, Any]:
        coming = [each for each in self.notices().get("coming", ()) if each["at"] is not None]
        first: dict[str, Any] = min(coming, key=lambda each: each["at"], default={"at": None, "why": ""})
        return first


def _run_of(watch: Watch) -> str:
    return watch.registration.name.partition(DIRECTORY)[0]


def _token(token: str) -> str:
    if not re.fullmatch(r"[0-9a-f]{8,64}", token):
        raise ApiError("'token' must be 8 to 64 hexadecimal digits", EXIT_USAGE)
    return token
