"""The dashboard's components: verdict, cluster map, tokens, poll rates and charts."""

import asyncio
import json
from hashlib import sha256
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.agent.dashboard import actions, fleet_map, players, poll_rate, runs
from node.agent.dashboard.events import RecentEvents
from node.agent.dashboard.feed import Feed
from node.agent.dashboard.safety import UNCHECKED, YES_SECONDS, Check, Evidence, check_inputs
from node.agent.dashboard.tokens import TOKENS_MAX, VALID_SECONDS, Tokens
from node.base.ipc.errors import ApiError
from node.base.ipc.interface import JsonObject
from node.base.render import charts
from tests.support.components.api_world import until
from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, spore  # noqa: F401

QUIET: JsonObject = {
    **dict.fromkeys(("node", "cluster", "role", "provider", "domain", "release", "drain_why", "shut_out"), "a"),
    **dict.fromkeys(("ephemeral", "excluded", "healthy", "draining", "is_issuer"), False),
    **dict.fromkeys(("artifacts", "bytes", "sent_bytes"), 0),
    **{key: [] for key in ("external", "not_running", "transfers", "breakers", "problems")},
    **{key: {} for key in ("notices", "kinds", "set_apart", "behind", "repair", "databases", "lag_seconds")},
    **dict.fromkeys(("only_copy", "role_notice"), ""),
    "at_risk": {"artifacts": 0, "bytes": 0},
    "unprotected": {"files": 0, "bytes": 0, "complete": True},
    "members": {"alive": 3, "suspect": 0, "down": 0},
    "watcher": {"taking_in": 0},
    "wal": {"waits_seconds": 0},
    "disk": {"used_percent": 50, "cap_percent": 70, "accepting": True, "capacity_bytes": 100, "trouble": ""},
}
SAFE: JsonObject = UNCHECKED | {"safe": True}
CHANGES = [
    {"at_risk": {"artifacts": 1, "bytes": 5}},
    {"databases": {"game/a/x.db": "it has changed"}},
    {"unprotected": {"files": 1, "bytes": 5, "complete": True}},
    {"members": {"alive": 3, "suspect": 1, "down": 0}},
    {"watcher": {"taking_in": 1}},
]
NOWHERE = Path("/nonexistent")
SVG = "{http://www.w3.org/2000/svg}"


# --- the verdict ---


def checked(answer: JsonObject = SAFE, status: JsonObject = QUIET) -> Evidence:
    return Evidence(status, check=Check(answer, 100.0, check_inputs(status)))


def test_a_status_without_risk_is_not_enough_for_yes() -> None:
    assert Evidence(QUIET).verdict(100.0)["state"] == "unknown"


def test_a_yes_expires_even_if_the_clock_goes_back() -> None:
    assert checked().verdict(101.0)["checked_at"] == 100.0
    assert [checked().verdict(at)["state"] for at in (101.0, 100.0 + YES_SECONDS, 99.0)] == [
        "yes",
        "unknown",
        "unknown",
    ]


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: next(iter(change)))
def test_a_yes_is_retracted_for_good_when_its_inputs_change(change: JsonObject) -> None:
    evidence = checked()
    for status in (QUIET | change, QUIET):
        assert evidence.update_status(status)
        assert evidence.verdict(101.0)["state"] != "yes"


@pytest.mark.parametrize("change", CHANGES[:3], ids=lambda change: next(iter(change)))
def test_a_write_during_a_check_means_no_and_an_open_tab_does_not_flush_it(change: JsonObject) -> None:
    evidence = checked(status=QUIET | change)
    assert evidence.verdict(101.0)["state"] == "no"
    assert not evidence.is_quiet()


def test_findings_of_a_check_are_listed_and_an_incomplete_check_is_not_yes() -> None:
    last = {"name": "model/x", "size": 7, "why": "no other node that is up has it"}
    verdict = checked(SAFE | {"safe": False, "lost": [last]}).verdict(500.0)
    assert (verdict["state"], verdict["lost"], verdict["lost_bytes"]) == ("no", [last], 7)
    assert checked(status=QUIET | {"watcher": {"taking_in": 1}}).verdict(101.0)["state"] == "unknown"
    assert checked(SAFE | {"safe": False, "complete": False}).verdict(101.0)["state"] == "unknown"


