"""The dashboard in Chromium, against running agents."""

from __future__ import annotations

import json
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from node.cli.demo import trainer
from node.cli.demo.local_fleet import LocalFleet, free_ports
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    durable,
    holders,
    plain,
    running,
    started,
    stopped,
    written,
)
from tests.support.clusters.rented import KEEPERS, Machine
from tests.support.programs.browser import Browser, Tab, browser, chromium
from tests.support.servers.buckets import s3_store

pytestmark = [pytest.mark.processes, pytest.mark.skipif(chromium() is None, reason="chromium is not installed")]

ODD = "<img src=x onerror=alert(1)> \"q\" 'r' &amp; [1]* %2f ${x} `spore y`"
FITS = "document.documentElement.scrollWidth <= innerWidth"
SETTABLE_CLOCK = "const real = Date.now; window.slept = 0; Date.now = () => real() + window.slept;"


@pytest.fixture(scope="module", name="chrome")
def chrome_fixture() -> Iterator[Browser]:
    with browser() as opened:
        yield opened


@pytest.fixture(scope="module", name="fleet")
def fleet_fixture() -> Iterator[LocalFleet]:
    """A shared cluster. Every test leaves all nodes running, and no data at risk on node a."""
    with running({**HOSTS, "d": {"provider": "three"}}) as fleet:
        yield fleet


@pytest.fixture(name="tab")
def tab_fixture(chrome: Browser, fleet: LocalFleet) -> Iterator[Tab]:
    url = fleet.ask("a", "page")["url"]
    with chrome.tab(url, script=SETTABLE_CLOCK) as tab:
        tab.says("#fleet", "4 up")
        yield tab
        assert tab.faults() == []
        asked = [each["request"]["url"] for each in tab.events("Network.requestWillBeSent")]
        assert [each for each in asked if not each.startswith((url.partition("#")[0], "data:"))] == []


@pytest.mark.ci
def test_shows_a_replicated_checkpoint_and_a_killed_node(fleet: LocalFleet, tab: Tab, tmp_path: Path) -> None:
    (tmp_path / "weights").write_bytes(b"weights")
    fleet.spore("a", "put", str(tmp_path), "--kind", "checkpoint", "--name", "run/step-1")
    tab.says("#verdict", "checkpoint/run/step-1 is on 2 other machines")
    tab.press("#artifacts", "checkpoint/run/step-1/")
    tab.says("#details", "Holders")
    assert "spore-folder" not in tab.text("body")
    tab.key("Escape")
    tab.says("#verdict", "Yes, as of")
    assert tab.value("location.hash") == ""
    fleet.kill("b")
    tab.until("/^b (does not answer|is)/.test(document.querySelector('#alarms').innerText)")
    tab.says("#alarms", "b is down")
    tab.says("#fleet", "1 down")
    tab.says("#events", "b is down")
    started(fleet, "b")
    tab.says("#fleet", "4 up")


def test_odd_names_render_as_text_on_a_phone_and_an_unprotected_file_is_unsafe(fleet: LocalFleet, tab: Tab) -> None:
    tab.resize(390, 844)
    name = f"model/models/{ODD}/{'w' * 200}.pth"
    written(fleet, "a", name.removeprefix("model/"), b"odd")
    stray = written(fleet, "a", f"{ODD}/\x1b[2J\u202egpj.txt", b"stray")
    try:
        tab.says("#verdict", "Not now")
        tab.says("#unprotected", f"{ODD}/\\u001b[2J\\u202egpj.txt")
        assert tab.value(FITS)
    finally:
        stray.unlink()
    tab.type("#search", "onerror=alert(1)> ")
    tab.press("#artifacts", name)
    tab.says("#details", "Holders")
    assert tab.text("#details h2") == name
    assert tab.value("document.querySelectorAll('img:not([src^=data])').length") == 0
    assert tab.value(f"{FITS} && details.scrollWidth <= details.clientWidth")
    tab.press("#details", "Sync")
    tab.press("#confirm", "Sync")
    tab.says("#confirm", "Moved ")
    tab.says("#verdict", "Yes, as of")


def test_fetch_and_pin_need_confirmation_and_artifacts_are_paged(fleet: LocalFleet, tab: Tab) -> None:
    names = [f"npz/training/part-{number:02}.npz" for number in range(25)]
    for name in names:
        written(fleet, "c", name.removeprefix("npz/"), name.encode())
    held = {name: {each["node"] for each in durable(fleet, "c", name)["holders"]} for name in names}
    name = next(name for name in names if "a" not in held[name])
    durable(fleet, "a", names[-1])
    tab.type("#search", "npz/*")
    for number in (9, 19):
        tab.says("#artifacts tr:nth-child(10)", names[number])
        tab.press("#artifacts", "Next")
    tab.says("#artifacts", names[24])
    tab.type("#search", name)
    tab.press("#artifacts", name)
    tab.press("#details", "Fetch")
    tab.press("#confirm", "Cancel")
    assert "a" not in holders(fleet, "a", name)
    tab.press("#details", "Fetch")
    tab.press("#confirm", "Fetch")
    tab.says("#confirm", "Moved 1 artifact")
    assert "a" in holders(fleet, "a", name)
    tab.press("#confirm", "Close")
    tab.until("document.querySelector('#details td').innerText === 'a'")
    tab.press("#details", "Pin…")
    tab.press("#confirm", "Pin")
    tab.says("#confirm", "It is pinned to a")
    assert "pin" in next(each for each in fleet.ask("a", "plan", name=name)["holders"] if each["node"] == "a")["why"]


