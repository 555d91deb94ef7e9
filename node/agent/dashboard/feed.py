"""The data that all browser tabs show. The feed polls the API once for all of them, and only while a tab is open.

The data is divided into parts. A tab receives each part when it changes, and a `tick` with the time at which each was
last confirmed. Only the newest value of a part is kept, so nothing accumulates for a slow tab.
"""

import asyncio
import json
import logging
import time
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from node.agent.dashboard import fleet_map, players, runs, watches
from node.agent.dashboard.events import RecentEvents
from node.agent.dashboard.poll_rate import PollRate
from node.agent.dashboard.safety import ROWS_MAX, Check, Evidence, check_inputs
from node.agent.safety.nodes import unrelated_places
from node.base.host.tasks import cancel_and_wait
from node.base.ipc.errors import ApiError
from node.base.ipc.folder_names import shown
from node.base.ipc.interface import AgentApi, JsonObject
from node.base.render import charts
from protocol.errors import with_codes

LINGER_SECONDS = 10.0  # keep polling after the last tab closes, so that a reload has data at once
TICK_SECONDS = 0.2  # minimum between ticks, because each redraws the whole page and updates come in bursts
OWN_CHECK_SECONDS, ASKED_CHECK_SECONDS = 4.0, 60.0  # safety check deadlines; the second matches `spore safe`
CHART_SECONDS = 120.0
PROBLEMS_MAX = 10
AGES_MAX, PUSHES_MAX = 12, 3
AGES_NODES_MAX = 100  # `age` plans across all nodes for each origin, which takes seconds in larger clusters
RISKS_MAX = 200  # rows fetched; any further artifacts count as not backed up
MANY_ARTIFACTS = 10_000
MEMBERSHIP_EVENTS = frozenset(
    {"peer_up", "session_down", "peer_down", "unreachable"}
)  # events that invalidate a safety check
STATUS = (
    "node", "cluster", "role", "ephemeral", "excluded", "release", "notices", "artifacts", "bytes", "kinds", "members",
    "external", "draining", "drain_why", "repair", "is_issuer", "only_copy", "role_notice",
)  # fmt: skip

_LOGGER = logging.getLogger("spore")


def frame(name: str, facts: object) -> bytes:
    """Encode one server-sent event. Compact JSON has no newline, so one `data` line suffices."""
    return f"event: {name}\ndata: {json.dumps(facts, separators=(',', ':'))}\n\n".encode()


