"""What the page makes of the door's answers: the verdict, the map, tokens, paces, pictures."""

from __future__ import annotations

import asyncio
import json
from hashlib import sha256
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.dashboard import actions, fleet_map, poll_rate
from node.dashboard.feed import Feed
from node.dashboard.safety import YES_SECONDS, Check, Evidence, grounds
from node.dashboard.tokens import TOKENS_MAX, VALID_SECONDS, Tokens
from node.ipc.errors import ApiError
from node.ipc.interface import JsonObject
from node.render import charts
from tests.support.api_world import until
from tests.support.command_line import Agent, agent_fixture, directory_fixture, spore  # noqa: F401

QUIET: JsonObject = {
    **dict.fromkeys(("node", "cluster", "role", "provider", "domain", "release", "drain_why", "shut_out"), "a"),
    **dict.fromkeys(("ephemeral", "excluded", "healthy", "draining"), False),
    **dict.fromkeys(("artifacts", "bytes", "sent_bytes"), 0),
    **{key: [] for key in ("external", "not_running", "transfers", "breakers")},
    **{key: {} for key in ("notices", "kinds", "set_apart", "behind", "repair", "databases")},
    "at_risk": {"artifacts": 0, "bytes": 0},
    "unprotected": {"files": 0, "bytes": 0, "complete": True},
    "members": {"alive": 3, "suspect": 0, "down": 0},
    "watcher": {"taking_in": 0},
    "wal": {"waits_seconds": 0},
    "disk": {"used_percent": 50, "cap_percent": 70, "accepting": True, "capacity_bytes": 100, "trouble": ""},
}
SAFE: JsonObject = {"safe": True, "lost": [], "unprotected": [], "complete": True}
CHANGES = [
    {"at_risk": {"artifacts": 1, "bytes": 5}},
    {"databases": {"game/a/x.db": "it has changed"}},
    {"unprotected": {"files": 1, "bytes": 5, "complete": True}},
    {"members": {"alive": 3, "suspect": 1, "down": 0}},
    {"watcher": {"taking_in": 1}},
]
SVG = "{http://www.w3.org/2000/svg}"


# --- the verdict ---


def checked(answer: JsonObject = SAFE, status: JsonObject = QUIET) -> Evidence:
    return Evidence(status, check=Check(answer, 100.0, grounds(status)))


def test_a_status_without_any_risk_is_no_yes() -> None:
    assert Evidence(QUIET).verdict(100.0)["state"] == "unknown"


def test_a_yes_has_its_time_and_ends_by_itself_also_when_the_clock_goes_back() -> None:
    assert checked().verdict(101.0)["checked_at"] == 100.0
    assert [checked().verdict(at)["state"] for at in (101.0, 100.0 + YES_SECONDS, 99.0)] == [
        "yes",
        "unknown",
        "unknown",
    ]


@pytest.mark.parametrize("change", CHANGES, ids=lambda change: next(iter(change)))
def test_a_yes_is_taken_back_when_its_grounds_change_and_does_not_return_with_them(change: JsonObject) -> None:
    evidence = checked()
    for status in (QUIET | change, QUIET):
        assert evidence.take_status(status)
        assert evidence.verdict(101.0)["state"] != "yes"


@pytest.mark.parametrize("change", CHANGES[:3], ids=lambda change: next(iter(change)))
def test_what_was_written_during_a_check_makes_it_a_no_and_is_not_pushed_by_an_open_tab(change: JsonObject) -> None:
    evidence = checked(status=QUIET | change)
    assert evidence.verdict(101.0)["state"] == "no"
    assert not evidence.is_quiet()


def test_what_only_a_check_finds_is_named_and_an_incomplete_one_is_no_yes() -> None:
    last = {"name": "model/x", "size": 7, "why": "no other node that is up has it"}
    verdict = checked(SAFE | {"safe": False, "lost": [last]}).verdict(500.0)
    assert (verdict["state"], verdict["lost"], verdict["lost_bytes"]) == ("no", [last], 7)
    assert checked(status=QUIET | {"watcher": {"taking_in": 1}}).verdict(101.0)["state"] == "unknown"
    assert checked(SAFE | {"safe": False, "complete": False}).verdict(101.0)["state"] == "unknown"


