"""The `spore agent` process: takes the lock, sets up logging and signals, notifies systemd, and runs an `Agent`.

It exits with 0 if all data was replicated at shutdown (see `lifecycle.shutdown`), with 1 if not (the log says why),
and with 2 if the node cannot start as configured. After an internal fault, the agent restarts itself.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sqlite3
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from node.agent.agent import Agent
from node.agent.api.server import ApiServer, SocketBindError
from node.agent.api.service import Service
from node.agent.dashboard.launcher import DashboardLauncher
from node.agent.lifecycle import supervisor
from node.agent.lifecycle.preemption_response import PreemptionMonitor
from node.agent.lifecycle.shutdown import FinalFlush
from node.agent.lifecycle.startup import Phases
from node.agent.lifecycle.worker_notice import WorkerNotice
from node.agent.recovery.recloning import awaited_checkout
from node.agent.safety import group
from node.agent.safety.repair import confirm_late
from node.base.host.deadlines import seconds_until
from node.base.host.log_file import rotate_log
from node.base.host.priority import raise_priority
from node.base.host.restart import Restarts
from node.base.host.sd_notify import Notifier
from node.base.host.tasks import cancel_and_wait
from node.base.host.tuning import tune
from node.base.ipc.errors import EXIT_USAGE
from node.base.ipc.startup import Starting
from node.config import HOSTS_FILE_NAME, ConfigError
from node.config.errors import StartupError
from node.config.local_host import root_of
from node.context.polling import next_poll
from node.peers.pki.identity import Identity, IdentityError, restore_modes
from node.peers.pki.load_node import load_node
from node.peers.sessions.listener import ListenError
from protocol import shell
from protocol.effects import Exit, Report
from protocol.fleet import Fleet, Host
from protocol.names import OWN_FOLDER
from protocol.shutdown.sequence import describe_farewell, describe_unsafe
from protocol.verdict import Verdict
from storage import presence
from storage.checkouts import hide_in_checkout
from storage.errors import StoreError
from storage.manifest.file import ManifestRejectedError
from storage.manifest.manifest import ManifestFailedError
from storage.mounts import is_on_fuse, network_file_system
from storage.portable.file_locks import take_lock

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import DashboardClosed, DashboardUrl

EXIT_UNSAFE = 1
STDERR = 2
DISK_SECONDS = 2.0  # between checks whether the manifest has been unreadable for too long
TOGETHER_SECONDS = 1.0  # signals this close count as one: a parent may forward a process group's signal
END_SHARE, END_SECONDS_MIN, END_SECONDS_MAX = 0.05, 0.25, 1.0  # the forced exit precedes the deadline by this much
TELL_SECONDS = END_SECONDS_MIN / 2  # the forced exit waits this long for the log of the unsafe artifacts to end
CLOSE_SECONDS = 3.0  # for a halted agent to close its connections and end its child processes before it restarts
RECONNECT_SECONDS = 3.0  # between a restart and its final flush, which gives up at once if no peer is connected
RESTART_SECONDS = 5.0  # with less of the grace period left, a restart would not get to the final flush
REFUSALS = (SocketBindError, StartupError, ConfigError, IdentityError, ListenError, ManifestRejectedError, StoreError)
LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}


def run(directory: Path, starting: Starting | None = None) -> int:
    """Run the agent of a data directory until a signal stops it. Returns the exit code of the process."""
    logger = _logger(directory)
    tune()
    try:
        with _lock(directory):
            if restore_modes(directory):
                logger.warning(
                    "%s: other users could read the keys in %s; they are private now", "keys_exposed", directory
                )
            identity, fleet = load_node(directory)
            hide_in_checkout(directory)
            restarts = Restarts.inherited(os.environ)
            starting = starting or Starting(directory)
            supervised = supervisor.is_supervised(os.environ)
            if not (supervised or restarts.count) and _needs_supervisor(directory, fleet.host(identity.node)):
                starting.end()  # its thread would not survive the fork
                supervisor.fork_agent(os.environ)
                starting, supervised = Starting(directory), True
            if supervised:
                supervisor.die_with_supervisor(os.environ)
            return asyncio.run(_serve(directory, identity, fleet, logger, starting, restarts))
    except REFUSALS as error:
        print(f"spore agent: {error}", file=sys.stderr)
        return EXIT_USAGE
    except (OSError, sqlite3.Error, ManifestFailedError) as error:
        print(f"spore agent: {directory} cannot be used: {error}; check the disk and its permissions", file=sys.stderr)
        return EXIT_USAGE


def _needs_supervisor(directory: Path, host: Host) -> bool:
    """Whether the agent needs a supervising parent: its root is on FUSE, and systemd does not already supervise it."""
    return "NOTIFY_SOCKET" not in os.environ and is_on_fuse(root_of(host, directory))


class _LogHandler(logging.StreamHandler[TextIO]):
    def __init__(self, directory: Path) -> None:
        super().__init__(sys.stderr)
        self._directory = directory

    def emit(self, record: logging.LogRecord) -> None:
        rotate_log(self._directory, STDERR)
        super().emit(record)


def _logger(directory: Path) -> logging.Logger:
    """Log one line per event to stderr: time, level, event name and message.

    Warnings of libraries and uncaught exceptions of threads are logged in the same format, with their traceback.
    """
    handler = _LogHandler(directory)
    formatter = logging.Formatter("%(asctime)s.%(msecs)03dZ %(levelname)-7s %(message)s", "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler.setFormatter(formatter)
    logger = logging.getLogger("spore")
    logger.handlers[:] = [handler]
    logger.setLevel(LEVELS.get(os.environ.get("SPORE_LOG_LEVEL", "info"), logging.INFO))
    logger.propagate = False
    others = logging.getLogger()
    others.handlers[:] = [handler]
    others.setLevel(logging.WARNING)
    threading.excepthook = lambda ended: logger.error(
        "fault: %s", _describe_thread_failure(ended), exc_info=ended.exc_value
    )
    return logger


def _describe_thread_failure(ended: threading.ExceptHookArgs) -> str:
    name = ended.thread.name if ended.thread is not None else "without a name"
    return f"the thread {name} ended: {ended.exc_type.__name__}: {ended.exc_value}"


def unexpected(report: Callable[[Report], None]) -> Callable[[asyncio.AbstractEventLoop, dict[str, Any]], None]:
    """Return an exception handler for the event loop that reports a fault and logs its traceback."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        problem = context.get("exception")
        if _is_repeated_close(problem):
            return
        if problem is not None:
            sentence = f"{context['message']}: {type(problem).__name__}: {problem}"
            report(Report("error", "fault", sentence))
        loop.default_exception_handler(context)

    return handle


