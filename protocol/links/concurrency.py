"""Decides how many requests run at once, from the throughput that they reach together.

A cloud's store limits each connection, S3 to about 90 MB/s, so a fast link needs dozens. On a slow link, more requests
only delay each other, and a crash loses more unfinished ones. So the limit grows by *trials*: it doubles, and returns
to its earlier value unless the throughput follows. For example, with 90 MB/s per connection on a link of 1 GB/s, the
trials of 8 and 16 succeed, and that of 32 fails.
"""

from collections import deque
from dataclasses import dataclass

from protocol.backoff import backoff

REQUESTS_MIN = 4  # a crash on a slow link loses only four parts
REQUESTS_MAX = 64  # 5.8 GB/s on S3, which is more than one interpreter encrypts
BYTES_PER_SECOND_PER_ADDED = 1 << 20  # a trial adds no more parts of 8 MiB than the link carries in eight seconds
GAIN_SHARE = 0.35  # of the gain that the added requests would bring on an unlimited link
TRIAL_SECONDS = 2.0  # a distant store needs this long for the handshakes and TCP's slow start
REST_SECONDS_MIN, REST_SECONDS_MAX = 0.5, 60.0  # after failed trials
OBSERVATIONS_MAX = 16  # the recent ones, whose mean is the throughput of the present limit
SLOW_SECONDS = 4.0  # the limit shrinks if the throughput stays below half for this long
THROTTLED_SECONDS = 1.0  # the rejections of requests that ran at the same time count once


@dataclass(frozen=True, slots=True)
class _Trial:
    earlier_limit: int
    needed_bytes_per_second: float
    ideal_bytes_per_second: float  # on an unlimited link
    ends_at: float


class Concurrency:
    """`limit` is the number of requests that may run. Times are monotonic seconds."""

    def __init__(self, least: int = REQUESTS_MIN, most: int = REQUESTS_MAX) -> None:
        """The limit begins at `least`, and only throttling takes it lower."""
        self.limit = least
        self._least = least
        self._most = most
        self._trial: _Trial | None = None
        self._failed_trials = 0
        self._rests_until = 0.0
        self._proven_bytes_per_second = 0.0  # the throughput that justified the present limit
        self._observations: deque[float] = deque(maxlen=OBSERVATIONS_MAX)  # since the limit has changed
        self._slow_since: float | None = None
        self._throttled_until = 0.0

    def observe(self, bytes_per_second: float, now: float) -> None:
        """Adapt to the throughput of a short period in which `limit` requests were running."""
        self._observations.append(bytes_per_second)
        usual = sum(self._observations) / len(self._observations)
        if self._trial is not None:
            ideal = self._trial.ideal_bytes_per_second
            self._judge(self._trial, min(usual, ideal), now)
            # New connections start slowly, and empty buffers on the way accept a burst that no trial could exceed.
            usual = min(max(usual, bytes_per_second), ideal)
        self._shrink_if_slow(bytes_per_second, now)
        if self._trial is None and self._slow_since is None and now >= self._rests_until:
            self._grow(usual, now)

    def observe_few(self, bytes_per_second: float, running: int, now: float) -> None:
        """Like `observe`, for a period with too little work for more requests. It starts no trial."""
        if self.limit < self._least and now >= self._rests_until:
            self._grow(bytes_per_second, now)
        self._shrink_if_slow(bytes_per_second * max(1, self.limit / running), now)

    def throttled(self, now: float) -> None:
        """Halve the limit, because the server has asked for fewer requests."""
        if now < self._throttled_until:
            return
        self._throttled_until = now + THROTTLED_SECONDS
        self._rests_until = self._throttled_until
        self._trial = None
        self._proven_bytes_per_second /= 2
        self._set_limit(max(1, self.limit // 2))

    def _set_limit(self, limit: int) -> None:
        self.limit = limit
        self._observations.clear()

    def _grow(self, bytes_per_second: float, now: float) -> None:
        if self.limit < self._least:
            self._set_limit(min(self._least, 2 * self.limit))
            return
        affordable = int(bytes_per_second // BYTES_PER_SECOND_PER_ADDED)
        added = min(self.limit, affordable, self._most - self.limit)
        if added:
            needed = bytes_per_second * (1 + GAIN_SHARE * added / self.limit)
            ideal = bytes_per_second * (1 + added / self.limit)
            self._trial = _Trial(self.limit, needed, ideal, now + TRIAL_SECONDS)
            self._set_limit(self.limit + added)

    def _judge(self, trial: _Trial, bytes_per_second: float, now: float) -> None:
        """End a trial early only while the trials succeed. On a link that has been full, an early gain is noise."""
        if self._failed_trials and now < trial.ends_at:
            return
        if bytes_per_second >= trial.needed_bytes_per_second:
            self._trial = None
            self._failed_trials = 0
            self._proven_bytes_per_second = bytes_per_second
        elif now >= trial.ends_at:
            self._trial = None
            self._failed_trials += 1
            self._rests_until = now + backoff(REST_SECONDS_MIN, REST_SECONDS_MAX, self._failed_trials)
            self._set_limit(trial.earlier_limit)

    def _shrink_if_slow(self, bytes_per_second: float, now: float) -> None:
        """Follow a link that has become slower, or a rate limit that a user has just set."""
        if self.limit <= self._least or bytes_per_second >= self._proven_bytes_per_second / 2:
            self._slow_since = None
        elif self._slow_since is None:
            self._slow_since = now
        elif now >= self._slow_since + SLOW_SECONDS:
            share = bytes_per_second / self._proven_bytes_per_second
            self._set_limit(max(self._least, int(self.limit * share)))
            self._proven_bytes_per_second = bytes_per_second
            self._slow_since = None
            self._trial = None
