"""`delete_originals_after`, with real agents."""

import os
import sqlite3
from contextlib import closing, suppress

import pytest

from storage.blobstore.originals import LEAVING
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    copies_below,
    durable,
    holds,
    logged,
    process_id,
    running,
    started,
    written,
)
from tests.support.clusters.guest_tokens import guest_token, join

pytestmark = pytest.mark.processes

PLAY = {
    "paths": ["plays/*.*"],
    "folders": ["episodes/*/"],
    "namespace": "node",
    "roles": ["training"],
    "versions": 1,
    "delete": "propagate",
    "delete_originals_after": "2s",
}
KINDS = {"kinds": {"play": PLAY}}


def wait_until_deleted(fleet, *files):
    def are_deleted():
        """A file that awaits its second check in `leaving` would return after a kill."""
        leaving = (file for node in fleet.nodes.values() for file in node.root.glob(f".spore/{LEAVING}/*"))
        return not any(file.exists() for file in files) and not any(leaving)

    fleet.until(are_deleted, "the originals are deleted", GENEROUS_SECONDS)


def delivered(fleet, node):
    """Return the contents of the files that the trainer has of a player."""
    contents = []
    for file in (fleet.nodes["a"].root / "peers" / node).rglob("*"):
        with suppress(IsADirectoryError, FileNotFoundError):
            contents.append(file.read_bytes())
    return sorted(contents)


def deleted_but_open(fleet, node):
    folder = f"/proc/{process_id(fleet, node)}/fd"
    targets = []
    for descriptor in os.listdir(folder):
        with suppress(FileNotFoundError):
            targets.append(os.readlink(f"{folder}/{descriptor}"))
    return [target for target in targets if target.endswith("(deleted)") and "/files/" in target]


@pytest.mark.main(cases=["guest"])
@pytest.mark.parametrize("player", ["b", "guest"])
def test_a_player_deletes_its_files_and_the_trainer_keeps_every_one(player):
    hosts = {"a": {"role": "training", "issuer": True}} | ({"b": {}} if player == "b" else {})
    with running(hosts, KINDS, min_copies=1) as fleet:
        if player == "guest":
            join(fleet, guest_token(fleet, "--write", "play/*"), player)
        root = fleet.nodes[player].root
        contents = []
        for generation in range(4):
            files = {
                "plays/shard.npz": os.urandom(5 << 20),
                "plays/game.sgf": b"game %d" % generation,
                "episodes/one/moves.bin": b"moves %d" % generation,
            }
            for path, content in files.items():
                written(fleet, player, path, content)
            contents += files.values()
            wait_until_deleted(fleet, *(root / path for path in files), root / "episodes/one")
            if generation == 1:
                fleet.kill(player)
                fleet.start(player)
        fleet.kill(player)
        fleet.start(player)
        wait_until_deleted(fleet, written(fleet, player, "plays/first.sgf", b"first"))
        (root / "plays").rename(root / "moved")  # this would delete the name of each file that a user has moved
        wait_until_deleted(fleet, written(fleet, player, "plays/last.sgf", b"last"))
        files = sorted({*contents, b"first", b"last"} - {b"moves 0", b"moves 1", b"moves 2"})
        fleet.until(lambda: delivered(fleet, player) == files, "a has every file once", GENEROUS_SECONDS)
        for generation, label in enumerate([player, f"{player}~2", f"{player}~3"]):  # these copies have no path
            fleet.spore("a", "get", f"play/{player}/episodes/one~{label}", "--output", f"{fleet.folder}/got-{label}")
            assert (fleet.folder / f"got-{label}/moves.bin").read_bytes() == b"moves %d" % generation
        holds(fleet, "a", f"peers/{player}/plays/game.sgf", b"game 3")
        assert copies_below(fleet, player, *contents) == []
        assert list((root / ".spore").glob("trash/*")) == []
        assert deleted_but_open(fleet, player) == []
        assert fleet.spore(player, "safe").returncode == 0


def test_files_stay_without_a_persistent_holder_and_while_a_program_may_need_them():
    hosts = {"a": {"role": "training"}, "b": {}, "c": {"ephemeral": True}}
    with running(hosts, KINDS, only=("b", "c"), min_copies=1) as fleet:
        root = fleet.nodes["b"].root
        game = written(fleet, "b", "plays/game.sgf", b"game")
        read = written(fleet, "b", "plays/read.sgf", b"read")
        log = written(fleet, "b", "plays/player.log", b"a line\n")
        rows = written(fleet, "b", "plays/rows.jsonl", b"{}\n")
        with closing(sqlite3.connect(root / "plays/games.db", isolation_level=None)) as database:
            database.executescript("CREATE TABLE games (moves); INSERT INTO games VALUES (1)")
        with read.open() as reader:
            holds(fleet, "b", "plays/rows.jsonl", b"{}\n")
            fleet.until(lambda: fleet.where("b", "play/b/plays/rows.jsonl"), "b has ingested the first row")
            with rows.open("a") as appender:
                appender.write("{}\n")
            assert game.exists()
            started(fleet, "a")
            durable(fleet, "b", "play/b/plays/games.db")
            wait_until_deleted(fleet, game)
            logged(fleet, "b", "not_removed", "plays/read.sgf: a program has it open")
            assert reader.read() == "read"
        wait_until_deleted(fleet, read, written(fleet, "b", "plays/last.sgf", b"last"))
        assert sorted(os.listdir(root / "plays")) == ["games.db", log.name, rows.name]


def test_a_streamed_log_under_a_reused_name_retires_no_deleted_file():
    with running({"a": {"role": "training", "issuer": True}, "b": {}}, KINDS, min_copies=1) as fleet:
        games = [b"game %d\n" % number for number in range(4)]
        file = fleet.nodes["b"].root / "plays/rows.sgf"
        for game in games[:2]:
            wait_until_deleted(fleet, written(fleet, "b", "plays/rows.sgf", game))
        rows = b"a row of a long log\n" * 500_000
        with file.open("wb", buffering=0) as log:
            log.write(rows)

            def grows_until_delivered():
                log.write(b"one more row\n")
                return any(content.startswith(rows) for content in delivered(fleet, "b"))

            fleet.until(grows_until_delivered, "a has the log", GENEROUS_SECONDS)
            fleet.until(lambda: games[1] in delivered(fleet, "b"), "a keeps the second game", GENEROUS_SECONDS)
            file.unlink()
        fleet.until(lambda: delivered(fleet, "b") == games[:2], "only the log is deleted", GENEROUS_SECONDS)
        for game in games[2:]:
            wait_until_deleted(fleet, written(fleet, "b", "plays/rows.sgf", game))
        fleet.until(lambda: delivered(fleet, "b") == games, "a has every game", GENEROUS_SECONDS)