def _is_repeated_close(problem: BaseException | None) -> bool:
    """Whether the error comes from asyncio closing a transport a second time.

    asyncio does so if a write fails in `resume_writing`, where TLS sends its backlog to a peer that may have just
    disconnected (https://github.com/python/cpython/issues/156512).
    """
    if not isinstance(problem, AttributeError) or problem.obj is not None:
        return False
    raised_in = [frame.f_code.co_qualname for frame, _ in traceback.walk_tb(problem.__traceback__)][-1:]
    return raised_in == ["_SelectorTransport._call_connection_lost"]


@contextlib.contextmanager
def _lock(directory: Path) -> Iterator[None]:
    """Lock the data directory. It must be on a local disk, because SQLite and the WAL rely on locks and syncs."""
    if not presence.is_dir(directory):
        raise StartupError(f"there is no directory {directory}; create one with `spore init` or `spore join`")
    network = network_file_system(directory)
    if network is not None:
        raise StartupError(
            f"{directory} is on a network file system ({network}); the data directory must be on a local disk, only "
            "its root may be shared"
        )
    lock = take_lock(directory / "lock")
    if lock is None:
        raise StartupError(f"another agent runs on {directory}; stop it first")
    with lock:
        yield


async def _serve(
    directory: Path, identity: Identity, fleet: Fleet, logger: logging.Logger, starting: Starting, restarts: Restarts
) -> int:
    def report(report: Report) -> None:
        logger.log(LEVELS.get(report.level, logging.INFO), "%s: %s", report.event, report.message)

    with starting, contextlib.closing(Notifier(os.environ)) as notifier:
        agent = Agent(directory, identity, fleet, os.environ, report)
        asyncio.get_running_loop().set_exception_handler(unexpected(agent.report))
        process = _Process(agent, notifier, restarts)
        if restarts.count:
            starting.phase = lambda: (f"waiting {restarts.pause_seconds():g} s after repeated failures", None)
            restarts.enforce_grace_period(process.started)
            restarts.pause(agent.fleet.flush_seconds(agent.node))
        try:
            if not await _wait_for_checkout(agent, starting, restarts):
                return EXIT_UNSAFE
            starting.phase = Phases(agent, notifier.extend_timeout)
            try:
                await agent.start()
            except (StoreError, OSError) as error:
                # A network mount caches a removed store's directories for up to a minute, so a restart keeps trying.
                process.restarting = bool(restarts.count and not restarts.over_at)
                if process.restarting:
                    report(Report("error", "restarting", f"the restart failed and will be repeated: {error}"))
                raise
            code = await process.run(starting)
            if agent.store_monitor.hangs() and not process.restarting:  # closing the store would block
                logging.shutdown()
                os._exit(EXIT_UNSAFE)
            return code
        finally:
            try:
                await agent.stop()
            finally:
                if process.restarting:
                    process.restart()


