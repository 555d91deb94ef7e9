"""Probes the health of the store without ever blocking the event loop.

A system call on a stalled mount (NFS, sshfs) can block for hours and cannot be cancelled. The probes therefore run on
a daemon thread of their own, which blocked disk threads cannot starve, and at most one probe runs at a time.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from node.peers.content.workers import Workers
from protocol.errors import Code, Reason
from storage.blobstore.store import Health

HANG_SECONDS = 3.0  # a probe is four system calls; a busy file server answers them well within this time


class StoreMonitor:
    """Tracks whether the storage mount is healthy. Use it on the event loop; `check` runs on its own thread."""

    def __init__(self, root: Path, check: Callable[[], Health]) -> None:
        self._root, self._check = root, check
        self._loop = asyncio.get_running_loop()
        self._running: asyncio.Future[None] | None = None
        self._began = 0.0  # when the running probe began, by the monotonic clock
        self._health = Health()
        self._thread = Workers("store-probe", 1, self._run)

    def close(self) -> None:
        self._thread.close()

    def hangs(self) -> bool:
        return self._running is not None and time.monotonic() - self._began >= HANG_SECONDS

    def health(self) -> Health:
        """Return the latest storage probe's result, or a "does not respond" error if the running one is overdue."""
        return self._hang() if self.hangs() else self._health

    async def probe(self, seconds: float) -> Health:
        """Run a fresh storage health probe. Returns a "does not respond" error if it takes longer than `seconds`."""
        if self.hangs():
            return self._hang()
        try:
            async with asyncio.timeout(seconds):
                if self._running is not None:
                    await asyncio.shield(self._running)
                await asyncio.shield(self._running or self._start())
        except TimeoutError:
            return self._hang()
        return self._health

    async def unless_hanging[T](self, work: Callable[[], Awaitable[T]], fallback: T) -> T:
        """Return the result of `work`, which reads the root, or `fallback` as soon as the root is found to hang."""
        if self.hangs():
            return fallback
        task = asyncio.ensure_future(work())
        try:
            while not (await asyncio.wait({task}, timeout=HANG_SECONDS / 10))[0]:
                if self.hangs():
                    return fallback
                if self._running is None:
                    self._start()
            return task.result()
        finally:
            task.cancel()

    def _hang(self) -> Health:
        return Health(
            Reason(
                Code.STORE_UNAVAILABLE, f"the root {self._root} does not respond: check its mount and its file server"
            )
        )

    def _start(self) -> asyncio.Future[None]:
        self._thread.add(self._check)
        self._running, self._began = self._loop.create_future(), time.monotonic()
        return self._running

    def _run(self, check: Callable[[], Health]) -> None:
        try:
            health = check()
        except Exception:  # the thread must stay for the next probe
            why = f"the store at {self._root} could not be checked"
            logging.getLogger("spore").exception("traceback: %s", why)
            health = Health(Reason(Code.STORE_UNAVAILABLE, f"{why}; see the agent's log"))
        with suppress(RuntimeError):  # the loop has closed
            self._loop.call_soon_threadsafe(self._finish, health)

    def _finish(self, health: Health) -> None:
        assert self._running is not None, "only a running probe finishes"
        finished, self._running, self._health = self._running, None, health
        finished.set_result(None)
