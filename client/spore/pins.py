"""Copies for another node of what this one does not hold, as a coordinator asks for them.

An agent sends only its own bytes. So the name is pinned to that node, which then fetches it from any holder, and the
pin is taken back.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from glob import escape

from spore.connection import TICK_SECONDS, Connection, Limit, Location, abandoned, call, pause
from spore.errors import NotFound, Refused, SporeError, TimedOut
from spore.responses import error_code, why_code
from spore.values import JsonObject, NotMoved

NOT_HERE = "file_missing"  # the `why_code` of a sync for an artifact that this node does not hold
# How far a fetch is, only the two nodes know. One that takes longer than both of these together is not waited for.
PATIENCE_SECONDS = 120.0
SLOWEST_BYTES_PER_SECOND = 1e6
REST = 3  # times as long as a look took, before the next: the agent has other work
UNPIN_SECONDS = 10.0  # for an agent that is away


class Pins:
    """Of one call. They outlast a restart of the agent, so that its pins are not taken for the user's then."""

    def __init__(self, directory: Location | None, limit: Limit) -> None:
        self._directory, self._limit = directory, limit
        self._pins: set[tuple[str, str]] = set()

    def bring(self, agent: Connection, far: list[NotMoved], waits: Callable[[str], None]) -> Iterator[NotMoved]:
        """Each of these once it has ended; without a `why` if it has arrived."""
        peers = {peer["node"]: peer for peer in agent.ask("peers")}
        pending = []
        for each in far:
            if failed := self._begin(agent, each, peers):
                yield failed
            else:
                pending.append(each)
        yield from self._watch(agent, pending, waits)

    def _begin(self, agent: Connection, each: NotMoved, peers: dict[str, JsonObject]) -> NotMoved | None:
        """Why it cannot come, if that is known."""
        try:
            pinned = agent.ask("plan", name=each.name).get("pinned")
            if pinned is None:  # an older agent: a pin of the user's would be taken for ours
                return each
            if not any(holder["state"] == "alive" for holder in agent.ask("where", name=each.name)["holders"]):
                return replace(each, why="no node that is up holds it", why_code="unavailable")
            if not peers[each.to]["accepting"]:
                why = f"{each.to} accepts no replicas: it is excluded or drained, or its disk is at its cap"
                return replace(each, why=why, why_code="peer_not_accepting")
            if each.to not in pinned:
                self._pins.add((each.name, each.to))
                agent.ask("pin", name=each.name, node=each.to)
        except (Refused, NotFound) as error:
            return replace(each, why=str(error), why_code=error.code)
        return None

    def _watch(self, agent: Connection, pending: list[NotMoved], waits: Callable[[str], None]) -> Iterator[NotMoved]:
        arrived_at = time.monotonic()
        while pending:
            began, still = time.monotonic(), []
            asked = [{"glob": escape(each.name), "to": each.to, "timeout_seconds": TICK_SECONDS} for each in pending]
            for index, line in agent.several("sync", asked):
                row = line.get("answer", {})
                left = (row.get("left") or [{"why": ""}])[0]
                why, code = (line["error"], error_code(line)) if "error" in line else (left["why"], why_code(left))
                if code in (NOT_HERE, TimedOut.code):
                    still.append(pending[index])
                elif why or row.get("result"):
                    arrived_at = time.monotonic()
                    yield replace(pending[index], why=why, why_code=code)
            pending, now = still, time.monotonic()
            patience = PATIENCE_SECONDS + sum(each.size for each in pending) / SLOWEST_BYTES_PER_SECOND
            if now > min(self._limit.until, arrived_at + patience):
                break
            if pending:
                waits(f"{pending[0].name}: {pending[0].to} fetches it from a holder")
                pause(max(TICK_SECONDS, REST * (now - began)))
        for each in pending:
            why = f"not done in time: {each.to} has not fetched it; `spore status` there says why"
            yield replace(each, why=why, why_code=TimedOut.code)

    def close(self) -> None:
        """Also when the task was cancelled."""
        asked = [{"name": name, "node": node, "pinned": False} for name, node in sorted(self._pins)]
        before = abandoned.set(lambda: False)
        try:
            with suppress(SporeError):  # a pin that stays loses nothing
                if asked:
                    call(self._directory, lambda agent: list(agent.several("pin", asked)), Limit(UNPIN_SECONDS))
        finally:
            abandoned.reset(before)