def test_what_a_bucket_has_is_not_lost_but_only_a_check_says_yes() -> None:
    status = QUIET | {"at_risk": {"artifacts": 2, "bytes": 12}}
    rows = [{"name": "m/a", "size": 5, "why": "", "outside": ["s3://b"]}, {"name": "m/b", "size": 7, "why": ""}]
    verdict = Evidence(status, rows).verdict(101.0)
    assert (verdict["state"], verdict["lost"], verdict["lost_bytes"]) == ("no", rows[1:], 7)
    both = Evidence(status, [row | {"outside": ["s3://b"]} for row in rows])
    assert (both.verdict(101.0)["state"], both.is_quiet()) == ("unknown", True)


class SlowApi:
    """Its `safe` says yes, and meanwhile a session may end."""

    def __init__(self, event: str) -> None:
        self.event, self.asked, self.told = event, asyncio.Event(), asyncio.Event()
        self.fleets = 0  # how often it was asked for its peers

    async def status(self, cluster: bool, brief: bool = False) -> JsonObject:
        return QUIET

    async def peers(self) -> list[JsonObject]:
        self.fleets += 1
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
def test_a_check_during_which_a_session_ended_is_no_yes(event: str, state: str) -> None:
    async def story() -> bytes:
        api: Any = SlowApi(event)
        feed, verdict = Feed(api), b""
        async for block in feed.frames():
            verdict = next((each for each in block.split(b"\n\n") if each.startswith(b"event: verdict")), verdict)
            if api.told.is_set() and (not feed._checking.locked() or feed._paces[feed._own_check]._ended > 0):
                await feed.stop()
                return verdict
        return b""

    assert f'"state":"{state}"'.encode() in asyncio.run(asyncio.wait_for(story(), 60))


def test_tabs_share_their_questions_and_none_is_asked_once_they_are_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        api: Any = SlowApi("")
        feed, before = Feed(api), asyncio.all_tasks()
        tabs = [feed.frames() for _ in range(20)]
        for tab in tabs:
            while b"event: fleet" not in await anext(tab):
                pass
        assert api.fleets < len(tabs) / 2
        for tab in tabs:
            await tab.aclose()
        await until(lambda: asyncio.all_tasks() == before)

    monkeypatch.setattr("node.dashboard.feed.LINGER_SECONDS", 0.01)
    asyncio.run(story())


def test_answers_that_come_in_a_burst_are_drawn_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """No pause ends here: the map comes without one, and no later answer wakes the tab."""

    async def story() -> None:
        api: Any = SlowApi("")
        feed = Feed(api)
        tab = feed.frames()
        while b"event: fleet" not in await anext(tab):
            pass
        later = asyncio.ensure_future(anext(tab))
        await until(lambda: feed._evidence.check is not None)
        await asyncio.sleep(0)
        assert not later.done()
        later.cancel()
        await feed.stop()

    monkeypatch.setattr("node.dashboard.feed.TICK_SECONDS", 3600)
    asyncio.run(asyncio.wait_for(story(), 60))


# --- the map ---


def fleet(count: int, domains: int) -> list[JsonObject]:
    peers = [
        {
            **{"node": f"n-{at:05}", "state": "down" if at % 1000 == 999 else "alive", "role": "worker"},
            **{"provider": "p", "domain": f"p/{at % domains}", "ephemeral": False, "accepting": True, "rtt_ms": None},
            **{"used_bytes": 1, "capacity_bytes": 4, "at_risk_bytes": 0, "unreachable": "refused" * (at == 5)},
        }
        for at in range(count)
    ]
    return fleet_map.nodes(QUIET, peers)


@pytest.mark.parametrize("domains", [3, 10_000])
def test_the_map_of_ten_thousand_nodes_is_small_and_has_those_in_trouble(domains: int) -> None:
    drawn = fleet_map.drawn(fleet(10_000, domains))
    assert len(json.dumps(drawn)) < 10_000
    assert drawn["states"] == {"alive": 9_990, "down": 10, "silent": 1}
    named = {node["node"] for place in drawn["domains"] for node in place["nodes"]}
    assert "n-00999" in named
    assert (len(drawn["away"]), drawn["away_count"]) == (fleet_map.ALARMS_MAX, 11)


