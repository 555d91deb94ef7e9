"""The dashboard in Chromium, against running agents."""

import json
import os
import re
import shutil
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from node.agent.dashboard.feed import RISKS_MAX
from node.agent.dashboard.runs import LINE_CHARACTERS_MAX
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
from tests.support.components.dashboards import Visitor
from tests.support.programs.browser import Browser, Tab, browser, chromium
from tests.support.servers.buckets import s3_store

pytestmark = [pytest.mark.processes, pytest.mark.skipif(chromium() is None, reason="chromium is not installed")]

ODD = "<img src=x onerror=alert(1)> \"q\" 'r' &amp; [1]* %2f ${x} `spore y`"
FITS = "document.documentElement.scrollWidth <= innerWidth"
WIDTHS = (390, 1280)
SETTABLE_CLOCK = "const real = Date.now; window.slept = 0; Date.now = () => real() + window.slept;"
SLOW_ANSWER = """
    const fast = fetch;
    fetch = async (...request) => {
      fetch = fast;
      const response = await fast(...request);
      await new Promise((done) => setTimeout(done, 1500));
      window.answered = true;
      return response;
    };
"""


@pytest.fixture(scope="module", name="chrome")
def chrome_fixture() -> Iterator[Browser]:
    with browser() as opened:
        yield opened


@pytest.fixture(scope="module", name="fleet")
def fleet_fixture(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFleet]:
    """A shared cluster. Every test leaves all nodes running, and no data at risk on node a."""
    env = {"HOME": str(tmp_path_factory.mktemp("home"))}  # without the data directories of other tests
    with running({**HOSTS, "d": {"provider": "three"}}, env=env, ignore_files=["results.csv"]) as fleet:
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


def widths(tab: Tab) -> Iterator[int]:
    """Repeat a loop's body on a phone and on a laptop. Neither the page nor an open dialog may scroll sideways."""
    for width in WIDTHS:
        tab.resize(width, 844)
        yield width
        assert tab.value(f"{FITS} && details.scrollWidth <= details.clientWidth")


def shows(tab: Tab, selector: str, *phrases: str) -> None:
    for _ in widths(tab):
        for phrase in phrases:
            tab.says(selector, phrase)


@pytest.mark.main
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
    tab.press("#confirm", "Close")
    shows(tab, "#details tbody tr", "pinned", "Unpin…")
    assert tab.text("#details").count("Unpin…") == 1
    assert "pinned to a" in fleet.spore("a", "where", name).stdout
    assert "pin" in next(each for each in fleet.ask("a", "plan", name=name)["holders"] if each["node"] == "a")["why"]
    tab.press("#details", "Unpin…")
    assert "is no longer pinned to a" in fleet.spore("a", "unpin", name).stdout
    tab.press("#confirm", "Unpin")
    shows(tab, "#confirm .bad", "It was not pinned to a")
    assert "was not pinned to b" in fleet.spore("a", "unpin", name, "--node", "b").stdout


