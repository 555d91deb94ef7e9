"""A trainer shows what each player holds and delivers, and names exactly those that are in trouble."""

import errno
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from threading import Event, Thread
from typing import Any

import pytest

from node.cli.demo.local_fleet import Node
from tests.support.clusters import health_views
from tests.support.clusters.agents import GENEROUS_SECONDS, holds, started, written
from tests.support.clusters.operated_fleet import HOME, MODEL, PLAYER, TRAINER, OperatedFleet, operated_fleet
from tests.support.clusters.rental_fleet import GAMES
from tests.support.disks.memory_disks import MIB, tmpfs
from tests.support.servers.webhooks import Webhook, write_settings

pytestmark = [pytest.mark.system, pytest.mark.root]
STEADY_SECONDS = 60  # until games count as a habit
SHOWN_SECONDS = 120
ALERT_SECONDS = SHOWN_SECONDS + 120 + GENEROUS_SECONDS  # the default of `problem_after` is two minutes


def players(fleet: OperatedFleet, node: str = TRAINER) -> dict[str, dict[str, Any]]:
    return {peer["node"]: peer["player"] for peer in fleet.ask(node, "peers") if peer["player"]}


def codes_of(player: dict[str, Any]) -> set[str]:
    return {problem["code"] for problem in player["problems"]}


def rent(fleet: OperatedFleet, name: str, kind: str, *options: str) -> None:
    """Start a rental that gets a notice of five seconds from a file."""
    token = fleet.spore(HOME, "token", kind, "--role", "selfplay", *options).stdout.strip()
    notice = ("env", f"SPORE_NOTICE_FILE={fleet.folder}/notice-{name}", "SPORE_NOTICE_SECONDS=5")
    fleet.nodes.setdefault(name, Node(name, fleet.folder / name, 0)).prefix = notice
    fleet.spore(name, "join", token, "--node", name, "--root", str(fleet.nodes[name].root))
    fleet.start(name)
    holds(fleet, name, MODEL, (fleet.nodes[HOME].root / MODEL).read_bytes())


def preempt(fleet: OperatedFleet, name: str) -> int:
    (fleet.folder / f"notice-{name}").touch()
    return fleet.wait_end(name)


@contextmanager
def playing(fleet: OperatedFleet, folders: dict[str, str]) -> Iterator[None]:
    """Write a game every two seconds into each player's directory. The caller may change `folders`."""
    stop = Event()

    def play() -> None:
        for number in count():
            for node, folder in folders.copy().items():
                try:
                    written(fleet, node, f"{folder}/{number}.game", os.urandom(2_000))
                except OSError as error:
                    if error.errno != errno.ENOSPC:
                        raise
            if stop.wait(2):
                return

    thread = Thread(target=play)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@pytest.mark.main
def test_members_know_each_players_model_and_what_a_rental_has_left_behind() -> None:
    with operated_fleet() as fleet:
        fleet.write_hosts_file(*fleet.hosts)
        started(fleet)
        fleet.work()
        rent(fleet, "clean", "--guest")
        rent(fleet, "unsent", "--guest", "--quota", "1MB")
        rent(fleet, "member", "--ephemeral")
        fleet.play("clean")
        fleet.play("member")
        fleet.work()

        def have_newest_model() -> bool:
            version = fleet.ask(HOME, "where", name=f"model/{MODEL}")["digest"][:12]
            newest = [{"name": f"model/{MODEL}", "version": version, "newest": True}]
            return [player["models"] for player in players(fleet).values()] == [newest] * 4

        fleet.until(have_newest_model, "four players with the newest model", GENEROUS_SECONDS)
        assert [name for name, player in players(fleet).items() if player["newest_game_age_s"] is None] == ["unsent"]
        assert players(fleet, "clean") == {}

        written(fleet, "clean", "nohup.out", b"started")
        written(fleet, "unsent", f"{GAMES}/large.game", os.urandom(2_000_000))
        database = (fleet.nodes["member"].root / GAMES / "open.game").open("wb", buffering=0)
        with database:
            database.write(os.urandom(2_000))
            for name in ("clean", "unsent", "member"):
                preempt(fleet, name)
        fleet.terminate(TRAINER)
        fleet.start(TRAINER)
        written(fleet, HOME, MODEL, b"a later model")

        expected = {"clean": set(), "member": {"left_unsent"}, PLAYER: set(), "unsent": {"left_unsent"}}
        fleet.until(
            lambda: {name: codes_of(player) for name, player in players(fleet).items()} == expected,
            "the final verdicts",
            GENEROUS_SECONDS,
        )
        fleet.until(lambda: not players(fleet)["clean"]["models"][0]["newest"], "an old model", GENEROUS_SECONDS)
        shown = players(fleet)
        assert (shown["unsent"]["unsent_files"], shown["unsent"]["unsent_bytes"]) == (1, 2_000_000)
        assert shown["clean"]["newest_game_age_s"] > 0
        text = fleet.spore(TRAINER, "peers").stdout
        print(text)
        assert "large.game" in text
        assert "open.game" in text
        assert "(old)" in text


