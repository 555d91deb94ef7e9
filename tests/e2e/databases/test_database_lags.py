"""`status`, `risk`, `doctor` and alerts report the commits that are not durable."""

import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import free_ports
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running
from tests.support.clusters.guest_tokens import add_guest_with_old_certificate
from tests.support.programs.self_play import Workers, create
from tests.support.servers.webhooks import Webhook, write_settings

pytestmark = pytest.mark.processes


@pytest.mark.main
def test_databases_without_any_snapshot_count_as_lost_and_get_advice_until_they_are_durable(tmp_path: Path) -> None:
    with running() as fleet:
        paths = {"game/a/games/play.db": fleet.nodes["a"].root / "games/play.db"}
        paths["watch/study/play.db"] = tmp_path / "study/play.db"
        (tmp_path / "study").mkdir()
        fleet.spore("a", "watch", str(tmp_path / "study"), "--name", "study")
        with ExitStack() as stack:
            for path in paths.values():
                create(fleet.folder / "new.db", 9, "DELETE")
                database = stack.enter_context(closing(sqlite3.connect(fleet.folder / "new.db")))
                database.executescript("PRAGMA journal_mode=OFF; BEGIN EXCLUSIVE")  # no state of it can be copied
                path.parent.mkdir(exist_ok=True)
                (fleet.folder / "new.db").rename(path)

            def has_advice() -> bool:
                advice = fleet.ask("a", "status")["lag_advice"]
                return all("journal_mode=WAL" in advice.get(name, "") for name in paths)

            fleet.until(has_advice, "both databases have advice", GENEROUS_SECONDS)
            assert "you would lose the changes to 2 databases" in fleet.spore("a", "risk").stdout
            status = fleet.spore("a", "status").stdout
            assert "the changes to 2 databases" in status
            assert status.count("it is not in WAL mode") == 2
            assert fleet.spore("a", "doctor", check=False).stdout.count("has a lag of") == 2
        fleet.until(lambda: not any(fleet.ask("a", "status")["lag_seconds"].values()), "no lag", GENEROUS_SECONDS)


@pytest.mark.soak
@pytest.mark.timeout(400)
def test_a_lag_of_a_minute_on_a_guest_raises_one_alert_and_an_idle_database_none(tmp_path: Path) -> None:
    env = {"SPORE_METADATA_URL": f"http://127.0.0.1:{free_ports(1)[0]}"}
    with Webhook() as webhook, running(env=env) as fleet:
        write_settings(fleet.nodes["a"].folder, f"to: {webhook.url}")
        add_guest_with_old_certificate(fleet, "guest")
        fleet.start("guest")
        create(fleet.nodes["a"].root / "games/idle.db", 9)
        durable(fleet, "a", "game/a/games/idle.db")
        create(tmp_path / "study/play.db", 1)
        fleet.spore("guest", "watch", str(tmp_path / "study"), "--name", "study")
        fleet.kill("b")
        fleet.kill("c")
        with Workers(tmp_path / "study/play.db", 1, 0.5):
            fleet.until(lambda: webhook.about("database_lagging", "guest", "firing"), "the alert is sent", 150)
            fleet.start("b", "c")
            fleet.until(lambda: webhook.about("database_lagging", "guest", "resolved"), "it is resolved", 150)
        (alert,) = webhook.about("database_lagging", "guest", "firing")
        assert "watch/study/play.db: its changes are waiting for their copies" in alert["message"]
        assert not webhook.about("database_lagging", "a", "firing")
