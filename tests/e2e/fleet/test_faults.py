"""Tests that real agents lose nothing and report the problem under signals, full disks and concurrent writes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.agent.daemon import TOGETHER_SECONDS
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    copies_below,
    durable,
    holds,
    lines,
    logged,
    one_sentence,
    plain,
    running,
    signalled,
    started,
    stopped,
    written,
)
from tests.support.disks.loop_disks import small_disk
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
MIB = 1 << 20


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    """Yield a cluster in which a's final flush ends after two seconds, and b's has all the time that it needs."""
    hosts = {**HOSTS, "b": {**HOSTS["b"], "flush_seconds": GENEROUS_SECONDS}}
    with running(hosts, flush_seconds=2, wal_bytes_max="6 MiB") as made:
        yield made


def put(fleet: LocalFleet, node: str, folder: Path, name: str, content: bytes) -> str:
    """Put content with the CLI, and return the artifact name."""
    source = folder / name
    source.write_bytes(content)
    done = fleet.spore(node, "put", str(source), "--kind", "checkpoint", "--json")
    return str(json.loads(done.stdout)["name"])


# --- signals ---


@pytest.mark.ci
def test_sigterm_with_a_backlog_exits_in_time_logs_it_and_replicates_it_after_the_restart(
    fleet: LocalFleet, tmp_path: Path
) -> None:
    small, large = os.urandom(20_000), os.urandom(3 * MIB)
    with stopped(fleet, "b", "c"):
        put(fleet, "a", tmp_path, "unsafe-small", small)
        put(fleet, "a", tmp_path, "unsafe-large", large)
        assert len(fleet.ask("a", "risk")) >= 2
        assert fleet.terminate("a") == 1
    for name in ("unsafe-small", "unsafe-large"):
        assert "on this disk alone" in logged(fleet, "a", "unsafe: ", f"checkpoint/{name} ")
    assert "at most 2 s" in logged(fleet, "a", "leaving: ")
    assert any("Traceback" in line for line in lines(fleet, "a")) is False
    started(fleet, "a")
    for name, content in (("unsafe-small", small), ("unsafe-large", large)):
        durable(fleet, "c", f"checkpoint/{name}", plain(content))
        for node in HOSTS:
            holds(fleet, node, name, content)


@pytest.mark.main
@pytest.mark.deadline
def test_the_flush_deadline_is_met_when_peers_accept_nothing(fleet: LocalFleet, tmp_path: Path) -> None:
    """A two-second flush plus the shutdown must take well under the ten seconds that container runtimes allow."""
    with stopped(fleet, "b", "c"):
        put(fleet, "a", tmp_path, "late", os.urandom(1_000))
        began = time.monotonic()
        assert fleet.terminate("a") == 1
        spent = time.monotonic() - began
    started(fleet, "a")
    durable(fleet, "a", "checkpoint/late")
    assert spent < 10.0, f"it took {spent:.1f} s"


@pytest.mark.main
def test_a_second_sigterm_exits_immediately(fleet: LocalFleet, tmp_path: Path) -> None:
    with stopped(fleet, "c"):  # b keeps its session with a, so it does not give up
        put(fleet, "b", tmp_path, "hurried", os.urandom(1_000))
        before = len([line for line in lines(fleet, "b") if "leaving: " in line])
        signalled(fleet, "b", signal.SIGTERM)
        fleet.until(
            lambda: len([line for line in lines(fleet, "b") if "leaving: " in line]) > before,
            "b leaves",
            GENEROUS_SECONDS,
        )
        time.sleep(TOGETHER_SECONDS)
        signalled(fleet, "b", signal.SIGTERM)
        assert fleet.wait_end("b") == 1
    assert "without finishing" in logged(fleet, "b", "stopped_now: ")
    started(fleet, "b")
    durable(fleet, "b", "checkpoint/hurried")


def test_sigterm_without_a_backlog_exits_with_0(fleet: LocalFleet, tmp_path: Path) -> None:
    name = put(fleet, "b", tmp_path, "safe", os.urandom(50_000))
    durable(fleet, "b", name)
    assert fleet.spore("b", "flush").returncode == 0
    assert fleet.terminate("b") == 0
    logged(fleet, "b", "left: everything accepted here is durable")
    started(fleet, "b")


@pytest.mark.slow
def test_a_frozen_node_is_declared_down_and_catches_up(fleet: LocalFleet, tmp_path: Path) -> None:
    content = os.urandom(100_000)
    with stopped(fleet, "c"):
        name = put(fleet, "a", tmp_path, "meanwhile", content)
        holds(fleet, "b", "meanwhile", content)

        def given_up() -> bool:
            return any(row["node"] == "c" and row["state"] == "down" for row in fleet.ask("a", "peers"))

        fleet.until(given_up, "a declares c down", GENEROUS_SECONDS)
        told = json.loads(fleet.spore("a", "events", "--json").stdout)
        assert any(row["event"] == "peer_down" and row["message"].startswith("c is down") for row in told)
        (risk,) = [row for row in fleet.ask("a", "risk") if row["name"] == name]
        assert (risk["copies"], risk["needed"]) == (1, 2)
        assert "only 1 eligible store" in risk["why"]
    durable(fleet, "a", name, plain(content))
    holds(fleet, "c", "meanwhile", content)
    fleet.until(fleet.meshed, "c is connected again", GENEROUS_SECONDS)


# --- files ---


@pytest.mark.main
def test_a_watched_file_larger_than_the_whole_wal_is_accepted(fleet: LocalFleet) -> None:
    content = os.urandom(9 * MIB)
    written(fleet, "a", "checkpoints/larger-than-the-log", content)
    durable(fleet, "b", "checkpoint/checkpoints/larger-than-the-log", plain(content))


@pytest.mark.slow
def test_a_full_wal_delays_puts_and_rejects_none(fleet: LocalFleet, tmp_path: Path) -> None:
    sources = []
    for number in range(150):  # over twice the WAL's capacity, while no peer receives anything for a while
        source = tmp_path / f"many-{number:03}"
        source.write_bytes(os.urandom(60_000))
        sources.append(str(source))
    with stopped(fleet, "b", "c"):
        putting = subprocess.Popen(
            command(fleet, "a", "put", *sources, "--kind", "checkpoint", "--json"),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=ROOT,
        )
        fleet.until(lambda: fleet.ask("a", "status")["wal"]["entries"] >= 30, "the log fills", GENEROUS_SECONDS)
        logged(fleet, "a", "log_full", "undelivered entries")
        fleet.until(lambda: fleet.ask("a", "status")["wal"]["waits_seconds"] > 0, "status shows it", GENEROUS_SECONDS)
    out, err = putting.communicate(timeout=GENEROUS_SECONDS)
    assert (putting.returncode, err) == (0, b"")
    assert len(json.loads(out)) == len(sources)
    assert not [line for line in lines(fleet, "a") if "disk_failed" in line]
    assert fleet.spore("a", "flush").returncode == 0
    logged(fleet, "a", "log_has_room")
    fleet.until(lambda: fleet.ask("a", "status")["wal"]["waits_seconds"] == 0, "no put waits", GENEROUS_SECONDS)


def command(fleet: LocalFleet, node: str, *arguments: str) -> list[str]:
    return [sys.executable, "-m", "node.cli", *arguments, "--dir", str(fleet.nodes[node].folder)]


@pytest.mark.slow
def test_a_file_that_changes_during_its_upload_becomes_a_new_version_and_corrupts_no_replica() -> None:
    """The file is accepted by reference, without a private copy, and overwritten in place during a slow upload."""
    hosts = {**HOSTS, "a": {"provider": "one", "bandwidth_limit": "1 MB/s"}}
    with running(hosts, copy_max="1 MiB") as fleet:
        first, second = os.urandom(12 * MIB), os.urandom(12 * MIB)
        path = written(fleet, "a", "checkpoints/moving", first)
        name = "checkpoint/checkpoints/moving"
        fleet.until(lambda: fleet.where("a", name), "it is accepted", GENEROUS_SECONDS)

        def under_way() -> bool:
            moving = [moved for node in ("b", "c") for moved in fleet.ask(node, "status")["transfers"]]
            return any(moved["bytes_done"] > 0 for moved in moving)  # receivers pull large files

        fleet.until(under_way, "it is being sent", GENEROUS_SECONDS)
        with path.open("r+b") as file:
            file.write(second)
        durable(fleet, "a", name, plain(second))
        for node in HOSTS:
            holds(fleet, node, "checkpoints/moving", second)
        lost = [line for line in lines(fleet, "a") if " lost: " in line]
        kept = copies_below(fleet, "b", first) + copies_below(fleet, "c", first)
        assert lost or kept  # either a peer has the complete first version, or the agent reported its loss
        for node in ("b", "c"):
            for path in fleet.nodes[node].root.rglob("moving*"):
                assert path.read_bytes() in (first, second)


# --- disks ---


@pytest.mark.root
def test_a_node_with_a_full_disk_rejects_replicas_with_a_reason_is_replaced_and_still_uploads(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small", 64) as disk:
        hosts = {
            **{name: dict(facts) for name, facts in HOSTS.items()},
            "d": {"provider": "four"},
        }
        hosts["c"] |= {
            "root": str(disk),
            "max_disk_usage_percent": 50,
            "min_free_disk_percent": 50,
            "min_free_bytes": "16 MiB",
        }
        folder = tmp_path / "fleet"
        with LocalFleet(folder, hosts, {"auto_sync_interval_seconds": 2, "settle_seconds": 0.3}) as fleet:
            started(fleet, "a", "b", "c")
            own = os.urandom(MIB)
            source = tmp_path / "own"
            source.write_bytes(own)
            fleet.spore("c", "put", str(source), "--kind", "checkpoint", "--wait", "2", "--timeout", "90")
            too_large = os.urandom(40 * MIB)  # more than half of the disk
            written(fleet, "a", "checkpoints/too-large", too_large)
            name = "checkpoint/checkpoints/too-large"

            def why() -> str:
                found = [row["why"] for row in fleet.ask("a", "risk") if row["name"] == name]
                return found[0] if found and found[0].startswith("c: ") else ""

            assert "its cap is 50%" in fleet.until(why, "a says why c does not take it", GENEROUS_SECONDS)
            fleet.until(lambda: fleet.where("a", name)["copies"] == 2, "b stores it", GENEROUS_SECONDS)  # type: ignore[index]
            started(fleet, "d")
            facts = durable(fleet, "a", name, plain(too_large))
            assert {holder["node"] for holder in facts["holders"]} == {"a", "b", "d"}
            _fill(fleet, disk, tmp_path)
            target = tmp_path / "fetched"
            fleet.spore("a", "get", "checkpoint/own", "-o", str(target))
            assert target.read_bytes() == own
            late = os.urandom(MIB)
            (disk / "filler").unlink()
            source.write_bytes(late)
            fleet.until(
                lambda: fleet.spore("c", "put", str(source), "--kind", "checkpoint", check=False).returncode == 0,
                "c accepts again",
                GENEROUS_SECONDS,
            )
            durable(fleet, "c", "checkpoint/own", plain(late))


def _fill(fleet: LocalFleet, disk: Path, folder: Path) -> None:
    """Fill the disk from outside, and check that puts fail with a one-line error while the agent keeps working."""
    free_bytes = os.statvfs(disk).f_bavail * os.statvfs(disk).f_frsize
    (disk / "filler").write_bytes(bytes(max(0, free_bytes - 4 * MIB)))
    source = folder / "refused"
    source.write_bytes(os.urandom(2 * MIB))

    def refused() -> str:
        done = fleet.spore("c", "put", str(source), "--kind", "checkpoint", check=False)
        return one_sentence(done.stderr) if done.returncode == 1 else ""

    assert "min_free_bytes" in fleet.until(refused, "c refuses", GENEROUS_SECONDS)
    fleet.until(lambda: not fleet.ask("c", "status")["disk"]["accepting"], "c accepts nothing", GENEROUS_SECONDS)
    # a small put needs only the WAL, but the core rejects it once it knows that the disk is full
    source.write_bytes(b"tiny")
    assert "min_free_bytes" in fleet.until(refused, "c refuses small ones too", GENEROUS_SECONDS)