def test_four_of_ten_players_are_named_with_their_causes() -> None:
    members = (PLAYER, "stops", "member-1", "member-2", "member-3")
    guests = ("misplaces", "full", "preempted", "leaves", "guest-1")
    causes = {
        "stops": ("player_quiet", "no game has been written"),
        "misplaces": ("files_unprotected", "elsewhere/"),
        "full": ("holder_full", "100% full"),
        "preempted": ("left_unsent", "large.game"),
    }
    with operated_fleet(*members[1:]) as fleet, Webhook() as webhook:
        fleet.write_hosts_file(*fleet.hosts)
        write_settings(fleet.nodes[HOME].folder, f"to: {webhook.url}")
        started(fleet)
        fleet.work()
        (fleet.folder / "full").mkdir()
        disk = fleet.cleanups.enter_context(tmpfs(fleet.folder / "full/files", 256 * MIB))
        for name in guests:
            rent(fleet, name, "--guest", *["--quota", "1MB"] * (name == "preempted"))

        def named() -> set[str]:
            shown = players(fleet)
            assert {name for name, player in shown.items() if player["problems"]} <= causes.keys()
            problems = [each for player in shown.values() for each in player["problems"]]
            explained = [each for each in problems if causes[each["node"]][1] in each["message"]]
            return {each["node"] for each in explained if each["code"] == causes[each["node"]][0]}

        folders = dict.fromkeys((*members, *guests), GAMES)
        with playing(fleet, folders):
            time.sleep(STEADY_SECONDS)
            healthy = players(fleet)
            assert healthy.keys() == folders.keys()
            assert {name for name, player in healthy.items() if player["guest"]} == {*guests}
            assert all(player["games_per_minute"] > 0 and not player["problems"] for player in healthy.values())

            for name in ("stops", "preempted", "leaves"):
                del folders[name]
            folders["misplaces"] = "elsewhere"
            with pytest.raises(OSError, match="No space"):
                (disk.parent / "files/.spore/ballast").write_bytes(bytes(256 * MIB))
            written(fleet, "preempted", f"{GAMES}/large.game", os.urandom(2_000_000))
            assert (preempt(fleet, "preempted") == 0, preempt(fleet, "leaves") == 0) == (False, True)

            fleet.until(lambda: named() == causes.keys(), "four players with their causes", SHOWN_SECONDS)
            print(fleet.spore(TRAINER, "peers").stdout)
            listed = json.loads(fleet.spore(TRAINER, "peers", "--json").stdout)
            assert {peer["node"] for peer in listed if peer["player"] and peer["player"]["problems"]} == causes.keys()
            for view in (health_views.metrics, health_views.dashboard):
                findings = view(fleet, TRAINER)
                assert {finding.node for finding in findings} == causes.keys()
                assert all((code, name) in {each[:2] for each in findings} for name, (code, _) in causes.items())

            alerts = {(code, name) for name, (code, _) in causes.items()} - {("files_unprotected", "misplaces")}
            alerts.add(("player_quiet", "misplaces"))
            fleet.until(lambda: all(webhook.about(*alert) for alert in alerts), "the alerts", ALERT_SECONDS)
        assert (fleet.nodes["full"].root / MODEL).exists()
        assert {alert["subject"] for alert in webhook.received} == causes.keys()
        assert "elsewhere/" in webhook.about("player_quiet", "misplaces")[0]["message"]
