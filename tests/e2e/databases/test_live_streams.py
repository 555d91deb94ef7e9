"""Tests live databases and logs on real agents. A low `copy_max` makes a small log count as large."""

import json
import os
import sqlite3
import subprocess
import time
from contextlib import closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.cli.demo.scenario import Demo, Screen
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    HOSTS,
    announce_no_more_writes,
    lines,
    logged,
    running,
    started,
    stopped,
)
from tests.support.clusters.live_databases import (
    CREATE,
    FILL,
    KINDS,
    NAME,
    PATH,
    PLAY,
    acknowledged,
    fetched,
    no_faults,
    shows,
)
from tests.support.components.live_files import dump_of, program
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.processes


def keeps_apart(fleet: LocalFleet, dump: str) -> None:
    """Wait until a logs a reset, and b can fetch these rows from one of the names that the log states."""

    def is_kept() -> bool:
        for line in lines(fleet, "a"):
            if "begun_anew" in line:
                name = line.partition("is kept as ")[2].split()[0].strip("\"',")
                acknowledged(fleet, name)
                assert [row["set_apart_from"] for row in fleet.rows("a", "ls", glob=name)] == [NAME]
                assert name in [copy["name"] for copy in fleet.ask("a", "where", name=NAME)["set_apart"]]
                if dump_of(fetched(fleet, "b", name)) == dump:
                    return True
        return False

    fleet.until(is_kept, "the rows from before the reset are kept", GENEROUS_SECONDS)


def test_a_database_is_usable_on_other_nodes_as_it_grows_is_recreated_and_loses_its_machine() -> None:
    with running(sections=KINDS, copy_max="1 MiB") as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {PLAY}")
        shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
        writer.run(FILL)
        acknowledged(fleet)
        earlier, then = writer.run("dump"), time.time()
        shows(fleet, "b", f"peers/a/{PATH}", earlier)
        for _ in range(40):  # enough for a compaction
            writer.run(PLAY)
            acknowledged(fleet)
        old = writer.run("dump")
        shows(fleet, "c", f"peers/a/{PATH}", old)
        assert dump_of(fetched(fleet, "a", NAME)) == old
        moment = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(then)) + f"{then % 1:.6f}"[1:]
        assert dump_of(fetched(fleet, "b", NAME, "--at", moment)) == earlier
        assert [(row["name"], row["rows"]) for row in fleet.ask("a", "find", key="641")["found"]] == [(NAME, 641)]
        fleet.until(lambda: fleet.ask("a", "status")["lag_seconds"] == {NAME: 0}, "no lag is left", GENEROUS_SECONDS)

        with stopped(fleet, "a"):  # a frozen agent holds no lock
            assert writer.run(f"{PLAY}; PRAGMA wal_checkpoint(TRUNCATE)") == [[0, 0, 0]]
        fleet.kill("a")
        writer.run(PLAY)
        started(fleet, "a")
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        old = writer.run("dump")
        assert dump_of(fetched(fleet, "b", NAME)) == old

        writer.run("close")
        writer.path.unlink()
        writer.run(f"{CREATE}; {FILL}")
        kept = logged(fleet, "a", "begun_anew").partition("is kept as ")[2].split()[0].strip("\"',")
        acknowledged(fleet, kept)
        with stopped(fleet, "b", "c"):
            writer.run(PLAY)
            fleet.until(lambda: fleet.ask("a", "status")["lag_seconds"][NAME] > 1, "the lag grows", GENEROUS_SECONDS)
            assert [row["lag_seconds"] > 1 for row in fleet.ask("a", "risk") if row["name"] == NAME] == [True]
        acknowledged(fleet)
        no_faults(fleet)
        fleet.kill("a")
        new = writer.run("dump")
        assert (dump_of(fetched(fleet, "b", NAME)), dump_of(fetched(fleet, "c", kept))) == (new, old)

        shows(fleet, "b", f"peers/a/{PATH}", new)
        shows(fleet, "c", f"peers/a/{PATH}", new)
        fleet.spore("b", "rm", NAME)
        replica = fleet.nodes["b"].root / f"peers/a/{PATH}"
        fleet.until(lambda: not replica.exists(), "the replica is deleted", GENEROUS_SECONDS)
        fleet.spore("b", "undelete", NAME)
        assert dump_of(fetched(fleet, "b", NAME)) == new