def test_a_drain_by_keyboard_and_every_control_has_a_name(fleet: LocalFleet, tab: Tab) -> None:
    tab.value("verdict.querySelector('button').focus()")
    for key in ("Tab", "Enter"):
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
    assert [name for role, name in named if role == "region" and name not in ("Runs", "Players")] == [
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
    written(fleet, "a", "checkpoints/draft~1.ckpt", b"no conflict")
    durable(fleet, "a", "checkpoint/checkpoints/draft~1.ckpt")
    tab.says("#conflicts", "1 conflicting version")
    tab.press("#conflicts", "Show")
    tab.until("artifacts.querySelectorAll('tbody tr').length === 1")
    shows(tab, "#artifacts tbody tr", "last.ckpt~b")


def test_a_yes_admits_ignored_files_and_is_withheld_beside_another_data_directory(fleet: LocalFleet, tab: Tab) -> None:
    written(fleet, "a", "results.csv", b"1,2")
    other = Path(fleet.env["HOME"], ".spore")
    try:
        shows(tab, "#verdict", "Yes, as of", "on other nodes, or is ignored. No other directory was checked.")
        shutil.copytree(fleet.nodes["b"].folder / "identity", other / "identity")
        shows(tab, "#verdict", "Only partly checked", f"This machine also has {other}. Before you destroy it, run")
        assert "Yes" not in tab.value("document.title")
    finally:
        shutil.rmtree(other, ignore_errors=True)


def test_with_all_holders_stopped_the_file_without_a_copy_comes_first(fleet: LocalFleet, tab: Tab) -> None:
    names = [f"training/old-{number}.npz" for number in range(RISKS_MAX + 10)]
    try:
        fleet.terminate("c")
        fleet.terminate("d")
        for name in names:  # with only one copy, they count as at risk without the minute of grace before a repair
            written(fleet, "a", name, name.encode())
        fleet.until(lambda: sum(row["copies"] for row in fleet.ask("a", "risk")) >= len(names), "b has them")
        fleet.terminate("b")
        written(fleet, "a", "training/unique.npz", b"unique")
        shows(tab, ".lost tbody tr", "unique.npz", "no other node has confirmed a copy")
        tab.says(".lost tbody tr:last-child", "it was copied to ")
        assert "unique.npz" in fleet.spore("a", "safe", "--deadline", "1", check=False).stdout.splitlines()[1]
        shows(tab, "#fleet .chips", "3 down")
        shows(tab, "#alarms", "Run spore restart --now on c.\n\nIf it is lost for good, run spore remove c.")
        assert "spore remove" not in tab.value("[...alarms.querySelectorAll('strong')].map((e) => e.innerText).join()")
        findings = json.loads(fleet.spore("a", "doctor", "--json", check=False).stdout)["findings"]
        assert len([each for each in findings if each["message"].startswith("c ")]) == 1
    finally:
        started(fleet, *[node for node in "bcd" if not fleet.nodes[node].running])
    fleet.ask("a", "flush", deadline_seconds=GENEROUS_SECONDS)


def attempt(fleet: LocalFleet, run: str, number: int, output: str = "", state: str = "failed") -> None:
    """Report an attempt of a run on node b, as `spore run` would."""
    token = f"{number:08}"
    fleet.ask("b", "run_begin", run=run, token=token)
    fleet.ask("b", "run_report", run=run, token=token)
    if output:
        fleet.ask("b", "run_output", run=run, attempt=token, text=f"{output}\n", ended=True, timeout_seconds=30)
    if state != "running":
        fleet.ask("b", "run_end", run=run, token=token, state=state, exit_code=1)


def test_failed_runs_hide_no_other_run_and_no_error_is_cut_silently(fleet: LocalFleet, tab: Tab) -> None:
    error = "RuntimeError: " + "shape mismatch " * 42 + "at the end"
    attempt(fleet, "sweep-0", 1, error)
    attempt(fleet, "sweep-0", 2, "x" * (LINE_CHARACTERS_MAX + 7))
    for number in range(1, 9):
        attempt(fleet, f"sweep-{number}", 1)
    attempt(fleet, "long", 1, state="running")
    shows(tab, "#runs", "9 runs need attention", "long")
    assert "sweep-0" not in tab.text("#runs")
    fleet.ask("b", "run_end", run="long", token=f"{1:08}", state="finished")
    tab.press("#runs", "All 10 runs")
    shows(tab, "#details", "sweep-0", "long")
    tab.type("#details input", "SWEEP-0")
    tab.until("details.querySelectorAll('.run').length === 1")
    tab.press("#details", "sweep-0")
    shows(tab, "#details", error, "x… [7 more characters]", "spore logs sweep-0 --all")
    assert tab.value("details.querySelectorAll('.divider').length") == 2


def test_a_name_of_wide_characters_wraps(fleet: LocalFleet, tab: Tab) -> None:
    for title in ("日本語の長いモデル名前最終版学習済み重みです", "Щ" * 20):  # the second is wide in any font
        name = f"model/models/{title[:20]}.pth"
        written(fleet, "a", name.removeprefix("model/"), name.encode())
        tab.type("#search", title[:20])
        shows(tab, "#artifacts", name)
        tab.press("#artifacts", name)
        for _ in widths(tab):
            tab.says("#details", "Holders")
            assert tab.value("((title) => title.scrollWidth <= title.clientWidth)(details.querySelector('h2'))")
        tab.key("Escape")


def test_a_search_ignores_case_stays_fresh_and_keeps_the_focus(fleet: LocalFleet, tab: Tab) -> None:
    name = "model/models/Llama-3-8B_Best.pth"
    written(fleet, "a", name.removeprefix("model/"), b"llama")
    durable(fleet, "a", name)
    for text in ("*[K-M]lama*", "model/*BEST.pth", "Llama*", "llama"):
        tab.type("#search", "no such name")
        tab.says("#artifacts", "No artifact matches")
        tab.type("#search", text)
        shows(tab, "#artifacts", name)
    tab.value(SLOW_ANSWER)
    tab.until("window.answered")
    tab.value("artifacts.querySelector('button').focus()")
    written(fleet, "a", "models/A-llama.pth", b"sorts first")
    shows(tab, "#artifacts tbody tr", "A-llama.pth")
    assert tab.value("document.activeElement.innerText") == name
    tab.press("#fleet", "All nodes")
    tab.type("#details input", "no such node")
    tab.says("#details", "Nothing matches")
    tab.type("#details input", "up")
    tab.until("details.querySelectorAll('tbody tr').length === 4")
    shows(tab, "#details tbody tr", "up")


def test_a_drain_during_a_slow_upload_is_not_called_drained(fleet: LocalFleet, tab: Tab) -> None:
    fleet.ask("a", "limit", node="", rate="0.05")
    try:
        written(fleet, "a", "training/slow.npz", os.urandom(8 << 20))
        shows(tab, "#moving", "of 16.0 MiB have arrived, counting all 2 copies")
        tab.press("#verdict", "Drain…")
        tab.press("#confirm", "Drain")
        tab.says("#verdict", "End the drain")
        tab.press("#confirm", "Stop waiting")
        shows(tab, "#alarms", "the agent is draining")
        shows(tab, "#fleet", "this machine · worker · draining")
        assert "drained " not in fleet.spore("a", "status", check=False).stdout
        fleet.ask("a", "limit", node="", rate="default")
        tab.says("#alarms", "the agent is drained")
        tab.says("#fleet", "· drained")
    finally:
        fleet.ask("a", "limit", node="", rate="default")
        fleet.ask("a", "drain", undo=True)


def test_only_an_issuer_offers_to_add_a_machine_and_a_closed_tab_says_so(
    chrome: Browser, fleet: LocalFleet, tab: Tab
) -> None:
    shows(tab, "#fleet", "Add a machine…")
    with chrome.tab(fleet.ask("b", "page")["url"]) as other:
        shows(other, "#fleet", "4 up")
        assert "Add a machine" not in other.text("#fleet")
        fleet.ask("b", "page", close=True)
        shows(other, "#stale", "The dashboard was closed. Run spore ui")
        assert other.faults() == []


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
            for width in WIDTHS:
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


def test_the_players_come_worst_first_each_with_its_cause(chrome: Browser) -> None:
    hosts = {name: {"role": "selfplay"} for name in ("fine", "full", "stopped")}
    hosts["full"]["max_bytes"] = "3 MB"
    model = "<img src=x onerror=alert(1)>.pth"
    kinds = {
        "game": {"paths": ["games/*"], "namespace": "node", "roles": ["training"]},
        "model": {"paths": ["models/*"], "strategy": "broadcast"},
    }
    with running({"trainer": {"role": "training"}, **hosts}, {"kinds": kinds}, min_copies=1) as fleet:
        written(fleet, "fine", "games/1.game", b"moves")
        written(fleet, "trainer", f"models/{model}", b"large" * 1_000_000)
        version = durable(fleet, "trainer", f"model/models/{model}")["digest"][:8]
        with chrome.tab(fleet.ask("trainer", "page")["url"]) as tab:
            shows(tab, ".player.bad", "full", "none", f"models/{model} is missing")
            fleet.terminate("stopped")
            shows(tab, "#players", "2 of 3 players need attention", "1 running player lacks the newest model")
            shows(tab, ".player:nth-child(2)", "down", "stopped is down", "spore restart --now")
            shows(tab, ".player:nth-child(3)", "fine", f"Model {model} {version}")
            assert re.search(r"Newest game \d+ s", tab.text(".player:nth-child(3)"))
            assert "stopped is down" not in tab.text("#alarms")
            assert tab.value("document.title").startswith("2 of 3 players need attention")
            visitor = Visitor(fleet.ask("trainer", "page")["url"])
            for text, nodes in (("IS+down", ["stopped"]), ("up", ["full", "fine"])):
                found = json.loads(visitor.http("GET", f"/api/players?text={text}")[1])
                assert [row["node"] for row in found["rows"]] == nodes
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


@pytest.mark.main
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
