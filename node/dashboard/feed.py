"""What all tabs show: asked of the door once, and only while a tab looks or is about to.

It comes in parts. A tab gets each part when it has changed, and a `tick` with the times at which they were last true.
Only the newest of a part is kept, so nothing piles up for a tab that reads slowly.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress

from node.dashboard import fleet_map
from node.dashboard.poll_rate import Pace
from node.dashboard.safety import ROWS_MAX, Check, Evidence, grounds
from node.ipc.errors import ApiError
from node.ipc.folder_names import shown
from node.ipc.interface import AgentApi, JsonObject
from node.render import charts

LINGER_SECONDS = 10.0  # after the last tab: a reload finds all as it was
TICK_SECONDS = 0.2  # at least, between two ticks: a tab draws the whole page for each, and answers come in bursts
OWN_CHECK_SECONDS, ASKED_CHECK_SECONDS = 4.0, 60.0  # deadlines; the second is that of `spore safe`
CHART_SECONDS = 120.0
EVENTS_MAX, MESSAGE_CHARACTERS_MAX = 40, 400
AGES_MAX, PUSHES_MAX = 12, 3
AGES_NODES_MAX = 100  # `age` makes a plan among all nodes for each origin: beyond, that takes seconds
RISKS_MAX = 200  # looked at; of more, the page does not know whether a bucket has them
MANY_ARTIFACTS = 10_000
OF_NODES = frozenset({"peer_up", "session_down", "peer_down", "unreachable"})  # events
STATUS = (
    "node", "cluster", "role", "ephemeral", "excluded", "release", "notices", "artifacts", "bytes", "kinds", "members",
    "external", "healthy", "not_running", "draining", "drain_why", "shut_out", "repair",
)  # fmt: skip

_LOGGER = logging.getLogger("spore")


def frame(name: str, facts: object) -> bytes:
    """One server-sent event. JSON has no raw line break."""
    return f"event: {name}\ndata: {json.dumps(facts, separators=(',', ':'))}\n\n".encode()


class Feed:
    """Use it on the event loop; `stop` at the end."""

    def __init__(self, api: AgentApi) -> None:
        self._api = api
        self._parts: dict[str, bytes] = {}
        self._seen: dict[str, float] = {}
        self._readers: set[asyncio.Event] = set()
        self._looked_at = asyncio.Event()  # by a tab, since the asking began
        self._running: asyncio.Task[None] | None = None
        self._evidence = Evidence()
        self._events: deque[JsonObject] = deque(maxlen=EVENTS_MAX)
        self._sent: deque[tuple[float, int]] = deque()
        self._doubts = 0  # events so far that a check under way may have missed
        self._checking = asyncio.Lock()
        self._looking = asyncio.Lock()
        self._paces: dict[Callable[[], Awaitable[object]], Pace] = {
            self._status: Pace(1.0, at_most=3.0),  # a tab calls it stale after five seconds
            self._fleet: Pace(2.0),
            self._risk: Pace(1.0),
            self._tell_events: Pace(60.0),
            self._unprotected: Pace(10.0, clock=time.process_time),  # these read the root, in threads
            self._own_check: Pace(4.0, clock=time.process_time, rest=100),  # or a yes would end before the next
            self._conflicts: Pace(5.0, clock=time.process_time),
            self._ages: Pace(3.0),
        }

    def begin(self) -> None:
        """A tab looks, or is about to. If none comes, the asking ends as after the last one."""
        if self._running is None or self._running.done():
            self._running = asyncio.create_task(self._run())

    async def frames(self) -> AsyncGenerator[bytes, None]:
        changed, sent = asyncio.Event(), dict[str, bytes]()
        self._readers.add(changed)
        self._looked_at.set()
        self.begin()
        try:
            while True:
                changed.clear()
                fresh = [part for name, part in self._parts.items() if sent.get(name) != part]
                sent = dict(self._parts)
                yield b"".join([*fresh, frame("tick", {"now": time.time(), "seen": self._seen})])
                if "fleet" in sent:  # the tab has what it shows first
                    await asyncio.sleep(TICK_SECONDS)
                await changed.wait()
        finally:
            self._readers.discard(changed)

    async def stop(self) -> None:
        if self._running is not None:
            self._running.cancel()
            await asyncio.gather(self._running, return_exceptions=True)

    async def nodes(self) -> list[JsonObject]:
        status = self._evidence.status or await self._api.status(False, brief=True)
        return fleet_map.nodes(status, await self._api.peers())

    async def check_now(self) -> bool:
        """What `spore safe` does."""
        return await self._check(ASKED_CHECK_SECONDS)

    # --- asking ---

    async def _run(self) -> None:
        while True:
            self._evidence = Evidence()
            self._hurry(*self._paces)
            try:
                async with asyncio.TaskGroup() as group:
                    works = [group.create_task(self._ask_all()), group.create_task(self._follow_events())]
                    await self._until_nobody_looks()
                    for work in works:
                        work.cancel()
            finally:
                for kept in (self._parts, self._seen, self._events, self._sent):
                    kept.clear()
            if not self._readers:  # one may have come while the others were ended
                self._looked_at.clear()
                return

    async def _until_nobody_looks(self) -> None:
        looked = True
        while looked or self._readers:
            looked = bool(self._readers)
            await asyncio.sleep(LINGER_SECONDS)

    async def _ask_all(self) -> None:
        while not self._evidence.status:  # all others need it
            await self._ask(self._status)
        await asyncio.gather(*map(self._keep_asking, self._paces))

    async def _keep_asking(self, question: Callable[[], Awaitable[object]]) -> None:
        if question not in (self._status, self._fleet):  # these two are had ahead
            await self._looked_at.wait()
        while True:
            await self._ask(question)

    async def _ask(self, question: Callable[[], Awaitable[object]]) -> None:
        """A part that cannot be had grows old, and tabs show that."""
        try:
            async with self._paces[question].turn():
                await question()
        except Exception as error:
            _LOGGER.warning("page: %s failed: %r", question.__name__.strip("_"), error)
            await asyncio.sleep(LINGER_SECONDS)

    def _hurry(self, *questions: Callable[[], Awaitable[object]]) -> None:
        for question in questions:
            self._paces[question].hurry()

    def _publish(self, name: str, facts: object, at: float | None = None) -> None:
        self._parts[name], self._seen[name] = frame(name, shown(facts)), at or time.time()
        for changed in self._readers:
            changed.set()

    def _judge(self) -> None:
        if self._evidence.status:
            self._publish("verdict", self._evidence.verdict(time.time()))

    # --- the parts ---

    async def _status(self) -> JsonObject:
        async with self._looking:  # an earlier answer must not come after a later one
            began, before = time.time(), self._evidence.status
            status = await self._api.status(False, brief=True)
            if self._evidence.take_status(status):
                self._hurry(self._own_check, self._risk, self._ages)
        for key, question in (("members", self._fleet), ("unprotected", self._unprotected), ("bytes", self._ages)):
            if before and before[key] != status[key]:
                self._hurry(question)
        facts = {key: status[key] for key in STATUS}
        facts["disk"] = {key: status["disk"][key] for key in ("used_percent", "cap_percent", "accepting", "trouble")}
        self._publish("status", {**facts, "log_full": bool(status["wal"]["waits_seconds"])}, began)
        self._publish("moving", self._moving(status), began)
        self._judge()
        return status

    def _moving(self, status: JsonObject) -> JsonObject:
        now, sent = time.monotonic(), self._sent
        if not sent or now - sent[-1][0] > 0.9:  # a rate over less than a second is noise
            sent.append((now, status["sent_bytes"]))
        while now - sent[0][0] > CHART_SECONDS:
            sent.popleft()
        rates = [
            (at, (more - less) / (at - since)) for (since, less), (at, more) in zip(sent, list(sent)[1:], strict=False)
        ]
        transfers = sorted(status["transfers"], key=lambda each: -each["bytes_total"])
        return {
            "transfers": transfers[:ROWS_MAX],
            "count": len(transfers),
            "breakers": [{**each, "retry_seconds": round(each["retry_seconds"])} for each in status["breakers"][:5]],
            "rate": round(rates[-1][1]) if rates else 0,
            "picture": charts.rates(rates, CHART_SECONDS) if sent[0][1] != sent[-1][1] else "",
        }

    async def _fleet(self) -> None:
        self._publish("fleet", fleet_map.drawn(await self.nodes()))

    async def _risk(self) -> None:
        status = self._evidence.status
        some = status["at_risk"]["artifacts"] or status["databases"]
        self._evidence.risk = await self._api.risk(False, limit=RISKS_MAX) if some else []
        pushes = []
        for row in sorted(self._evidence.risk, key=lambda row: -row["size"])[:PUSHES_MAX]:
            with suppress(ApiError):  # it is no artifact yet, or no more
                far = await self._api.progress(row["name"])
                pushes.append({key: far[key] for key in ("name", "why", "bytes_done", "bytes_total")})
        self._publish("pushes", [push for push in pushes if push["bytes_total"]])
        self._judge()

    async def _unprotected(self) -> None:
        some = self._evidence.status["unprotected"]["files"]
        self._evidence.groups = (await self._api.unprotected())["groups"] if some else []
        self._judge()

    async def _conflicts(self) -> None:
        if self._evidence.status["artifacts"] > MANY_ARTIFACTS and "conflicts" not in self._parts:
            await asyncio.sleep(1.0)  # it reads every record, and what a tab needs first would wait behind it
        status = await self._api.status(False)
        self._publish("conflicts", {key: status[key] for key in ("set_apart", "behind")})

    async def _own_check(self) -> None:
        if self._evidence.is_quiet():
            await self._status()  # a file may have been opened since the last
        if self._evidence.is_quiet() and not self._checking.locked():
            await self._check(OWN_CHECK_SECONDS)

    async def _check(self, seconds: float) -> bool:
        async with self._checking:
            doubts = self._doubts
            answer, at = await self._api.safe(seconds, brief=seconds == OWN_CHECK_SECONDS), time.time()
            status = await self._status()
            if doubts == self._doubts or not answer["safe"]:
                self._evidence.check = Check(answer, at, grounds(status))
            self._judge()
            return bool(answer["safe"])

    async def _ages(self) -> None:
        members = self._evidence.status["members"]
        if members["alive"] + members["down"] > AGES_NODES_MAX:
            self._publish("ages", {"too_many": True})
            return
        rows = await self._api.age(None)
        kinds = [row for row in rows if row["prefix"].count("/") == 1]
        drawn = [row for row in rows if row not in kinds or sum(each["kind"] == row["kind"] for each in rows) == 1]
        drawn = (drawn if len(drawn) <= AGES_MAX else kinds)[:AGES_MAX]
        ages = [{key: row[key] for key in ("prefix", "version_at")} for row in drawn]
        newest = await self._newest(max(kinds, key=lambda row: row["version_at"])) if kinds else None
        self._publish("ages", {"rows": ages, "picture": charts.ages(shown(drawn)) if drawn else "", "newest": newest})

    async def _newest(self, row: JsonObject) -> JsonObject | None:
        """The artifact that was written last, and the other stores that have it and are there."""
        with suppress(ApiError):  # it was deleted
            holders = (await self._api.where(self._api.record_name(row["name"])))["holders"]
            own = self._evidence.status["store"]["uuid"]
            others = {each["store"]: each["node"] for each in holders if each["state"] == "alive"}
            return {"name": row["name"], "at": row["version_at"], "others": [n for s, n in others.items() if s != own]}
        return None

    async def _follow_events(self) -> None:
        began = time.time()
        async for event in self._api.events(True):
            self._events.append({**event, "message": event["message"][:MESSAGE_CHARACTERS_MAX]})
            self._hurry(self._tell_events)
            if event["at"] >= began and (event["event"] in OF_NODES or event["level"] == "error"):
                self._doubts += 1
                self._evidence.check = None
                self._hurry(self._status, self._fleet, self._own_check)
                self._judge()

    async def _tell_events(self) -> None:
        self._publish("events", list(self._events))
