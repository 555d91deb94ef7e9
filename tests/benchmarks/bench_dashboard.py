"""Measures the dashboard in Chromium: time to render, cost to the agent, and time to show a node failure.

    python -m tests.benchmarks.bench_dashboard drawn [records] [nodes]        (default 1,000,000 and 1,000)
    python -m tests.benchmarks.bench_dashboard cost [records] [nodes]         (default 10,000 and 1,000)
    python -m tests.benchmarks.bench_dashboard death

The records and nodes are written directly into one real agent's manifest. The nodes have no address, so they count as
down. "Drawn" is the time from navigation to the first frame that shows the verdict, the map and the artifacts.
"""

import signal
import sqlite3
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from node.agent.dashboard.feed import LINGER_SECONDS
from node.cli.demo.local_fleet import LocalFleet
from protocol.maintenance.sweep import FIRST_MS
from protocol.values import Member
from storage.manifest.rows import MEMBER_COLUMNS, member_row
from tests.benchmarks.bench_million import RECORDS, fill, processor_seconds, resident_mib, start
from tests.support.clusters.agents import running, started
from tests.support.programs.browser import Browser, Tab, browser

ROUNDS, DEATHS, WATCH_SECONDS = 7, 3, 20.0
DRAWN = """new MutationObserver((_, observer) => {
    if (!['.short', '.domain', '#artifacts td'].every((each) => document.querySelector(each))) return;
    observer.disconnect();
    requestAnimationFrame(() => setTimeout(() => (window.drawn = performance.now())));
}).observe(document, {childList: true, subtree: true})"""
SAID = """new Promise((resolve) => {
    const look = () => /%s/.test(alarms.innerText) ? resolve(Date.now() / 1000) : setTimeout(look, 10);
    look();
})"""


@contextmanager
def large(records: int, nodes: int) -> Iterator[LocalFleet]:
    with tempfile.TemporaryDirectory(prefix="spore-page-") as folder, LocalFleet(Path(folder), {"a": {}}) as fleet:
        fill(fleet.nodes["a"].folder / "manifest.db", "a", records)
        _add_members(fleet.nodes["a"].folder / "manifest.db", nodes - 1)
        start(fleet)
        yield fleet


def drawn(records: int = RECORDS, nodes: int = 1_000) -> None:
    """Measure the time to render while the agent is idle and during its first sweep.

    The sweep begins 15 s after startup and takes half a core for minutes, because every record is under-replicated.
    After the first minute, the list of wanted artifacts grows too.
    """
    with browser() as chromium, large(records, nodes) as fleet:
        began, before = time.monotonic(), resident_mib(fleet, "a")
        measure(fleet, chromium, "with the agent at rest", 5)
        print(f"the agent's memory: {before:.1f} MiB before, {resident_mib(fleet, 'a') - before:.1f} more after these")
        time.sleep(max(0.0, began + FIRST_MS / 1000 - time.monotonic()))
        measure(fleet, chromium, "while it sweeps", ROUNDS)
        measure(fleet, chromium, "the same with a URL opened late", 3, 2 * LINGER_SECONDS)


def measure(fleet: LocalFleet, chromium: Browser, how: str, rounds: int, later_seconds: float = 0.0) -> None:
    """Print the time to render. Each round uses a new tab and starts without the agent's cached responses.

    The browser navigates one second after `spore ui`. `later_seconds` delays it until the agent has stopped refreshing.
    """
    times = []
    for _ in range(rounds):
        fleet.ask("a", "page", close=True)
        with chromium.tab("about:blank", script=DRAWN) as tab:
            url = fleet.ask("a", "page")["url"]
            time.sleep(1 + later_seconds)  # lets the browser create its window
            tab.call("Page.navigate", url=url)
            times.append(tab.until("window.drawn"))
            wire = _wire_bytes(tab)
            tab.says("#conflicts", "No two")  # the last section to load
    each = ", ".join(f"{ms:.0f}" for ms in times)
    print(f"drawn {how}: {statistics.median(times):.0f} ms median, of {each}; {wire / 1000:.1f} KB on the wire")


def _wire_bytes(tab: Tab) -> int:
    whole = {each["requestId"]: each["encodedDataLength"] for each in tab.events("Network.loadingFinished")}
    parts = [each["dataLength"] for each in tab.events("Network.dataReceived") if each["requestId"] not in whole]
    return int(sum(whole.values()) + sum(parts))


def cost(records: int = 10_000, nodes: int = 1_000) -> None:
    """Measure the agent's CPU and memory use with an open tab. A sweep over a million records would mask them."""
    with large(records, nodes) as fleet, browser() as chromium:
        time.sleep(20)
        alone, before = _share(fleet), resident_mib(fleet, "a")
        with chromium.tab(fleet.ask("a", "page")["url"], script=DRAWN) as tab:
            tab.says("#conflicts", "No two")
            print(f"the agent takes {alone:.1%} of a core without a tab, {_share(fleet):.1%} with one")
            print(f"its memory: {before:.1f} MiB before, {resident_mib(fleet, 'a') - before:.1f} more with the tab")


def _share(fleet: LocalFleet) -> float:
    before = processor_seconds(fleet, "a")
    time.sleep(WATCH_SECONDS)
    return (processor_seconds(fleet, "a") - before) / WATCH_SECONDS


def _add_members(path: Path, count: int) -> None:
    def member(number: int) -> Member:
        node, provider = f"keeper-{number:03}", f"provider-{number % 4}"
        place = {
            "provider": provider,
            "domain": f"{provider}/region-{number % 12}",
            "store": node.encode().ljust(16, b"."),
        }
        return Member(node, 1, accepting=True, capacity_bytes=1 << 40, used_bytes=number << 26, **place)

    rows = [member_row(member(number)) for number in range(count)]
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.executemany(f"INSERT INTO members ({MEMBER_COLUMNS}) VALUES ({', '.join('?' * len(rows[0]))})", rows)


def death() -> None:
    """Measure the time to show a failure at default intervals. SIGSTOP simulates a machine that vanishes silently."""
    defaults = dict.fromkeys(("auto_sync_interval_seconds", "gossip_interval_seconds"))
    with running(**defaults) as fleet, browser() as chromium, chromium.tab("about:blank") as tab:
        alone = _share(fleet)
        tab.call("Page.navigate", url=fleet.ask("a", "page")["url"])
        tab.says("#verdict", "Yes")
        print(f"one of three agents takes {alone:.1%} of a core without a tab, {_share(fleet):.1%} with one")
        ends: dict[str, Callable[[], object]] = {
            "kill -9": lambda: fleet.kill("b"),
            "frozen": lambda: fleet._signal("b", signal.SIGSTOP),
        }
        for how, end in ends.items():
            named, down = [], []
            for _ in range(DEATHS if how == "kill -9" else 2):
                tab.until("!alarms.innerText")
                time.sleep(2)
                began = time.time()
                end()
                named.append(tab.value(SAID % "^b ") - began)
                down.append(tab.value(SAID % "^b is down") - began)
                fleet.kill("b")
                started(fleet, "b")
            print(
                f"{how}: shown after {min(named):.2f} to {max(named):.2f} s, "
                f"declared down after {min(down):.1f} to {max(down):.1f} s"
            )


if __name__ == "__main__":
    {"drawn": drawn, "cost": cost, "death": death}[(sys.argv[1:] or ["drawn"])[0]](*map(int, sys.argv[2:]))
