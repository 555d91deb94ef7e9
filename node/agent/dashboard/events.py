"""The recent events of the dashboard, with each repeated one shown once."""

import re

from node.base.ipc.interface import JsonObject
from protocol.links.tables import forget_oldest

EVENTS_MAX, MESSAGE_CHARACTERS_MAX = 40, 400
# A number or an id that is a word of its own, or a remark in parentheses. The digits in `gpu-1` are part of a name.
_VARYING = re.compile(r"(?<![\w./-])(?:[0-9][0-9.,]*|[0-9a-f]{8,}(?:/[0-9a-f]+)?)(?![\w/-])|\([^()]*\)")


class RecentEvents:
    """Keeps the newest of the events that differ only in numbers, with their `count` and the time of the first."""

    def __init__(self) -> None:
        self._by_pattern: dict[tuple[str, str, str], JsonObject] = {}  # oldest first

    def add(self, event: JsonObject) -> None:
        if event["level"] == "debug":
            return
        message = event["message"][:MESSAGE_CHARACTERS_MAX]
        pattern = (event["level"], event["event"], _VARYING.sub("", message))
        earlier = self._by_pattern.pop(pattern, {"count": 0, "since": event["at"]})
        repeats = {"count": earlier["count"] + 1, "since": earlier["since"]}
        self._by_pattern[pattern] = {**event, "message": message, **repeats}
        forget_oldest(self._by_pattern, EVENTS_MAX)

    def listed(self) -> list[JsonObject]:
        return list(self._by_pattern.values())

    def clear(self) -> None:
        self._by_pattern.clear()