class Feed:
    """Polls the API and streams the results to tabs. Use it only on the event loop, and call `stop` at the end."""

    def __init__(self, api: AgentApi, directory: Path) -> None:
        self._api = api
        self._directory = directory
        self._parts: dict[str, bytes] = {}
        self._seen: dict[str, float] = {}
        self._readers: set[asyncio.Event] = set()
        self._tab_connected = asyncio.Event()  # set once a tab has connected since polling started
        self._running: asyncio.Task[None] | None = None
        self._evidence = Evidence()
        self._events = RecentEvents()
        self._current_alerts: list[JsonObject] = []
        self.lists: dict[str, list[JsonObject]] = {"runs": [], "players": []}  # all rows, worst first
        self._sent: deque[tuple[float, int]] = deque()
        self._invalidations = 0  # counts the events that invalidate a running check
        self._checking = asyncio.Lock()
        self._status_lock = asyncio.Lock()
        self._rates: dict[Callable[[], Awaitable[object]], PollRate] = {
            self._status: PollRate(1.0, at_most=3.0),  # a tab treats the status as stale after five seconds
            self._fleet: PollRate(2.0),
            self._risk: PollRate(1.0),
            self._publish_events: PollRate(60.0),
            self._unprotected: PollRate(10.0, clock=time.process_time),  # these read the root in worker threads
            # shorter, or a "yes" would expire between checks
            self._own_check: PollRate(4.0, clock=time.process_time, rest=100),
            self._conflicts: PollRate(5.0, clock=time.process_time),
            self._ages: PollRate(3.0),
            self._runs: PollRate(2.0, at_most=10.0),
            self._players: PollRate(2.0, at_most=30.0),
            self._alerts: PollRate(2.0, at_most=30.0),
        }

    def begin(self) -> None:
        """Start polling. If no tab connects, polling stops as it does after the last tab closes."""
        if self._running is None or self._running.done():
            self._running = asyncio.create_task(self._run())

    async def frames(self) -> AsyncGenerator[bytes]:
        changed, sent = asyncio.Event(), dict[str, bytes]()
        self._readers.add(changed)
        self._tab_connected.set()
        self.begin()
        try:
            while True:
                changed.clear()
                fresh = [part for name, part in self._parts.items() if sent.get(name) != part]
                sent = dict(self._parts)
                yield b"".join([*fresh, frame("tick", {"now": time.time(), "seen": self._seen})])
                if "fleet" in sent:  # do not throttle until the first screen is complete
                    await asyncio.sleep(TICK_SECONDS)
                await changed.wait()
        finally:
            self._readers.discard(changed)

    async def stop(self) -> None:
        if self._running is not None:
            await cancel_and_wait(self._running)

    async def nodes(self) -> list[JsonObject]:
        status = self._evidence.status or await self._api.status(False, brief=True)
        return fleet_map.nodes(status, await self._api.peers())

    async def check_now(self) -> bool:
        """Run the same check as `spore safe`, for this node."""
        return await self._check(ASKED_CHECK_SECONDS)

    # --- polling ---

    async def _run(self) -> None:
        while True:
            self._evidence = Evidence()
            self._hurry(*self._rates)
            try:
                async with asyncio.TaskGroup() as group:
                    tasks = [group.create_task(self._poll_all()), group.create_task(self._follow_events())]
                    await self._until_no_readers()
                    for task in tasks:
                        task.cancel()
            finally:
                for kept in (self._parts, self._seen, self._events, self._sent, self._current_alerts):
                    kept.clear()
            if not self._readers:  # a tab may have connected while the tasks were cancelled
                self._tab_connected.clear()
                return

    async def _until_no_readers(self) -> None:
        had_readers = True
        while had_readers or self._readers:
            had_readers = bool(self._readers)
            await asyncio.sleep(LINGER_SECONDS)

    async def _poll_all(self) -> None:
        while not self._evidence.status:  # every other query needs the status
            await self._ask(self._status)
        await asyncio.gather(*map(self._poll_forever, self._rates))

    async def _poll_forever(self, query: Callable[[], Awaitable[object]]) -> None:
        if query not in (self._status, self._fleet, self._runs, self._players):  # prefetched before a tab connects
            await self._tab_connected.wait()
        while True:
            await self._ask(query)

    async def _ask(self, query: Callable[[], Awaitable[object]]) -> None:
        """Run a dashboard query when it is due. If it fails, browser tabs show its data as stale."""
        try:
            async with self._rates[query].turn():
                await query()
        except Exception as error:
            _LOGGER.warning("dashboard: %s failed: %r", query.__name__.strip("_"), error)
            await asyncio.sleep(LINGER_SECONDS)

    def _hurry(self, *queries: Callable[[], Awaitable[object]]) -> None:
        for query in queries:
            self._rates[query].hurry()

    def _publish(self, name: str, facts: object, at: float | None = None) -> None:
        self._parts[name], self._seen[name] = frame(name, shown(with_codes(facts))), at or time.time()
        for changed in self._readers:
            changed.set()

    def _publish_verdict(self) -> None:
        if self._evidence.status:
            self._publish("verdict", self._evidence.verdict(time.time()))

    # --- queries ---

    async def _status(self) -> JsonObject:
        async with self._status_lock:  # an older response must not overwrite a newer one
            began, before = time.time(), self._evidence.status
            status: JsonObject = await self._api.status(False, brief=True)
            if self._evidence.update_status(status):
                self._hurry(self._own_check, self._risk, self._ages)
        for key, query in (("members", self._fleet), ("unprotected", self._unprotected), ("bytes", self._ages)):
            if before and before[key] != status[key]:
                self._hurry(query)
        facts = {key: status[key] for key in STATUS}
        facts["problems"] = status["problems"][:PROBLEMS_MAX]
        facts["problem_count"] = len(status["problems"])
        self._publish("status", facts, began)
        self._publish("moving", self._moving(status), began)
        self._publish_verdict()
        return status

    def _moving(self, status: JsonObject) -> JsonObject:
        now, sent = time.monotonic(), self._sent
        if not sent or now - sent[-1][0] > 0.9:  # a rate over less than a second is too noisy
            sent.append((now, status["sent_bytes"]))
        while now - sent[0][0] > CHART_SECONDS:
            sent.popleft()
        rates = [(at, (more - less) / (at - since)) for (since, less), (at, more) in pairwise(sent)]
        transfers = sorted(status["transfers"], key=lambda each: -each["bytes_total"])
        return {
            "transfers": transfers[:ROWS_MAX],
            "lags": sorted(status["lag_seconds"].items(), key=lambda lag: (-lag[1], lag[0]))[:ROWS_MAX],
            "count": len(transfers),
            "breakers": [{**each, "retry_seconds": round(each["retry_seconds"])} for each in status["breakers"][:5]],
            "rate": round(rates[-1][1]) if rates else 0,
            "picture": charts.rates(rates, CHART_SECONDS) if sent[0][1] != sent[-1][1] else "",
        }

    async def _fleet(self) -> None:
        self._publish("fleet", fleet_map.drawn(await self.nodes()))

    async def _runs(self) -> None:
        rows = await self._api.route("runs")(name="", user=0)
        self.lists["runs"] = runs.ranked(rows, self._current_alerts)
        self._publish("runs", runs.overview(self.lists["runs"]))
        self._publish("watches", watches.without_runs(await self._api.route("watches")(only="plain"), rows))

    async def _players(self) -> None:
        self.lists["players"] = [players.with_causes(player) for player in await self._api.players()]
        self._publish("players", players.overview(self.lists["players"]))

    async def _alerts(self) -> None:
        """An alert about a run is shown in that run's row."""
        self._current_alerts = (await self._api.route("alerts")())["alerts"]

    async def _risk(self) -> None:
        status = self._evidence.status
        some = (status["at_risk"]["artifacts"] or status["databases"]) and not status["only_copy"]
        self._evidence.risk = await self._api.risk(False, limit=RISKS_MAX) if some else []
        pushes = []
        for row in sorted(self._evidence.risk, key=lambda row: -row["size"])[:PUSHES_MAX]:
            with suppress(ApiError):  # not ingested yet, or already deleted
                far = await self._api.progress(row["name"])
                pushes.append(
                    {key: far[key] for key in ("name", "why", "copies", "needed", "bytes_done", "bytes_total")}
                )
        self._publish("pushes", [push for push in pushes if push["bytes_total"]])
        self._publish_verdict()

    async def _unprotected(self) -> None:
        some = self._evidence.status["unprotected"]["files"]
        self._evidence.groups = (await self._api.unprotected())["groups"] if some else []
        self._publish_verdict()

    async def _conflicts(self) -> None:
        if self._evidence.status["artifacts"] > MANY_ARTIFACTS and "conflicts" not in self._parts:
            await asyncio.sleep(1.0)  # this query reads every record and would delay the first screen
        status = await self._api.status(False)
        self._publish("conflicts", {key: status[key] for key in ("set_apart", "behind")})

    async def _own_check(self) -> None:
        if self._evidence.is_quiet():
            await self._status()  # a file may have been opened since the last poll
        if self._evidence.is_quiet() and not self._checking.locked():
            await self._check(OWN_CHECK_SECONDS)

    async def _check(self, seconds: float) -> bool:
        async with self._checking:
            unchecked = await asyncio.to_thread(unrelated_places, self._directory)
            invalidations = self._invalidations
            answer, at = await self._api.safe(seconds, brief=seconds == OWN_CHECK_SECONDS), time.time()
            status = await self._status()
            if invalidations == self._invalidations or not answer["safe"]:
                self._evidence.check = Check({**answer, "unchecked": [*map(str, unchecked)]}, at, check_inputs(status))
            self._publish_verdict()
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
        """Return the most recently written artifact, and a live node for each other store that has it."""
        with suppress(ApiError):  # it was deleted
            holders = (await self._api.where(self._api.record_name(row["name"])))["holders"]
            own = self._evidence.status["store"]["uuid"]
            others = {each["store"]: each["node"] for each in holders if each["state"] == "alive"}
            return {"name": row["name"], "at": row["version_at"], "others": [n for s, n in others.items() if s != own]}
        return None

    async def _follow_events(self) -> None:
        began = time.time()
        async for event in self._api.events(True):
            self._events.add(event)
            self._hurry(self._publish_events)
            if event["at"] >= began and (event["event"] in MEMBERSHIP_EVENTS or event["level"] == "error"):
                self._invalidations += 1
                self._evidence.check = None
                self._hurry(self._status, self._fleet, self._runs, self._own_check)
                self._publish_verdict()

    async def _publish_events(self) -> None:
        self._publish("events", self._events.listed())
