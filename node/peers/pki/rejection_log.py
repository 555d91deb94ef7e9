"""Logs rejected peers with a rate limit, so that an unauthenticated client cannot fill the disk."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from protocol.effects import Report
from protocol.links.tables import forget_oldest
from protocol.log_events import LogEvent

REPEAT_SECONDS = 60.0  # one line a minute per reason and peer is noticeable without flooding the log
REMEMBERED_MAX = 1_024  # (reason, peer) pairs; a scan from more addresses is only logged more often
_QUIET = frozenset({"closed", "timeout"})  # logged as info: port scanners and load balancers cause these all day


@dataclass(slots=True)
class _Logged:
    at: float
    suppressed: int = 0


class RefusalLog:
    """Logs at most one rejection a minute per reason and peer. Thread-safe."""

    def __init__(self, report: Callable[[Report], None], *, clock: Callable[[], float]) -> None:
        """`clock` must be monotonic."""
        self._report = report
        self._clock = clock
        self._lock = threading.Lock()
        self._logged: dict[tuple[str, str], _Logged] = {}

    def refused(self, reason: str, peer: str, message: str) -> None:
        """Log a rejection. `peer` is a node, or an address without the port, which changes at each attempt."""
        key = reason, peer
        with self._lock:
            now = self._clock()
            last = self._logged.get(key)
            if last is not None and now - last.at < REPEAT_SECONDS:
                last.suppressed += 1
                return
            self._logged.pop(key, None)
            self._logged[key] = _Logged(now)
            forget_oldest(self._logged, REMEMBERED_MAX)
        more = f" ({last.suppressed} more like it since the last line)" if last and last.suppressed else ""
        level = "info" if reason in _QUIET else "warning"
        event = cast(LogEvent, f"refused-{reason}")
        self._report(Report(level, event, f"peer {peer}: {message}{more}"))
