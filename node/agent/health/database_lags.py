"""Collects the lags of the databases in the root and in watched directories, for `status`, `doctor` and alerts."""

import asyncio
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from node.capture.live.advice import JournalUse, advice_for, journal_use
from node.context.polling import next_poll
from node.sqlite.header import HEADER_BYTES
from node.sqlite.snapshot import open_beside_copies
from protocol.alerts.lag import DatabaseLag, LagReport
from protocol.streams.summary import stream_of

if TYPE_CHECKING:
    from node.backup.scheduler import BackupScheduler
    from node.capture.live.files import LiveFiles
    from node.capture.watch.service import Watches
    from node.context.context import AgentContext

SAMPLE_SECONDS = 2.0
SAMPLE_LIFE_SECONDS = 10.0  # covers the upload after a slow read, so that the advice does not alternate


class _Sample(NamedTuple):
    use: JournalUse | None = None
    taken_at: float = 0.0


class DatabaseLags:
    """Runs on the event loop. Only `follow` touches a file, so a hung disk delays no request."""

    def __init__(self, context: AgentContext, live: LiveFiles, watches: Watches, backups: BackupScheduler) -> None:
        self._context = context
        self._live = live
        self._watches = watches
        self._backups = backups
        self._report = LagReport()
        self._samples: dict[str, _Sample] = {}  # by name, for the databases in the root that were read late

    async def follow(self) -> None:
        """Keep sampling how each database with overdue commits uses its journal."""
        while True:
            await next_poll(SAMPLE_SECONDS)
            now = time.monotonic()
            oldest = now - SAMPLE_LIFE_SECONDS
            self._samples = {name: sample for name, sample in self._samples.items() if sample.taken_at > oldest}
            for name in self._live.overdue():
                await self._sample(name, now)

    async def _sample(self, name: str, now: float) -> None:
        path = self._context.ingestor.databases.paths().get(name)
        if path is None:  # a log
            return
        earlier = self._samples.get(name, _Sample())
        with suppress(OSError):  # the follower reports it
            use = await asyncio.to_thread(_read_use, f"{self._context.store.root}/{path}", earlier.use)
            self._samples[name] = _Sample(use, now)

    def alert_text(self) -> str:
        """Return what the senders of alerts should know now, or ""."""
        self._report.update(self._context.core.streams, self.current(), bool(self._backups.buckets.each))
        return self._report.text

    def current(self) -> list[DatabaseLag]:
        return self._in_root() + self._in_watches()

    def _in_root(self) -> list[DatabaseLag]:
        context = self._context
        paths = context.ingestor.databases.paths()
        lags = []
        for name, seconds in self._live.lags().items():
            kind = context.fleet.kind_of(name)
            if kind is None or name not in paths:
                continue
            is_streamed = self._live.follows(paths[name])
            whole_seconds = context.core.ctx.routing.auto_sync_interval_seconds
            interval_seconds = kind.max_lag_or(0.0) if is_streamed else whole_seconds
            advice = advice_for(self._samples.get(name, _Sample()).use)
            lags.append(DatabaseLag(name, seconds, interval_seconds, advice))
        return lags

    def _in_watches(self) -> list[DatabaseLag]:
        core = self._context.core
        now = time.monotonic()
        lags = []
        for name, watch in self._watches.active.items():
            for path, database in watch.lags.databases.copy().items():
                seconds = database.lag.seconds(now, core.streams.is_durable)
                is_read_late = database.lag.unread_seconds(now) > seconds / 2
                advice = advice_for(database.use if is_read_late else None)
                interval_seconds = core.ctx.routing.snapshot_seconds_min
                lags.append(DatabaseLag(f"{stream_of(name)}/{path}", round(seconds, 1), interval_seconds, advice))
        return lags


def _read_use(path: str, earlier: JournalUse | None) -> JournalUse:
    with open_beside_copies(path) as (fd, _):
        return journal_use(os.pread(fd, HEADER_BYTES, 0), os.path.exists(f"{path}-wal"), earlier)
