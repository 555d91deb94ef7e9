"""Tests a rented player that has joined with `spore token --guest --role selfplay`."""

import signal
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import product
from pathlib import Path

import pytest

import spore as client
from node.cli.demo.local_fleet import LocalFleet, free_ports
from node.peers.pki.tokens import parse_token
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    announce_no_more_writes,
    logged,
    running,
    signalled,
    stopped,
    written,
)
from tests.support.clusters.guest_tokens import guest_token, join
from tests.support.components.command_line import spore

pytestmark = pytest.mark.processes
KINDS = {
    "game": {"roles": ["training"]},
    "sgf": {"paths": ["games/*.sgf"], "namespace": "node", "roles": ["training"]},
    "model": {"roles": ["training", "selfplay"]},
    "net": {"folders": ["nets/*/"], "strategy": "broadcast"},
}

WORKER = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with open(sys.argv[1], "wb", buffering=1 << 20) as games:
    games.write(b"game;" * 200)
    print(flush=True)
    signal.sigwait([signal.SIGTERM])
"""


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    hosts = {"a": {"role": "training"}, "b": {"role": "training"}}
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with running(hosts, {"kinds": KINDS}, env=env, flush_seconds=15) as cluster:
        join(cluster, guest_token(cluster, "--role", "selfplay"), "player")
        yield cluster


def await_file(fleet: LocalFleet, node: str, path: str, content: bytes) -> None:
    def has_content() -> bool:
        with suppress(FileNotFoundError):
            return (fleet.nodes[node].root / path).read_bytes() == content
        return False

    fleet.until(has_content, f"{node} has {content!r} in {path}", GENEROUS_SECONDS)


@pytest.mark.main
@pytest.mark.parametrize("path", ["models/best.pth", "nets/best/weights"])
def test_a_players_own_file_never_takes_the_place_of_the_model(fleet: LocalFleet, path: str) -> None:
    written(fleet, "player", path, b"from the image")
    written(fleet, "a", path, b"weights")
    await_file(fleet, "player", path, b"weights")
    written(fleet, "player", path, b"from a set-up script")
    await_file(fleet, "player", path, b"weights")
    await_file(fleet, "b", path, b"weights")


def test_a_player_cannot_put_a_model(fleet: LocalFleet) -> None:
    done = spore("put", __file__, "--kind", "model", "--name", "models/own.pth", "--dir", fleet.folder / "player")
    assert "may not write" in done.stderr


@pytest.mark.soak
def test_the_final_flush_delivers_a_file_and_an_open_database(fleet: LocalFleet) -> None:
    written(fleet, "player", "games/1.sgf", b"moves")
    with closing(sqlite3.connect(fleet.nodes["player"].root / "games/play.db")) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games AS SELECT 'e4' AS moves")
        assert fleet.terminate("player") == 0
    for trainer in "ab":
        await_file(fleet, trainer, "peers/player/games/1.sgf", b"moves")
        replica = fleet.nodes[trainer].root / "peers/player/games/play.db"
        fleet.until(replica.exists, "the database arrives", GENEROUS_SECONDS)
    fleet.start("player")


@pytest.mark.parametrize("notice", [signal.SIGUSR1, signal.SIGTERM], ids=["notice", "sigterm"])
def test_a_worker_that_closes_its_file_on_the_notice_command_loses_no_game(
    fleet: LocalFleet, notice: signal.Signals, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command signals the worker only once a closed file has been delivered, and then hangs."""
    name = notice.name.lower()
    games = fleet.folder / name / "files/games"
    delivered = fleet.nodes["a"].root / f"peers/{name}/games/closed.sgf"
    command = f"""
        echo $$ >> {fleet.folder / name}.pids; echo moves > {games}/closed.sgf
        until [ -e {delivered} ]; do sleep 0.05; done
        kill $(cat {fleet.folder / name}.worker); sleep 600
    """
    monkeypatch.setattr(fleet, "env", {**fleet.env, "SPORE_ON_NOTICE": command, "SPORE_NOTICE_SECONDS": "15"})
    join(fleet, guest_token(fleet, "--role", "selfplay"), name)
    games.mkdir(exist_ok=True)
    with subprocess.Popen([sys.executable, "-c", WORKER, games / "open.sgf"], stdout=subprocess.PIPE) as worker:
        try:
            (fleet.folder / f"{name}.worker").write_text(str(worker.pid))
            assert worker.stdout is not None
            worker.stdout.readline()
            announce_no_more_writes(fleet.folder / name)  # so only the command delays the last scan
            signalled(fleet, name, notice)
            assert fleet.wait_end(name) == 0, fleet.last_lines(name, 12)
        finally:
            worker.kill()
    await_file(fleet, "a", f"peers/{name}/games/open.sgf", b"game;" * 200)
    logged(fleet, name, "workers_notified", "was killed")
    (pid,) = (fleet.folder / f"{name}.pids").read_text().split()
    assert not Path("/proc", pid).exists()