def test_the_list_has_every_node_once_and_finds_by_text_and_domain() -> None:
    rows = fleet(120, 3)
    paged = [row["node"] for first in (0, 50, 100) for row in fleet_map.listed(rows, {"first": str(first)})["nodes"]]
    assert (paged[0], sorted(paged)) == ("n-00005", sorted(row["node"] for row in rows))
    assert fleet_map.listed(rows, {"domain": "p/1", "text": " N-0001 "})["count"] == 4
    for first in ("-1", "x", "", "²", "9" * 5_000):
        with pytest.raises(ApiError, match="whole number"):
            fleet_map.listed(rows, {"first": first})


# --- tokens ---


def shown(tokens: Tokens, token: str) -> str:
    return sha256((tokens.life + sha256(token.encode()).hexdigest()).encode()).hexdigest()


def test_a_token_outlasts_a_restart_its_pass_does_not_and_both_end(tmp_path: Path) -> None:
    first = Tokens(tmp_path / "page.json", 0)
    first.port, (token, grant) = 61_000, first.make(1234, 0)
    first.save()
    second = Tokens(tmp_path / "page.json", 10)
    assert token not in (tmp_path / "page.json").read_text()
    assert second.admit(shown(second, token), 10) == grant
    assert [second.admit(each, 10) for each in (shown(first, token), token, grant.key, "", "\udcff")] == [None] * 5
    assert second.admit(shown(second, token), VALID_SECONDS) is None


def test_a_user_neither_crowds_out_nor_withdraws_the_tokens_of_others(tmp_path: Path) -> None:
    tokens = Tokens(tmp_path / "page.json", 0)
    for user in (0, 7, *[1234] * 100):
        tokens.make(user, 0)
    assert [tokens.withdraw(1234), tokens.withdraw(0), tokens.grants] == [TOKENS_MAX, 2, []]


JSON = st.recursive(st.none() | st.integers() | st.floats() | st.text(), st.lists, max_leaves=8)


@settings(derandomize=True, max_examples=150)
@given(st.binary() | st.fixed_dictionaries({"port": JSON, "grants": JSON}).map(lambda each: json.dumps(each).encode()))
def test_a_damaged_file_of_tokens_lets_nobody_in(tmp_path_factory: pytest.TempPathFactory, content: bytes) -> None:
    path = tmp_path_factory.getbasetemp() / "page.json"
    path.write_bytes(content)
    tokens = Tokens(path, 0)
    assert 0 <= tokens.port < 1 << 16
    assert tokens.admit(shown(tokens, ""), 0) is None


# --- errands, paces, pictures ---


@pytest.mark.parametrize("body", [b'{"do":"rm","name":"a/b"}', b'{"do":"browse"}\n{"do":"rm","name":"a/b"}', b"\xff"])
def test_only_one_request_passes_and_only_what_the_page_offers(body: bytes) -> None:
    with pytest.raises(ApiError):
        actions.checked(body)


def test_a_question_that_costs_more_is_asked_more_seldom(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []

    async def sleep(seconds: float) -> None:
        slept.append(seconds)

    async def story() -> None:
        paced = poll_rate.Pace(1.0, clock=iter([0.0, 50.0, 0.0, 0.0]).__next__)
        for _ in range(2):
            paced.hurry()
            async with paced.turn():
                pass

    monkeypatch.setattr(poll_rate.asyncio, "sleep", sleep)
    asyncio.run(story())
    assert slept == [0, pytest.approx(50 * poll_rate.HURRIED_REST, rel=0.1)]


def test_bars_lie_where_the_axis_says_and_names_stay_text() -> None:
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


def test_age_draws_what_it_prints_and_says_when_it_cannot(agent: Agent, tmp_path: Path) -> None:
    done = spore("age", "--plot", tmp_path / "age.svg", "--json")
    drawn = {text.text for text in ElementTree.parse(tmp_path / "age.svg").iter(f"{SVG}text")}
    assert set() < {row["prefix"] for row in json.loads(done.stdout)} <= drawn
    refused = spore("age", "--plot", tmp_path / "no" / "age.svg")
    assert (refused.exit_code, "cannot be written" in refused.stderr) == (1, True)