def test_a_drain_by_keyboard_and_every_control_has_a_name(fleet: LocalFleet, tab: Tab) -> None:
    for key in ("Tab", "Tab", "Enter"):
        tab.key(key)
    tab.says("#confirm", "Drain this machine?")
    assert tab.value("document.activeElement.innerText") == "Cancel"
    assert not fleet.ask("a", "status")["draining"]
    for key in ("Tab", "Enter"):
        tab.key(key)
    tab.says("#confirm", "It is drained")
    tab.key("Escape")
    tab.until("document.activeElement.innerText === 'End the drain…'")  # the focus survives the update
    for key in ("Enter", "Tab", "Enter"):
        tab.key(key)
    tab.says("#confirm", "It accepts replicas again")
    tab.key("Escape")
    assert not fleet.ask("a", "status")["draining"]
    heard = [node for node in tab.call("Accessibility.getFullAXTree")["nodes"] if not node["ignored"]]
    named = [(node["role"]["value"], node.get("name", {}).get("value")) for node in heard]
    assert [role for role, name in named if role in ("button", "searchbox", "image", "region") and not name] == []
    assert [name for role, name in named if role == "region"] == [
        *("Can this machine be destroyed now?", "Not protected", "Transfers", "Cluster", "Artifacts"),
        *("Age of the newest data", "Conflicts", "Backups", "Events"),
    ]


def test_a_hung_or_restarting_agent_is_never_shown_as_safe_and_the_tab_reconnects(fleet: LocalFleet, tab: Tab) -> None:
    tab.says("#verdict", "Yes, as of")
    with stopped(fleet, "a"):
        tab.says("#stale", "The agent does not answer")
        assert "Not known" in tab.text("#verdict")
        assert tab.value("document.title") == "a · spore"
    fleet.kill("a")
    started(fleet, "a")
    tab.says("#verdict", "Yes, as of")
    tab.call("Page.reload")
    tab.says("#link", "live")


def test_a_resumed_tab_shows_no_stale_verdict_and_a_hidden_tab_sends_no_requests(tab: Tab) -> None:
    tab.says("#verdict", "Yes, as of")
    hide = "Object.defineProperty(document, 'hidden', {value: %s, configurable: true});"
    tell = "document.dispatchEvent(new Event('visibilitychange')); document.querySelector('#verdict').innerText"
    assert "Yes" not in tab.value(hide % "true" + tell)
    streams = {
        each["requestId"] for each in tab.events("Network.requestWillBeSent") if "stream" in str(each["request"])
    }
    woken = tab.value("window.slept = 86400e3;" + hide % "false" + tell + " + stale.innerText")
    assert "Yes" not in woken
    assert "is 24\u00a0h old" in woken
    tab.says("#verdict", "Yes, as of")
    assert streams & {each["requestId"] for each in tab.events("Network.loadingFailed") if each["canceled"]}


def test_frames_buffered_during_sleep_count_as_stale(tab: Tab) -> None:
    tab.says("#verdict", "Yes, as of")
    # The stream continues with frames that are a day old. New streams are blocked, so that it stays stale.
    tab.value("window.fetch = () => Promise.reject(new Error()); window.slept = 86400e3")
    tab.says("#stale", "24 h old")
    assert "Yes" not in tab.text("#verdict")


@pytest.mark.slow
def test_a_single_node_is_safe_once_a_bucket_has_everything(chrome: Browser) -> None:
    with s3_store() as store:
        url = store.new_bucket()
        with (
            running({"a": {}}, env=store.env, allowed_external_storage=[{"schedule": "live", "url": url}]) as alone,
            chrome.tab(alone.ask("a", "page")["url"]) as tab,
        ):
            written(alone, "a", "models/best.pth", b"weights")
            tab.says("#outside", "this one has sent 1 artifact, 7 B")
            tab.says("#verdict", "has a confirmed copy on other nodes or in a bucket")
            assert url in tab.text("#outside")
            assert alone.ask("a", "status")["at_risk"]["artifacts"] == 1
            assert tab.faults() == []


def test_a_watched_directory_has_a_card_and_is_one_artifact(fleet: LocalFleet, tab: Tab, tmp_path: Path) -> None:
    (tmp_path / "notes.txt").write_text("notes")
    fleet.ask("a", "watch", path=str(tmp_path), name="notes")
    fleet.ask("a", "wait", name="watch/notes", copies=2)
    tab.says("#watches", "watched here")
    tab.says("#watches", "ago")
    tab.press("#watches", "notes")
    tab.says("#details", "Holders")
    assert "spore-part" not in tab.text("body")
    fleet.ask("a", "unwatch", name="notes")