def test_a_new_kind_names_the_old_token_and_the_refused_files_until_the_guest_has_a_new_one(fleet: LocalFleet) -> None:
    def refusals() -> list[str]:
        problems = fleet.ask("b", "status")["problems"]
        return [each["message"] for each in problems if each["code"] == "file_not_captured"]

    unused = parse_token(guest_token(fleet, "--role", "selfplay")).token_id
    fleet.spore("a", "token", "revoke", unused)
    (used,) = (row["id"] for row in fleet.ask("a", "tokens") if "player" in row["nodes"])
    fleet.ask("a", "revoke_token", token=used)
    kind = "{paths: [evals/*.json], namespace: node, roles: [training]}"
    warnings = fleet.spore("a", "config", "set", "kinds.evals", kind).stderr
    assert f"the token {used} does not cover evals/*" in warnings
    assert unused not in warnings
    fleet.until(lambda: fleet.ask("player", "status")["role_notice"], "the guest has the kind", GENEROUS_SECONDS)
    written(fleet, "player", "evals/1.json", b"{}")
    (message,) = fleet.until(refusals, "a trainer lists the refused file", GENEROUS_SECONDS)
    assert "does not cover the kind evals, so evals/1.json is not sent" in message
    fleet.spore("player", "join", guest_token(fleet, "--role", "selfplay"))
    await_file(fleet, "b", "peers/player/evals/1.json", b"{}")
    fleet.until(lambda: not refusals(), "the problem has ended", GENEROUS_SECONDS)


def test_wait_ends_only_when_every_live_player_has_the_promoted_model(fleet: LocalFleet) -> None:
    """The promoted content is on the players already, under another name."""
    players = ["member", "player"]
    join(fleet, fleet.spore("a", "token", "--ephemeral", "--role", "selfplay").stdout.strip(), "member")
    written(fleet, "a", "models/7.pth", b"seven")
    fleet.until(lambda: fleet.ask("a", "on_players", name="model/models/7.pth")["players"] == players, "both play")
    with stopped(fleet, *players):
        written(fleet, "a", "models/promoted.pth", b"seven")
        late = fleet.spore("a", "wait", "model/models/promoted.pth", "--players", "--timeout", "1", check=False)
    assert late.returncode == 1
    assert "has not reached member, player;" in late.stderr
    paths = {"model/models/promoted.pth": "models/promoted.pth", "net/nets/promoted": "nets/promoted/weights"}
    for (name, path), content in product(paths.items(), (b"seven", b"eight")):
        written(fleet, "a", path, content)
        client.wait(name, players=True, timeout=GENEROUS_SECONDS, directory=fleet.folder / "a")
        assert [(fleet.nodes[node].root / path).read_bytes() for node in players] == [content] * 2
    with stopped(fleet, "member"):  # it still holds the earlier version
        fleet.spore("a", "rm", "model/models/promoted.pth", "--version", "newest", "--yes", check=False)
        late = fleet.spore("a", "wait", "model/models/promoted.pth", "--players", "--timeout", "1", check=False)
    assert "has not reached member" in late.stderr
    done = fleet.spore("a", "wait", "model/models/promoted.pth", "--players", "--timeout", "60")
    assert done.stdout == "model/models/promoted.pth: on 2 live players\n"
    assert [(fleet.nodes[node].root / "models/promoted.pth").read_bytes() for node in players] == [b"seven"] * 2
    assert "run this on a member" in fleet.spore("player", "wait", "7.pth", "--players", check=False).stderr


def test_wait_does_not_succeed_without_a_player() -> None:
    with running({"a": {"role": "training"}}, {"kinds": KINDS}) as alone:
        written(alone, "a", "models/best.pth", b"weights")
        written(alone, "a", "games/1.sgf", b"moves")
        for name, why in (("model/models/best.pth", "no live player"), ("sgf/a/games/1.sgf", "is not of a kind")):
            done = alone.spore("a", "wait", name, "--players", "--timeout", "2", check=False)
            assert done.returncode
            assert why in done.stderr