async def _wait_for_checkout(agent: Agent, starting: Starting, restarts: Restarts) -> bool:
    """Wait until a deleted checkout is back. Return False if a signal stops the agent first."""
    root = await agent.in_thread(root_of, agent.host, agent.directory)
    began = time.monotonic()
    if top := await agent.in_thread(awaited_checkout, agent.directory, root, 0.0):
        remedy = shell.command("mkdir", "-p", root.absolute() / OWN_FOLDER)
        message = f"the checkout {top} is gone; clone or mount it again, or continue without it: `{remedy}`"
        agent.report(Report("warning", "root_changed", message))
        starting.phase = lambda: ("waiting until its root is cloned or mounted again; see its log", None)
    while top and not restarts.over_at:
        await asyncio.sleep(DISK_SECONDS)
        top = await agent.in_thread(awaited_checkout, agent.directory, root, time.monotonic() - began)
    return top is None


class _Process:
    """Handles signals and systemd notifications for one running agent."""

    def __init__(self, agent: Agent, notifier: Notifier, restarts: Restarts) -> None:
        self.agent = agent
        self.restarts = restarts
        self.started = threading.Event()  # set once the handlers of SIGTERM and SIGINT are installed
        self.restarting = False
        self.notifier = notifier
        self.report = agent.report
        self.stopping = asyncio.Event()
        workers = WorkerNotice(agent.env, agent.report)
        self.last = FinalFlush(agent, workers)
        self.told = False  # whether the unsafe artifacts have been logged
        self.telling = threading.RLock()  # held while they are logged, and from the forced exit on
        self.budget_seconds = 0.0
        self.over_at = 0.0  # the monotonic end of the grace period; 0 until shutdown begins
        self.signalled_at: float | None = None  # the monotonic time of the first SIGTERM or SIGINT
        try:
            self.preemption = PreemptionMonitor(agent, workers, self._stop)
        except ValueError as error:
            raise StartupError(str(error)) from error
        self.service = Service(agent, self.preemption.facts, self._page)
        self.dashboard = DashboardLauncher(self.service, agent.directory, agent.node, agent.report)
        self.admin = ApiServer(agent.directory / "agent.sock", self.service, halted=lambda: agent.halted)

    async def _page(self, close: bool, user: int) -> DashboardUrl | DashboardClosed:
        return await self.dashboard.ask(close, user)

    async def run(self, starting: Starting) -> int:
        await self.dashboard.resume()
        await self.admin.start()
        starting.end()
        self.agent.inspect_for_peer = partial(group.answer, self.agent)
        self.agent.web.remove_node = partial(self.service.route("remove"), keep_token=True)  # for `spore leave`
        self.agent.start_mirrors()
        self.agent.finish_runs_late(partial(confirm_late, self.agent))
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: self._signalled(loop))
        self.started.set()
        if self.restarts.over_at:
            self._count_down()
            loop.call_later(min(RECONNECT_SECONDS, self.budget_seconds / 3), self._stop)
        loop.add_signal_handler(signal.SIGHUP, self._reload)
        loop.add_signal_handler(signal.SIGUSR1, self.preemption.signalled)
        self.preemption.start()
        self.restarts.deliver_deferred()
        watchdog = asyncio.create_task(self.notifier.keep_watchdog(self.agent.healthy))
        disk = asyncio.create_task(self._end_without_disk())
        agent = self.agent
        self.notifier.ready(f"{agent.node} of {agent.fleet.cluster}")
        self.report(
            Report("info", "started", f"{agent.node} of {agent.fleet.cluster} listens on port {agent.listener.port}")
        )
        try:
            return await self._until_the_end()
        finally:
            self.preemption.stop()
            await cancel_and_wait(watchdog, disk)
            await self.admin.stop()
            await self.dashboard.stop()
            self.service.close()

    async def _until_the_end(self) -> int:
        """Wait until the shutdown upload finishes or an internal fault halts the agent. Returns the exit code."""

        async def leave() -> int:
            await self.stopping.wait()
            return await self._leave()

        leaving, halted = asyncio.create_task(leave()), asyncio.create_task(self.agent.has_halted.wait())
        try:
            await asyncio.wait({leaving, halted}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            leaving.cancel()
            halted.cancel()
        if not self.agent.halted:
            return leaving.result()
        await self._prepare_restart()
        return EXIT_UNSAFE

    async def _prepare_restart(self) -> None:
        """Wait until the manifest is readable, because a start would be refused otherwise, and begin the restart."""
        while not await self.agent.manifest_health.readable():  # noqa: ASYNC110 - `_end_without_disk` bounds this wait
            await asyncio.sleep(DISK_SECONDS)
        if self.over_at and (self.restarts.over_at or self.over_at - time.monotonic() < RESTART_SECONDS):
            self._report_unsafe(f"the final flush was not finished: {self.agent.halted}")
            return
        self.restarting = True
        pause = self.restarts.following(self.over_at).pause_seconds()
        self.report(Report("error", "restarting", f"restarting from disk in {pause:g} s: {self.agent.halted}"))
        self.notifier.reloading()
        late = threading.Timer(CLOSE_SECONDS, self.restart)
        late.daemon = True
        late.start()

    def restart(self) -> None:
        self.restarts.following(self.over_at or self.restarts.over_at).execute(self.agent.directory)

    def _signalled(self, loop: asyncio.AbstractEventLoop) -> None:
        """Begin the final flush on the first signal, and exit at once on the second.

        The grace period starts here, because a busy event loop may learn of the signal much later.
        """
        self._count_down()
        now = time.monotonic()
        self.signalled_at = now if self.signalled_at is None else self.signalled_at
        again = now - self.signalled_at >= TOGETHER_SECONDS
        loop.call_soon_threadsafe(self._stop_now if again else self._stop)

    def _stop_now(self) -> None:
        self.report(Report("warning", "stopped_now", "a second signal: stopping without finishing the flush"))
        if why := self.last.verdict().why:
            self._report_unsafe(why)
        self._end_now()

    def _stop(self) -> None:
        """Start uploading unreplicated data before exit, after a signal or a preemption notice."""
        self._count_down()
        self.stopping.set()

    def _count_down(self) -> None:
        if self.over_at:
            return
        raise_priority(supervisor.is_supervised(os.environ))
        self.budget_seconds = self.preemption.budget_seconds()
        if self.restarts.over_at:
            self.budget_seconds = min(self.budget_seconds, seconds_until(self.restarts.over_at))
        self.over_at = time.monotonic() + self.budget_seconds
        reserve = min(END_SECONDS_MAX, max(END_SECONDS_MIN, self.budget_seconds * END_SHARE))
        end = threading.Timer(max(END_SECONDS_MIN, self.budget_seconds - reserve), self._time_is_over)
        end.daemon = True
        end.start()

    def _time_is_over(self) -> None:
        """Log the unreplicated artifacts and exit. Runs on a timer thread if the shutdown deadline is about to pass."""
        if self.telling.acquire(timeout=TELL_SECONDS) and not self.told:
            with contextlib.suppress(Exception):  # the event loop changes the core concurrently
                self._tell(self.agent.core.shutdown.exit_report(), self.last.verdict())
        self._end_now()

    def _end_now(self) -> None:
        """Exit without cleanup. All accepted data is in the WAL, and the provider does not extend its deadline."""
        logging.shutdown()
        os._exit(EXIT_UNSAFE if self._is_unsafe() else 0)

    def _is_unsafe(self) -> bool:
        try:
            return not self.last.verdict().safe
        except RuntimeError, sqlite3.Error:  # the event loop changes the evidence while this thread reads it
            return True

    async def _end_without_disk(self) -> None:
        """Exit if the manifest stays unreadable, because nothing can be flushed or closed properly without it."""
        while not self.agent.manifest_health.too_long():
            await next_poll(DISK_SECONDS)
            await self.agent.manifest_health.probe(writes=self.agent.core.acceptance.healthy)
        then = "start the agent again when the disk works; all accepted data is on it"
        self.report(Report("error", "ended", f"the disk of {self.agent.directory} fails: {then}"))
        logging.shutdown()
        os._exit(EXIT_UNSAFE)

    def _reload(self) -> None:
        """Reload the hosts file and the certificates. If they are invalid, log the error and keep the old ones."""
        self.notifier.reloading()
        path = self.agent.directory / HOSTS_FILE_NAME
        try:
            _, fleet = load_node(self.agent.directory)
            if fleet.cluster != self.agent.fleet.cluster:
                raise StartupError(
                    f"{path} is for cluster {fleet.cluster}, but this node is in {self.agent.fleet.cluster}"
                )
            self.agent.contexts.reload()  # this node may have become an issuer
            self.agent.change_fleet(fleet)
        except (ConfigError, StartupError, IdentityError, OSError) as error:
            self.report(Report("error", "not_reloaded", f"the previous hosts file stays in force: {error}"))
        else:
            but = ", except for the settings named above" if self.agent.not_applied() else ""
            self.report(Report("info", "reloaded", f"{path} is in force{but}"))
        self.notifier.ready()

    async def _leave(self) -> int:
        self.notifier.stopping("uploading the data at risk")
        self.notifier.extend_timeout(self.budget_seconds + 5)
        self.report(Report("info", "leaving", f"uploading the data at risk for at most {self.budget_seconds:g} s"))
        machine_goes = await self.preemption.machine_goes()
        result = await self.last.leave(seconds_until(self.over_at), machine_goes)
        verdict = self.last.verdict()
        self._tell(result, verdict)
        return 0 if verdict.safe else EXIT_UNSAFE

    def _tell(self, result: Exit, verdict: Verdict) -> None:
        with self.telling:
            self.told = True
            self._log_result(result, verdict)

    def _log_result(self, result: Exit, verdict: Verdict) -> None:
        reasons = self.last.reasons(verdict, but=result.unsafe)
        if not reasons and (note := self.last.only_copy()):
            self.report(Report("info", "only_copy", note))
            if not verdict.safe:
                return
        self._report_unsafe(*reasons)
        if result.farewell is not None:
            self.report(Report("info", "farewell", describe_farewell(result.farewell)))
        if verdict.safe:
            or_outside = " or verified in a bucket" * bool(self.agent.external.buckets.each)
            self.report(Report("info", "left", f"everything accepted here is durable on other nodes{or_outside}"))
            if verdict.ephemeral_only:
                said = f"{verdict.ephemeral_only} artifacts have copies on ephemeral nodes only"
                self.report(Report("warning", "ephemeral_only", said))
        if result.farewell is not None and result.farewell.named:
            self._report_unsafe(*map(describe_unsafe, result.farewell.named))
        else:
            self._report_unsafe(*(f"{record.name} ({record.size} bytes) is not durable" for record in result.unsafe))

    def _report_unsafe(self, *reasons: str) -> None:
        for reason in reasons:
            self.report(Report("error", "unsafe", reason))
