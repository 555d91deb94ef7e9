"""`sync`: move now what would else move in its own time, or not at all."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from glob import escape

from spore.connection import Connection, Limit, Location, call, checked
from spore.errors import NotFound, Refused
from spore.looking import listed
from spore.pins import NOT_HERE, Pins
from spore.responses import why_code
from spore.values import JsonObject, NotMoved, Progress, Synced, Told, made

SUMS = ("moved", "moved_bytes", "there", "there_bytes", "left_count")


def sync(
    names: str | Sequence[str] | None = None,
    *,
    configuration: str | None = None,
    kind: str | None = None,
    to: str | Sequence[str] = (),
    priority: str | None = None,
    timeout: float | None = None,
    progress: Told | None = None,
    directory: Location | None = None,
) -> Synced:
    """Bring a copy of each artifact to the nodes `to`; without any, send what this node owes and fetch what it lacks.

    Everything, or only `names` (whole names, globs, or last parts such as `best.pth`), or what has a `configuration` in
    its name; `kind` narrows each. `priority` is low, normal, high or critical. What does not lie here, each node
    fetches from a holder, with the priority of its kind. What was not done after `timeout` seconds is in the result,
    which is false then.
    """
    if names is not None and configuration is not None:
        raise Refused("names and configuration= both say what to sync; give one of them")
    limit, nodes = Limit(timeout), [to] if isinstance(to, str) else list(dict.fromkeys(to)) or [""]
    words = [names] if isinstance(names, str) else names

    def work(agent: Connection) -> Synced:
        globs = [_glob(kind, configuration)] if words is None else _globs(agent, words, kind)
        asked = [{"glob": glob, "to": node, "priority": priority} for glob in globs for node in nodes]
        return _Sync(agent, limit, pins, progress).of(asked)

    with closing(Pins(directory, limit)) as pins:
        return call(directory, work, limit)


def _glob(kind: str | None, configuration: str | None) -> str | None:
    if configuration == "":
        raise Refused("configuration= is empty; name one, such as hex8_2p, or leave it out")
    below = f"*{escape(configuration)}*" if configuration else "*"
    return f"{escape(kind)}/{below}" if kind else below if configuration else None


def _globs(agent: Connection, words: Sequence[str], kind: str | None) -> list[str]:
    """Nothing moves unless each of the words means something."""
    found: dict[str, None] = {}
    for word in words:
        rows = listed(agent, word if "/" in word else f"*/{word}")
        names = [row["name"] for row in rows if kind in (None, row["kind"])]
        if not names:
            raise NotFound(f"no {kind or 'artifact'} is named like {word}; spore.ls() lists them")
        found |= dict.fromkeys([word] if "/" in word and not kind else map(escape, names))
    return list(found)


class _Sync:
    """The account of one attempt."""

    def __init__(self, agent: Connection, limit: Limit, pins: Pins, progress: Told | None) -> None:
        self._agent, self._limit, self._pins, self._progress = agent, limit, pins, progress
        self._sums = dict.fromkeys(SUMS, 0)
        self._left: list[NotMoved] = []
        self._total_bytes = 0

    def of(self, asked: list[JsonObject]) -> Synced:
        results = self._results(asked)
        for result in results.values():
            self._sums = {name: self._sums[name] + result[name] for name in SUMS}
        for index, result in sorted(results.items()):
            self._complete(asked[index], result)
        return made(Synced, self._sums, left=tuple(self._left))

    def _results(self, asked: list[JsonObject]) -> dict[int, JsonObject]:
        """What this node can send itself."""
        results, done = {}, 0
        seen: dict[int, tuple[int, int]] = {}
        for index, line in self._agent.several("sync", asked, lambda: {"timeout_seconds": self._limit.left()}):
            row = checked(line).get("answer", {})
            if row.get("result"):
                results[index] = row
            elif row:
                before, seen[index] = seen.get(index, (0, 0)), (row["bytes"], row["bytes_total"])
                done += row["bytes"] - before[0]
                self._total_bytes += row["bytes_total"] - before[1]
                self._tell(asked[index], done, row["why"], why_code(row))
        return results

    def _complete(self, request: JsonObject, result: JsonObject) -> None:
        """What lies elsewhere. A result names a thousand at most, so it is asked for again while those arrive."""

        def waits(why: str) -> None:
            self._tell(request, self._sums["moved_bytes"] + self._sums["there_bytes"], why, why and "in_progress")

        while True:
            left = [made(NotMoved, each, to=request["to"]) for each in result["left"]]
            far = [each for each in left if each.why_code == NOT_HERE]
            failed = list(self._arrivals(far, waits)) if far else []
            if result["left_count"] == len(left) or len(failed) == len(far) or time.monotonic() > self._limit.until:
                self._left += [*(each for each in left if each.why_code != NOT_HERE), *failed]
                return
            expected = result["left_count"] - len(far) + len(failed)
            *_, result = self._agent.rows("sync", **request, timeout_seconds=self._limit.left())
            self._sums["left_count"] += result["left_count"] - expected

    def _arrivals(self, far: list[NotMoved], waits: Callable[[str], None]) -> Iterator[NotMoved]:
        """Counts what arrives, and gives the others."""
        for each in self._pins.bring(self._agent, far, waits):
            if each.why:
                yield each
            else:
                for name, more in (("moved", 1), ("moved_bytes", each.size), ("left_count", -1)):
                    self._sums[name] += more
                waits("")

    def _tell(self, request: JsonObject, done: int, why: str, code: str) -> None:
        if self._progress:
            self._progress(Progress("syncing", request["glob"] or "*", done, self._total_bytes, why, code))
