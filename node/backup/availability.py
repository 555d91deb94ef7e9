"""Tracks whether this node can use one bucket. A probe distinguishes an outage from a problem with one version."""

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from node.backup.backlog import within
from node.backup.store_limits import weaknesses
from node.objectstore.values import BucketDeniedError, BucketError, BucketUnavailableError, BucketUnusableError
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, reason_of

if TYPE_CHECKING:
    from node.backup.sending import BucketIo

PROBE_SECONDS_MIN = 1.0  # between probes, however many requests fail
PROBE_SECONDS_MAX = 30.0  # between the probes of an unreachable bucket
AWAITED_PROBE_SECONDS_MAX = 2.0  # the same, while a user waits


class Availability:
    """The state of one bucket. `trouble` says why this node cannot use it, and `usable` is set while it can."""

    def __init__(self, url: str, report: Callable[[Report], None]) -> None:
        self.trouble = NO_REASON
        self.usable = asyncio.Event()
        self.was_refused = False  # at the last probe, the bucket was missing or denied access
        self.refuses = False  # like `was_refused`, but false while a request waits for a new probe
        self.awaited_versions = 0  # for which users wait now
        self._url = url
        self._report = report
        self._probe_requested = asyncio.Event()

    async def probe(self, sending: BucketIo, on_usable: Callable[[bool], None]) -> None:
        """Probe the bucket at the start, after each failed request, and repeatedly during an outage.

        `on_usable` is called after each successful probe, with whether it has ended an outage.
        """
        pause_seconds = PROBE_SECONDS_MIN
        has_warned = False
        while True:
            try:
                features = await sending.probe()
                if not has_warned:
                    for warning in weaknesses(self._url, features):
                        self._report(warning)
                has_warned = True
                has_recovered = self._mark_usable()
                on_usable(has_recovered)
                pause_seconds = PROBE_SECONDS_MIN
            except BucketError as error:
                self._mark_unusable(error)
                self.was_refused = isinstance(error, BucketDeniedError | BucketUnusableError)
                self.refuses = self.was_refused
                cap_seconds = AWAITED_PROBE_SECONDS_MAX if self.awaited_versions else PROBE_SECONDS_MAX
                pause_seconds = min(2 * pause_seconds, cap_seconds)
            self._probe_requested.clear()
            await asyncio.sleep(PROBE_SECONDS_MIN)
            await within(self._probe_requested, None if self.usable.is_set() else pause_seconds)

    def on_error(self, problem: Exception) -> None:
        """Have the bucket probed after a failed request, and suspend uploads if it is unusable."""
        if isinstance(problem, BucketUnavailableError | BucketUnusableError):
            self._mark_unusable(problem)
        if isinstance(problem, BucketError):
            self._probe_requested.set()

    def probe_soon(self) -> None:
        """Probe an unusable bucket for a user's request, because the user may have removed the cause."""
        self.refuses = False
        self._probe_requested.set()

    def close(self) -> None:
        """Mark the bucket as refusing, so that the callers that poll its state give up."""
        self.trouble = Reason(Code.CANCELLED, "the bucket's configuration changed; try again")
        self.refuses = True

    def _mark_unusable(self, problem: Exception) -> None:
        if not self.trouble:
            self._report(Report("error", "external_failed", f"{problem}; spore keeps retrying"))
        self.trouble = reason_of(problem)
        self.usable.clear()

    def _mark_usable(self) -> bool:
        """Return whether this ends an outage."""
        self.usable.set()
        if not self.trouble:
            return False
        self._report(Report("info", "external_back", f"{self._url} can be used again"))
        self.trouble = NO_REASON
        self.refuses = False
        self.was_refused = False
        return True