def test_backed_up_data_is_not_lost_but_yes_still_needs_a_check() -> None:
    status = QUIET | {"at_risk": {"artifacts": 2, "bytes": 12}}
    rows = [{"name": "m/a", "size": 5, "why": "", "outside": ["s3://b"]}, {"name": "m/b", "size": 7, "why": ""}]
    verdict = Evidence(status, rows).verdict(101.0)
    assert (verdict["state"], verdict["lost"], verdict["lost_bytes"]) == ("no", rows[1:], 7)
    both = Evidence(status, [row | {"outside": ["s3://b"]} for row in rows])
    assert (both.verdict(101.0)["state"], both.is_quiet()) == ("unknown", True)


class SlowApi:
    """A fake API whose `safe` returns yes, optionally while a session ends."""

    def __init__(self, event: str) -> None:
        self.event, self.asked, self.told = event, asyncio.Event(), asyncio.Event()
        self.fleets = 0  # the number of `peers` requests

    async def status(self, cluster: bool, brief: bool = False) -> JsonObject:
        return QUIET

    async def peers(self) -> list[JsonObject]:
        self.fleets += 1
        return []

    async def players(self) -> list[JsonObject]:
        return []

    async def age(self, glob: None) -> list[JsonObject]:
        return []

    async def safe(self, seconds: float, brief: bool) -> JsonObject:
        if self.asked.is_set():
            await asyncio.Event().wait()
        self.asked.set()
        await self.told.wait()
        return SAFE

    async def events(self, follow: bool) -> Any:
        await self.asked.wait()
        yield {"at": float("inf"), "level": "info", "event": self.event, "message": ""}
        self.told.set()


@pytest.mark.parametrize(("event", "state"), [("session_down", "unknown"), ("renewed", "yes")])
def test_a_session_that_ends_during_a_check_prevents_yes(event: str, state: str) -> None:
    async def story() -> bytes:
        api: Any = SlowApi(event)
        feed, verdict = Feed(api, NOWHERE), b""
        async for block in feed.frames():
            verdict = next((each for each in block.split(b"\n\n") if each.startswith(b"event: verdict")), verdict)
            if api.told.is_set() and (not feed._checking.locked() or feed._rates[feed._own_check]._ended > 0):
                await feed.stop()
                return verdict
        return b""

    assert f'"state":"{state}"'.encode() in asyncio.run(asyncio.wait_for(story(), 60))