@pytest.mark.parametrize("reset", ["after a gap", "in a deleted journal", "in the WAL", "before its first sign"])
@pytest.mark.parametrize("game_bytes", [2000, pytest.param(15000, marks=pytest.mark.slow)])
def test_the_rows_of_a_database_are_kept_after_a_reset_in_place(reset: str, game_bytes: int) -> None:
    fill = FILL.replace("2000", str(game_bytes))
    with running(sections=KINDS, copy_max="1 MiB") as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        writer.path.parent.mkdir()
        with stopped(fleet, "a"):  # so that the first snapshot has a sample of these rows
            writer.run(f"{CREATE}; {fill}")
            if reset == "in a deleted journal":
                writer.run("PRAGMA journal_mode=DELETE")
        fleet.until(lambda: NAME in fleet.ask("a", "status")["lag_seconds"], "a follows it", GENEROUS_SECONDS)
        acknowledged(fleet)
        if reset != "before its first sign":
            writer.run(PLAY)
            acknowledged(fleet)
        old = writer.run("dump")
        refill = fill.removesuffix("; PRAGMA wal_checkpoint")
        if reset == "after a gap":
            with stopped(fleet, "a"):
                writer.run("close")
                writer.run(f"DELETE FROM games; {fill}")
                writer.run("close")
        elif reset == "in a deleted journal":
            writer.run(f"BEGIN; UPDATE games SET moves = randomblob({game_bytes})")
            fleet.ask("a", "status")  # meanwhile the agent opens the journal, so that it needs no scan
            writer.run("COMMIT")
        elif reset == "in the WAL":
            writer.run(f"BEGIN; DROP TABLE games; {CREATE.partition(';')[2]}; {refill}; COMMIT")
            acknowledged(fleet)
            writer.run(f"PRAGMA wal_checkpoint; {PLAY}")
        else:  # the snapshot before the new schema has only new rows
            writer.run(f"BEGIN; DELETE FROM games; {refill}; COMMIT")
            acknowledged(fleet)
            writer.run("CREATE TABLE players(name); PRAGMA wal_checkpoint")
        acknowledged(fleet)
        keeps_apart(fleet, old)
        no_faults(fleet)


@pytest.mark.main
def test_the_rows_in_the_wal_of_a_small_database_are_kept_when_it_is_recreated() -> None:
    with running() as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        writer.path.parent.mkdir()
        for statements in (CREATE, PLAY, PLAY):
            writer.run(statements)
            acknowledged(fleet)
        old = writer.run("dump")
        with stopped(fleet, "a"):
            writer.run("close")
            writer.path.unlink()
            writer.run(f"{CREATE}; {PLAY}")
        acknowledged(fleet)
        keeps_apart(fleet, old)
        no_faults(fleet)


def test_a_reset_is_found_although_the_last_snapshot_came_before_a_checkpoint() -> None:
    create = f"{CREATE}; {FILL.replace('2000', '15000')}"
    with running() as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        with stopped(fleet, "a"):
            writer.path.parent.mkdir()
            writer.run(create)
        acknowledged(fleet)
        old = writer.run("dump")
        with stopped(fleet, "a"):
            writer.run("close")
            writer.path.unlink()
            writer.run(f"{create}; DELETE FROM games WHERE id > 500")  # the main file cannot be queried for now
        acknowledged(fleet)
        writer.run("PRAGMA wal_checkpoint")
        keeps_apart(fleet, old)


@pytest.mark.slow
def test_a_damaged_small_database_is_not_safe() -> None:
    with running() as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {PLAY}; CREATE TABLE other(x)")
        acknowledged(fleet)
        writer.run(f"BEGIN; {PLAY}; PRAGMA writable_schema=ON; UPDATE sqlite_schema SET rootpage = 2; COMMIT")
        assert "is damaged" in logged(fleet, "a", "snapshot_failed")
        assert not fleet.ask("a", "safe", deadline_seconds=3)["safe"]


