"""Finds the versions that have just passed their kind's `expire_after`. `rules` decides whether they are dropped.

The manifest has an index by kind and time, so the work does not depend on the number of kept versions. All nodes find a
version in the same second, so their manifests hardly differ.
"""

from math import inf

from protocol.catalog import Dated
from protocol.clock import DATED_MS_MIN
from protocol.context import Context
from protocol.fleet import Kind
from protocol.names import folder_name

OLDEST = Dated(DATED_MS_MIN, -1, "")  # an earlier time is unknown, and never expires
ROUNDING_MS = 1_000  # the timestamp of a scanned file has whole seconds
REPEAT_MS = 60_000  # retention may have kept an expired version, such as the newest checkpoint of a series


def lifetime_ms(kind: Kind | None) -> float:
    """Return a kind's `expire_after`. It is infinite if the kind has none or is unknown."""
    if kind is None or kind.expire_after_seconds is None:
        return inf
    return kind.expire_after_seconds * 1000


class Expiry:
    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self._after: dict[str, Dated] = {}  # the last version that was found below each prefix
        self._repeat_ms = 0

    def take_due(self, limit: int) -> list[str]:
        """Return the names of the next expired versions, at most `limit` of each kind's files and directories."""
        now_ms = self.ctx.now_ms
        names = []
        for kind in self.ctx.fleet.kinds:
            if kind.expire_after_seconds is None:
                continue
            before_ms = now_ms - int(kind.expire_after_seconds * 1000) - ROUNDING_MS
            for prefix in (kind.name, folder_name(kind.name)):
                for version in self.ctx.catalog.oldest(prefix, self._after.get(prefix, OLDEST), before_ms, limit):
                    self._after[prefix] = version
                    names.append(version.name)
        if len(names) < limit and now_ms >= self._repeat_ms:
            self._repeat_ms = now_ms + REPEAT_MS
            self._after.clear()
        return names