def test_two_nodes_that_write_one_name_are_a_conflict(fleet: LocalFleet, tab: Tab) -> None:
    for node in ("b", "c"):
        written(fleet, node, "checkpoints/last.ckpt", node.encode())
        durable(fleet, "a", "checkpoint/checkpoints/last.ckpt", plain(node.encode()))
    tab.says("#conflicts", "1 conflicting version")
    tab.press("#conflicts", "Show")
    tab.says("#artifacts tbody tr", "last.ckpt~b")


# Whether each short name is on one line.
WHOLE = "[...document.querySelectorAll('.name')].every((e) => e.innerText.length > 24 || e.offsetHeight < 30)"


def test_a_guests_failed_run_leads_the_page_and_its_output_is_text(chrome: Browser, tmp_path: Path) -> None:
    script = r'"$0" -I "$1" "$2" 20 0.1; sleep 1; printf "\033[2J\033]0;x\007\377%s\n%0300d" "$3" 0 >&2; exit 3'
    with running(KEEPERS) as fleet, chrome.tab(fleet.ask("keeper-2", "page")["url"]) as tab:
        arguments = ("token", "--guest", "--write", "llama-8b-sft/*")
        token = fleet.until(lambda: fleet.spore("keeper-1", *arguments, check=False).stdout, "a guest token").strip()
        with Machine(tmp_path).join(token, "rented-gpu-1") as guest:
            assert guest.run("llama-8b-sft", ["sh", "-c", script, sys.executable, trainer.__file__, guest.outputs, ODD])
            tab.says("#runs", "1 run needs attention")
            tab.says("#runs", "Its command exited with 3")
            assert tab.value("document.querySelector('main > :not([hidden])').dataset.tone") == "bad"
            assert tab.value("document.title").startswith("1 run needs attention")
            assert tab.value("watches.hidden")
            tab.says("#fleet", "3 up")
            assert "guest" in tab.text("#fleet")
            assert "not accepting" not in tab.text("#fleet")
            for width in (1400, 390):
                tab.resize(width, 844)
                tab.press("#runs", "llama-8b-sft")
                tab.says("#details .output", f"ends at 20 with {trainer.weights_after(20).hex()}\n\ufffd{ODD}\n000")
                tab.says("#details .snapshots", "checkpoint-20")
                tab.says("#details", "spore restore llama-8b-sft")
                assert tab.value("document.querySelectorAll('.chart path, .chart .band').length") == 3
                assert tab.value(f"{FITS} && details.scrollWidth <= details.clientWidth && {WHOLE}")
                tab.key("Escape")
        assert tab.value("document.querySelectorAll('img:not([src^=data])').length") == 0
        assert tab.faults() == []


@contextmanager
def other_site() -> Iterator[str]:
    class Site(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.end_headers()
            self.wfile.write(b"<!doctype html><p>another site")

        def log_message(self, *_: object) -> None:
            """Discard the request log."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Site) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://localhost:{server.server_port}/"
        finally:
            server.shutdown()


@pytest.mark.ci
def test_nothing_is_shown_without_a_token_and_cross_site_requests_fail(chrome: Browser, fleet: LocalFleet) -> None:
    bare = fleet.ask("a", "page")["url"].partition("#")[0]
    with chrome.tab(bare) as tab:
        tab.says("#stale", "This URL is not valid")
        assert tab.text("h1") == "spore"
    with other_site() as site, chrome.tab(site) as tab:
        tab.says("p", "another site")
        options = json.dumps({"method": "POST", "mode": "no-cors", "body": '{"do": "drain"}'})
        tab.value(f"fetch('{bare}api/ask', {options}).catch(() => 0)")
        heard = lambda: {each["statusCode"] for each in tab.events("Network.responseReceivedExtraInfo")}  # noqa: E731
        fleet.until(lambda: 403 in heard(), "the agent refuses", GENEROUS_SECONDS)
    assert not fleet.ask("a", "status")["draining"]


def test_a_lone_home_shows_its_only_copy_and_no_waiting_transfer(chrome: Browser, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("pass")
    with running({"home": {}}) as home:
        home.spore("home", "watch", str(tmp_path), "--name", "code")
        with chrome.tab(home.ask("home", "page")["url"]) as tab:
            tab.says("#verdict", "home has the only copy")
            tab.says("#watches", "0 remote")
            tab.says("#moving", "No transfers are active")
            assert (tab.text("#alarms"), "at risk" in tab.text("#fleet"), tab.faults()) == ("", False, [])


def test_names_a_wanted_file_that_does_not_fit(chrome: Browser) -> None:
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running({"a": {}, "b": {"max_bytes": "3 MB"}}, env=env, min_copies=1) as fleet:
        written(fleet, "a", "models/large.pth", b"large" * 1_000_000)
        with chrome.tab(fleet.ask("b", "page")["url"]) as tab:
            tab.says("#alarms", "models/large.pth")
            assert tab.faults() == []