@pytest.mark.slow
def test_files_of_a_shared_kind_keep_their_paths_and_survive_the_final_flush() -> None:
    """One is a log, and the other a database with a rollback journal."""
    rented = {**HOSTS["a"], "ephemeral": True, "issuer": False, "flush_seconds": GENEROUS_SECONDS}
    hosts = {**HOSTS, "a": rented, "b": {**HOSTS["b"], "issuer": True}}
    with running(hosts, KINDS, copy_max="1 MiB") as fleet, program(fleet.nodes["a"].root / "runs/study") as writer:
        writer.path.parent.mkdir()
        log, replica = writer.path.with_name("train.log"), fleet.nodes["b"].root / "runs/train.log"
        with log.open("wb", buffering=0) as file:
            writer.run(f"{CREATE.replace('WAL', 'DELETE')}; {PLAY}")
            for content in (b"start\n", b"loss 0.5\n" * 200_000, b"loss 0.4\n"):
                file.write(content)
                fleet.until(
                    lambda: replica.exists() and replica.read_bytes() == log.read_bytes(),
                    "the log arrives",
                    GENEROUS_SECONDS,
                )
            for sql in (FILL, PLAY):
                writer.run(sql)
                shows(fleet, "b", "runs/study", writer.run("dump"))
            assert fleet.ask("b", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
            listed = json.loads(fleet.spore("b", "ls", "--json").stdout)
            assert [(row["name"], row["origin"]) for row in listed] == [
                ("run/runs/study", "a"),
                ("run/runs/train.log", "a"),
            ]
            file.write(b" 99%")
            writer.run(PLAY)
            announce_no_more_writes(fleet.nodes["a"].folder)
            assert fleet.terminate("a") == 0
        assert fetched(fleet, "c", "run/runs/train.log").read_bytes() == log.read_bytes()
        assert dump_of(fetched(fleet, "c", "run/runs/study")) == writer.run("dump")
        no_faults(fleet)
        with closing(sqlite3.connect(fleet.nodes["b"].root / "runs/study", isolation_level=None)) as resumed:
            shows(fleet, "b", "runs/study", writer.run("dump"))
            resumed.execute(PLAY)  # the replica becomes the file of a user
            ours = dump_of(fleet.nodes["b"].root / "runs/study")
            assert fleet.ask("b", "wait", name="run/runs/study", copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        assert dump_of(fetched(fleet, "c", "run/runs/study")) == ours


def test_a_closed_database_is_copied_whole_until_it_changes_and_its_file_outlives_that_copy() -> None:
    """The first version is the user's own file, whose stat stays the same while the commits are in the WAL."""
    name = "run/runs/study"
    with running(HOSTS, KINDS, ("a", "b"), copy_max="1 MiB") as fleet, program(fleet.folder / "study") as writer:
        started(fleet, "c")
        writer.run(f"{CREATE}; {FILL}")
        writer.run("close")
        (fleet.nodes["a"].root / "runs").mkdir()
        writer.path = writer.path.rename(fleet.nodes["a"].root / "runs/study")
        fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)
        writer.run(PLAY)
        # The closed study arrived as an ordinary file, which keeps its journal mode.
        shows(fleet, "b", "runs/study", writer.run("dump"), "wal")
        notes = fleet.nodes["b"].root / ".spore/live"
        fleet.until(lambda: any(notes.glob("*.json")), "it is a stream", GENEROUS_SECONDS)
        acknowledged(fleet, name)  # so far, only b is known to have the last commit
        assert writer.path.exists()
        assert dump_of(fetched(fleet, "c", name)) == writer.run("dump")
        no_faults(fleet)


@pytest.mark.slow
def test_the_commands_for_whole_versions_apply_to_a_stream(store: Store) -> None:
    name, url, hosts = "run/runs/study", store.new_bucket(), {**HOSTS, "d": {"provider": "four", "ephemeral": True}}
    backups = [{"url": f"{url}/backup", "schedule": "live"}]
    with (
        running(hosts, KINDS, env=store.env, copy_max="1 MiB", allowed_external_storage=backups) as fleet,
        program(fleet.nodes["a"].root / "runs/study") as writer,
    ):
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL}")
        acknowledged(fleet, name)
        fleet.until(lambda: not fleet.ask("b", "where", name=name)["blake3"], "it is a stream", GENEROUS_SECONDS)
        earlier = writer.run("dump")
        fleet.spore("a", "broadcast", name)
        shows(fleet, "d", "runs/study", earlier)

        shows(fleet, "c", "runs/study", earlier)
        (fleet.nodes["c"].root / "runs/mine").write_bytes(b"mine")
        (fleet.nodes["c"].root / "runs/mine").rename(fleet.nodes["c"].root / "runs/study")
        fleet.ask("c", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)
        writer.run(PLAY)
        acknowledged(fleet, name)
        earlier = writer.run("dump")
        fleet.until(lambda: not fleet.ask("c", "where", name=name)["blake3"], "c knows the snapshot", GENEROUS_SECONDS)
        assert fetched(fleet, "c", fleet.ask("c", "here", name=name)["set_aside"]).read_bytes() == b"mine"
        assert dump_of(fleet.nodes["c"].root / "runs/study") == earlier

        assert fleet.ask("a", "outside", name=name, timeout_seconds=GENEROUS_SECONDS)["outside"]
        fleet.until(lambda: not fleet.ask("b", "where", name=name)["blake3"], "b knows the snapshot", GENEROUS_SECONDS)
        export = fleet.command("b", "transfer", "--artifacts", name, f"{url}/export")
        subprocess.run(export, env={**os.environ, **store.env}, check=True, capture_output=True)
        (fleet.folder / "exported").write_bytes(*store.contents(f"{url}/export").values())
        assert dump_of(fleet.folder / "exported") == earlier

        writer.run("DELETE FROM games WHERE id = 1")
        newest = fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)["digest"]
        replica = fleet.nodes["d"].root / "runs/study"
        fleet.until(lambda: replica.exists() and replica.stat().st_size > 4, "c's version has left", GENEROUS_SECONDS)
        shows(fleet, "d", "runs/study", writer.run("dump"))
        fleet.spore("b", "rm", name, "--version", newest)
        assert dump_of(fetched(fleet, "b", name)) == earlier
        shows(fleet, "d", "runs/study", earlier)