def test_tabs_share_queries_and_polling_stops_after_the_last_tab(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        api: Any = SlowApi("")
        feed, before = Feed(api, NOWHERE), asyncio.all_tasks()
        tabs = [feed.frames() for _ in range(20)]
        for tab in tabs:
            while b"event: fleet" not in await anext(tab):
                pass
        assert api.fleets < len(tabs) / 2
        for tab in tabs:
            await tab.aclose()
        await until(lambda: asyncio.all_tasks() == before)

    monkeypatch.setattr("node.agent.dashboard.feed.LINGER_SECONDS", 0.01)
    asyncio.run(story())


def test_a_burst_of_updates_is_drawn_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The throttle never expires here: the map must arrive unthrottled, and later updates must not wake the tab."""

    async def story() -> None:
        api: Any = SlowApi("")
        feed = Feed(api, NOWHERE)
        tab = feed.frames()
        while b"event: fleet" not in await anext(tab):
            pass
        later = asyncio.ensure_future(anext(tab))
        await until(lambda: feed._evidence.check is not None)
        await asyncio.sleep(0)
        assert not later.done()
        later.cancel()
        await feed.stop()

    monkeypatch.setattr("node.agent.dashboard.feed.TICK_SECONDS", 3600)
    asyncio.run(asyncio.wait_for(story(), 60))


# --- the map ---


def fleet(count: int, domains: int) -> list[JsonObject]:
    peers = [
        {
            **{"node": f"n-{at:05}", "state": "down" if at % 1000 == 999 else "alive", "role": "worker"},
            **{"provider": "p", "domain": f"p/{at % domains}", "ephemeral": False, "accepting": True, "rtt_ms": None},
            **{"used_bytes": 1, "capacity_bytes": 4, "at_risk_bytes": 0, "unreachable": "refused" * (at == 5)},
            "expected": True,
        }
        for at in range(count)
    ]
    return fleet_map.nodes(QUIET, peers)


@pytest.mark.parametrize("domains", [3, 10_000])
def test_the_map_of_ten_thousand_nodes_is_small_and_names_unreachable_nodes(domains: int) -> None:
    drawn = fleet_map.drawn(fleet(10_000, domains))
    assert len(json.dumps(drawn)) < 10_000
    assert drawn["states"] == {"alive": 9_990, "down": 10, "silent": 1}
    named = {node["node"] for place in drawn["domains"] for node in place["nodes"]}
    assert "n-00999" in named
    assert len(drawn["away"]) == fleet_map.ALARMS_MAX


def test_the_list_has_every_node_once_and_finds_by_text_and_domain() -> None:
    rows = fleet(120, 3)
    paged = [row["node"] for first in (0, 50, 100) for row in fleet_map.listed(rows, {"first": str(first)})["rows"]]
    assert (paged[0], sorted(paged)) == ("n-00005", sorted(row["node"] for row in rows))
    assert fleet_map.listed(rows, {"domain": "p/1", "text": " N-0001 "})["count"] == 4
    for first in ("-1", "x", "", "²", "9" * 5_000):
        with pytest.raises(ApiError, match="whole number"):
            fleet_map.listed(rows, {"first": first})


# --- tokens ---


def shown(tokens: Tokens, token: str) -> str:
    return sha256((tokens.run_nonce + sha256(token.encode()).hexdigest()).encode()).hexdigest()


def test_a_token_survives_a_restart_but_its_credential_does_not_and_both_expire(tmp_path: Path) -> None:
    first = Tokens(tmp_path / "page.json", 0)
    first.port, (token, grant) = 61_000, first.make(1234, 0)
    first.save()
    second = Tokens(tmp_path / "page.json", 10)
    assert token not in (tmp_path / "page.json").read_text()
    assert second.admit(shown(second, token), 10) == grant
    assert [second.admit(each, 10) for each in (shown(first, token), token, grant.key, "", "\udcff")] == [None] * 5
    assert second.admit(shown(second, token), VALID_SECONDS) is None


def test_a_user_cannot_evict_or_revoke_the_tokens_of_others(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path / "page.json", 0)
    for user in (0, 7, *[1234] * 100):
        tokens.make(user, 0)
    assert [tokens.revoke(1234), tokens.revoke(0), tokens.grants] == [TOKENS_MAX, 2, []]


JSON = st.recursive(st.none() | st.integers() | st.floats() | st.text(), st.lists, max_leaves=8)


@pytest.mark.costly
@settings(derandomize=True, max_examples=150)
@given(st.binary() | st.fixed_dictionaries({"port": JSON, "grants": JSON}).map(lambda each: json.dumps(each).encode()))
def test_a_damaged_token_file_grants_no_access(tmp_path_factory: pytest.TempPathFactory, content: bytes) -> None:
    path = tmp_path_factory.getbasetemp() / "page.json"
    path.write_bytes(content)
    tokens = Tokens(path, 0)
    assert 0 <= tokens.port < 1 << 16
    assert tokens.admit(shown(tokens, ""), 0) is None


# --- actions, poll rates, charts ---


@pytest.mark.parametrize("body", [b'{"do":"rm","name":"a/b"}', b'{"do":"browse"}\n{"do":"rm","name":"a/b"}', b"\xff"])
def test_only_one_allowed_request_is_forwarded(body: bytes) -> None:
    with pytest.raises(ApiError):
        actions.checked(body)


def test_expensive_queries_are_polled_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    async def story() -> None:
        paced = poll_rate.PollRate(1.0, clock=iter([0.0, 50.0, 0.0, 0.0]).__next__)
        for _ in range(2):
            paced.hurry()
            async with paced.turn():
                pass

    monkeypatch.setattr(poll_rate.asyncio, "sleep", sleep)
    asyncio.run(story())
    assert slept == [0, pytest.approx(50 * poll_rate.HURRIED_REST, rel=0.1)]


def test_bars_match_the_axis_and_names_are_escaped() -> None:
    name = "m/<b a='\"&amp;\x1b/"
    rows = [{"prefix": name, "age_seconds": age, "stale": ["b"] * (age == 60)} for age in (0, 60, 1e12)]
    svg = ElementTree.fromstring(charts.ages(rows))
    texts = {text.text: text.attrib for text in svg.iter(f"{SVG}text")}
    bars = [rect.attrib for rect in svg.iter(f"{SVG}rect") if rect.attrib["class"] != "track"]
    assert [(bar["width"], bar["class"]) for bar in bars] == [
        ("2%", "fa"),
        (texts["1 min"]["x"], "fb"),
        ("100.0%", "fa"),
    ]
    assert {name.replace("\x1b", "?"), "1 min 0 s, missing on 1"} <= set(texts)


def test_age_plots_its_rows_and_reports_a_write_error(agent: Agent, tmp_path: Path) -> None:
    done = spore("age", "--plot", tmp_path / "age.svg", "--json")
    drawn = {text.text for text in ElementTree.parse(tmp_path / "age.svg").iter(f"{SVG}text")}
    assert set() < {row["prefix"] for row in json.loads(done.stdout)} <= drawn
    refused = spore("age", "--plot", tmp_path / "no" / "age.svg")
    assert (refused.exit_code, "cannot be written" in refused.stderr) == (1, True)


def test_a_spot_node_that_is_not_expected_back_raises_no_alarm() -> None:
    peers = [row | {"state": "down", "expected": row["node"] == "n-00000"} for row in fleet(2, 1)[1:]]
    drawn = fleet_map.drawn(fleet_map.nodes(QUIET, peers))
    assert ([row["node"] for row in drawn["away"]], drawn["states"]["gone"]) == (["n-00000"], 1)


HEALTHY_RUN: JsonObject = {
    **dict.fromkeys(("node", "checkpoint", "attention", "why"), ""),
    **dict.fromkeys(("exit_code", "step", "durable_step", "durable_time")),
    **{"name": "good", "state": "running", "protection": "pending", "recent": True, "time": 9.0},
}
ALERT: JsonObject = {"run": "odd", "severity": "warning", "message": "it was not continued"}


@pytest.mark.parametrize(
    ("changes", "alerts", "tone"),
    [
        ({"state": "failed", "exit_code": 1}, [], "bad"),
        ({"state": "unsafe"}, [], "bad"),
        ({"protection": "at_risk"}, [], "bad"),
        ({"state": "interrupted"}, [], "warn"),
        ({"attention": "it has stopped saving"}, [], "warn"),
        ({"state": "preempted"}, [ALERT], "warn"),
        ({"state": "preempted"}, [], ""),
    ],
)
def test_a_troubled_run_sets_the_headline_among_many(changes: JsonObject, alerts: list[JsonObject], tone: str) -> None:
    healthy = [HEALTHY_RUN] * 50
    shown = runs.overview(runs.ranked([*healthy, HEALTHY_RUN | {"name": "odd", "time": 1.0} | changes], alerts))
    assert (shown["tone"], shown["troubled"], shown["count"]) == (tone, bool(tone), 51)
    assert (shown["rows"][0]["name"], bool(shown["rows"][0]["problem"])) == (("odd", True) if tone else ("good", False))


def test_an_old_failure_is_counted_apart() -> None:
    shown = runs.overview(runs.ranked([HEALTHY_RUN | {"state": "failed", "recent": False}], []))
    assert (shown["troubled"], shown["troubled_earlier"]) == (0, 1)


def test_the_card_of_players_counts_those_without_a_row() -> None:
    troubled = {"state": "alive", "problems": [{"message": "it is quiet"}], "models": [{"newest": False}]}
    gone = {"state": "left", "problems": [], "models": [{"newest": False}]}
    shown = players.overview([*[troubled] * 500, gone])
    assert len(shown.pop("rows")) == players.ROWS_MAX
    assert shown == {"count": 501, "alive": 500, "troubled": 500, "behind": 500}


@pytest.mark.parametrize(
    ("names", "shown"),
    [(("step-100", "step-10"), "step-100"), (("v1.5", "v1"), "v1.5"), (("b.pt.sha256", "b.pt", "a.pt"), "b.pt")],
)
def test_a_players_row_names_its_latest_model(names: tuple[str, ...], shown: str) -> None:
    models = [{"name": name, "version": "ab", "newest": True} for name in names]
    assert players.with_causes({"state": "alive", "problems": [], "models": models})["model"]["name"] == shown


def test_events_that_differ_only_in_numbers_are_collapsed() -> None:
    events = RecentEvents()
    retired = [f"retired snapshot {n:016x}/0000000a (step-{n}) of run7 after {n}.5 s" for n in range(100)]
    for at, message in enumerate(["gpu-1 is down", *retired, "gpu-2 is down"]):
        events.add({"at": at, "level": "info", "event": "any", "message": message})
    shown = [(each["message"], each["count"], each["since"]) for each in events.listed()]
    assert shown == [("gpu-1 is down", 1, 0), (retired[-1], 100, 1), ("gpu-2 is down", 1, 101)]
