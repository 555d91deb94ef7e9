"""Lets `sync` copy an artifact that this node does not hold to another node, as a coordinator needs.

An agent can upload only what it holds. The client therefore pins the artifact to the target node, which downloads it
from any holder, and then removes the pin.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from glob import escape

from spore.connection import TICK_SECONDS, Connection, Deadline, Location, call, cancelled, pause
from spore.errors import NotFound, Refused, SporeError, TimedOut
from spore.responses import error_code, why_code
from spore.values import JsonObject, NotMoved

NOT_HERE = "file_missing"  # the `why_code` of a sync for an artifact that this node does not hold
# This node cannot see the progress of such a download. It stops waiting if nothing arrives within this timeout plus the
# time that the pending bytes take at the slowest rate.
STALL_SECONDS = 120.0
SLOWEST_BYTES_PER_SECOND = 1e6
POLL_BACKOFF = 3  # sleep this many times as long as a poll took, to limit the load on the agent
UNPIN_SECONDS = 10.0  # how long to wait for an agent that is down


class Pins:
    """The pins of one `sync` call. It outlives agent restarts, so a retry does not mistake them for the user's."""

    def __init__(self, directory: Location | None, limit: Deadline) -> None:
        self._directory, self._limit = directory, limit
        self._pins: set[tuple[str, str]] = set()

    def transfer(self, agent: Connection, remote: list[NotMoved], on_wait: Callable[[str], None]) -> Iterator[NotMoved]:
        """Pin each artifact to its target, and yield it when it fails or arrives. `why` is empty if it arrived."""
        peers = {peer["node"]: peer for peer in agent.ask("peers")}
        pending = []
        for each in remote:
            if failed := self._begin(agent, each, peers):
                yield failed
            else:
                pending.append(each)
        yield from self._watch(agent, pending, on_wait)

    def _begin(self, agent: Connection, each: NotMoved, peers: dict[str, JsonObject]) -> NotMoved | None:
        """Pin one artifact and return None, or return it with the reason why it cannot arrive."""
        try:
            pinned = agent.ask("plan", name=each.name).get("pinned")
            if pinned is None:  # an older agent does not list pins, so this call could remove one of the user's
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

    def _watch(self, agent: Connection, pending: list[NotMoved], on_wait: Callable[[str], None]) -> Iterator[NotMoved]:
        arrived_at = time.monotonic()
        while pending:
            began, still = time.monotonic(), []
            asked = [{"glob": escape(each.name), "to": each.to, "timeout_seconds": TICK_SECONDS} for each in pending]
            for index, line in agent.pipeline("sync", asked):
                row = line.get("answer", {})
                left = (row.get("left") or [{"why": ""}])[0]
                why, code = (line["error"], error_code(line)) if "error" in line else (left["why"], why_code(left))
                if code in (NOT_HERE, TimedOut.code):
                    still.append(pending[index])
                elif why or row.get("result"):
                    arrived_at = time.monotonic()
                    yield replace(pending[index], why=why, why_code=code)
            pending, now = still, time.monotonic()
            timeout = STALL_SECONDS + sum(each.size for each in pending) / SLOWEST_BYTES_PER_SECOND
            if now > min(self._limit.until, arrived_at + timeout):
                break
            if pending:
                on_wait(f"{pending[0].name}: {pending[0].to} fetches it from a holder")
                pause(max(TICK_SECONDS, POLL_BACKOFF * (now - began)))
        for each in pending:
            why = f"timed out: {each.to} has not fetched it; run `spore status` on that node"
            yield replace(each, why=why, why_code=TimedOut.code)

    def close(self) -> None:
        """Remove the pins, even if the task was cancelled."""
        asked = [{"name": name, "node": node, "pinned": False} for name, node in sorted(self._pins)]
        before = cancelled.set(lambda: False)
        try:
            with suppress(SporeError):  # a leftover pin loses no data
                if asked:
                    call(self._directory, lambda agent: list(agent.pipeline("pin", asked)), Deadline(UNPIN_SECONDS))
        finally:
            cancelled.reset(before)