def test_wait_is_about_this_nodes_commits_when_another_node_writes_the_same_name() -> None:
    name = "run/runs/study"
    with running(sections=KINDS, copy_max="1 MiB") as fleet, program(Path()) as writer:
        digests = []
        with stopped(fleet, "a", "b"):  # or a's replica could take the path on b first
            for node in ("a", "b"):
                writer.path = fleet.nodes[node].root / "runs/study"
                writer.path.parent.mkdir(exist_ok=True)
                writer.run(f"{CREATE}; {PLAY}")
        for node in ("a", "b"):
            writer.path = fleet.nodes[node].root / "runs/study"
            writer.run(FILL)
            digests.append(fleet.ask(node, "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)["digest"])
        fleet.until(
            lambda: fleet.ask("a", "where", name=name)["digest"] == digests[1], "b's is the newest", GENEROUS_SECONDS
        )
        assert fleet.ask("a", "wait", name=name, copies=2, timeout_seconds=GENEROUS_SECONDS)["digest"] == digests[0]


def test_a_small_database_has_only_its_stream_and_a_restart_repeats_no_snapshot() -> None:
    with running() as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        with stopped(fleet, "a"):
            writer.path.parent.mkdir()
            writer.run(CREATE)
        for _ in range(3):
            writer.run(PLAY)
            acknowledged(fleet)
        shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
        found = fleet.ask("a", "where", name=NAME)
        assert found["stream"]
        fleet.terminate("a")
        started(fleet, "a")
        acknowledged(fleet)
        (row,) = fleet.rows("a", "ls")
        assert (row["digest"], row["size"]) == (found["digest"], fetched(fleet, "b", NAME).stat().st_size)


@pytest.mark.slow
def test_the_demo_rebuilds_a_stream_from_each_root_and_notices_a_lost_one() -> None:
    with running(sections=KINDS, copy_max="1 MiB") as fleet, program(fleet.nodes["a"].root / PATH) as writer:
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL}")
        shows(fleet, "b", f"peers/a/{PATH}", writer.run("dump"))
        acknowledged(fleet)
        demo = Demo(fleet, Screen(), 0.0)

        def violations() -> list[str]:
            return list(demo._check_artifact("a", NAME, {"b": {}, "c": {}, "a": {}}, set()))

        fleet.until(lambda: not violations(), "the demo finds every copy", GENEROUS_SECONDS)
        fleet.kill("b")
        fleet.nodes["b"].root.rename(fleet.folder / "lost")
        assert f"{NAME} is in 1 other stores (c), and not listed at risk" in violations()
