"""Estimates the uplink rate: the configured limit, corrected by measurement.

During a busy period the rate has two bounds: the acknowledged bytes, and those plus the bytes in flight, each divided
by the elapsed time. The estimate is the limit, clamped to these bounds. Single transfers are not measured, because they
share the link.
"""

from dataclasses import dataclass, field

SEEN_MS_MIN = 500  # a shorter period measures round trips and fsyncs instead of the link
SEEN_MS_MAX = 10_000  # older measurements are discarded, because links change
SEEN_BYTES_MIN = 256 << 10
UPLOADS_MAX = 10_000  # bounds memory; more uploads are never open at once


@dataclass(slots=True)
class Uplink:
    """One node's uplink estimate. `outbound` reports the start and end of each upload."""

    _under_way: dict[int, int] = field(default_factory=dict)  # bytes, by transfer
    _since_ms: int = 0
    _delivered: int = 0  # bytes acknowledged since `_since_ms`
    _broken: int = 0  # bytes of failed uploads, some of which were sent
    _seen: int | None = None  # the lower bound from the last busy period

    def started(self, transfer: int, size_bytes: int, now_ms: int) -> None:
        if not self._under_way:
            self._begin(now_ms)
        if len(self._under_way) < UPLOADS_MAX:
            self._under_way[transfer] = size_bytes

    def delivered(self, transfer: int, size_bytes: int, now_ms: int) -> None:
        """Count an upload whose receipt has arrived."""
        if self._under_way.pop(transfer, None) is None:
            return
        self._delivered += size_bytes
        elapsed_ms = now_ms - self._since_ms
        if elapsed_ms > 0 and self._delivered >= SEEN_BYTES_MIN:
            self._seen = self._delivered * 1000 // elapsed_ms
        if elapsed_ms > SEEN_MS_MAX:
            self._begin(now_ms)

    def ended(self, transfer: int) -> None:
        """Count an upload that failed or was abandoned."""
        self._broken += self._under_way.pop(transfer, 0)

    def measured_rate(self) -> int | None:
        """Return the bytes per second that the last busy period has at least delivered, if there was one."""
        return self._seen

    def rate(self, limit_bytes_per_second: int | None, now_ms: int) -> int | None:
        """Return bytes per second, at least 1, or None if there is neither a limit nor a measurement."""
        rate = self._seen if limit_bytes_per_second is None else limit_bytes_per_second
        elapsed_ms = now_ms - self._since_ms
        if rate is not None and self._under_way and elapsed_ms >= SEEN_MS_MIN:
            most = (self._delivered + self._broken + sum(self._under_way.values())) * 1000 // elapsed_ms
            rate = min(max(rate, self._delivered * 1000 // elapsed_ms), most)
        return None if rate is None else max(1, rate)

    def _begin(self, now_ms: int) -> None:
        self._since_ms, self._delivered, self._broken = now_ms, 0, 0
