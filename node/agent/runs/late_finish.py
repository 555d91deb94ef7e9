"""Marks a run as finished if its command succeeded, and its last snapshot became durable only after `spore run` ended.

`succeeded.json` in the data directory has the attempts that wait for this, so that they outlast a restart.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from node.agent.runs.leases import RunLeases, Tenure
from node.base.host.atomic_files import replace_file
from node.base.ipc.errors import ApiError
from node.base.ipc.runs import DIRECTORY, FINISHED, INTERRUPTED, RUNNING, UNSAFE
from node.capture.watch.registry import Registration
from node.context.polling import next_poll
from node.saves import attempts
from node.saves.conclusions import Unconcluded
from protocol.effects import Report
from protocol.errors import Reason
from protocol.streams.order import snapshots_of
from protocol.streams.summary import snapshot_id
from protocol.values import Record, text_in
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.capture.watch.service import Watches
    from node.context.context import AgentContext

FILE_NAME = "succeeded.json"
POLL_SECONDS = 1.0
CONFIRM_SECONDS = 10.0  # for the holders; the next pass asks them again

Confirm = Callable[[Record, float], Awaitable[Reason]]  # see `node.agent.safety.repair.confirm_late`


@dataclass(slots=True)
class Success:
    """An attempt whose command succeeded."""

    token: str
    path: str = ""  # of its first directory
    snapshots: dict[str, str] = field(default_factory=dict)  # by watch; "" until one has all files of its directory


class LateFinishes:
    """Tracks the successful attempts of this node until their leases have another end, or another writer."""

    def __init__(
        self, context: AgentContext, runs: RunLeases, watches: Watches, is_durable: Callable[[Record], bool]
    ) -> None:
        self._context, self._runs, self._watches, self._is_durable = context, runs, watches, is_durable
        self._successes: dict[str, Success] = {}  # by run
        self._saving = asyncio.Lock()

    async def note(self, watch: Registration, index: Record | None) -> None:
        """Note the snapshot that a successful command left in a directory, or None if it lacks some files."""
        run = _run_of(watch.name)
        lease = self._runs.lease(run)
        if lease is None or lease.origin != self._context.node or self._runs.state(lease) != RUNNING:
            return
        token = text_in(lease.meta, "token")
        if run not in self._successes or self._successes[run].token != token:
            names = (name for name in self._watches.active if _run_of(name) == run)
            self._successes[run] = Success(token, snapshots=dict.fromkeys(names, ""))
        success = self._successes[run]
        success.snapshots[watch.name] = snapshot_id(index) if index else ""
        if watch.name == run:
            success.path = watch.path
        await self._save()

    async def follow(self, confirm: Confirm) -> None:
        self._successes = await asyncio.to_thread(self._load) | self._successes
        while True:
            await next_poll(POLL_SECONDS)
            for run, success in list(self._successes.items()):
                state = self._runs.state_of_attempt(run, success.token)
                if state in (UNSAFE, INTERRUPTED):
                    with suppress(ApiError, StoreError):  # the next pass tries again
                        await self._finish(run, success, confirm)
                elif state != RUNNING and self._successes.get(run) is success:
                    del self._successes[run]
                    await self._save()

    def _result(self, run: str, success: Success) -> Record | None:
        """Return the run's last snapshot if those of all its directories are durable, and nothing has replaced them."""
        result = None
        for name, snapshot in success.snapshots.items():
            current = next(iter(snapshots_of(self._context.core.streams, name)), None)
            if current is None or snapshot_id(current) != snapshot or not self._is_durable(current):
                return None
            if name == run:
                result = current
        return result

    async def _finish(self, run: str, success: Success, confirm: Confirm) -> None:
        if self._result(run, success) is None:
            return
        if await asyncio.to_thread(attempts.is_live, self._context.directory, run, success.path):
            return  # `spore run` was only suspended, and ends the run itself
        if (await asyncio.to_thread(Unconcluded.read, Path(success.path), self._context.directory)).blocks_verdict:
            return  # no watch has its saves outside --dir
        for name in list(success.snapshots):
            for index in snapshots_of(self._context.core.streams, name)[:1]:
                if await confirm(index, CONFIRM_SECONDS):
                    return
        result = self._result(run, success)
        if result is None or self._runs.state_of_attempt(run, success.token) not in (UNSAFE, INTERRUPTED):
            return
        watches = [watch for name, watch in self._watches.active.items() if name in success.snapshots]
        tenure = self._runs.tenures[run] = Tenure(success.token, 0)
        why = await self._runs.conclude(run, result)
        if why or self._result(run, success) != result or not self._runs.state_of_attempt(run, success.token):
            if self._runs.tenures.get(run) is tenure:
                del self._runs.tenures[run]
            return
        await self._runs.end(run, success.token, FINISHED, 0)
        self._context.report(Report("info", "run_finished", f"{run} has finished, because its files are safe now"))
        for watch in watches:
            if self._watches.active.get(watch.registration.name) is watch:
                await self._watches.unwatch(watch.registration.name, 0)

    def _load(self) -> dict[str, Success]:
        """Without a readable file, the runs stay unsafe, and the same line continues them."""
        try:
            rows = json.loads((self._context.directory / FILE_NAME).read_bytes())
            return {run: Success(row["token"], row["path"], dict(row["snapshots"])) for run, row in rows.items()}
        except OSError, ValueError, TypeError, KeyError, AttributeError:
            return {}

    async def _save(self) -> None:
        async with self._saving:
            content = json.dumps({run: asdict(success) for run, success in self._successes.items()})
            with suppress(OSError):  # the attempt is then known until the agent stops
                await asyncio.to_thread(replace_file, self._context.directory / FILE_NAME, content.encode())


def _run_of(watch: str) -> str:
    return watch.partition(DIRECTORY)[0]
