"""A full trainer names the window that frees its space, although the trainers have the only copies."""

import os
import shlex
import time

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, holds, logged, running, started, written

pytestmark = pytest.mark.processes
HOSTS = {
    "a": {"provider": "one", "role": "training", "max_bytes": "1 MB", "issuer": True},
    "b": {"provider": "two", "role": "training"},
    "c": {"provider": "three", "role": "selfplay"},
}
PLAY = {"paths": ["play/**"], "folders": ["episodes/*/"], "namespace": "node"}
KINDS = {"kinds": {"play": {**PLAY, "roles": ["training"], "replicas": "synced"}}}


@pytest.mark.main
def test_games_arrive_again_after_the_command_that_a_full_trainer_prints():
    with running(HOSTS, KINDS, only=("a", "b")) as fleet:
        old = {f"play/old/{name}.bin": os.urandom(300_000) for name in "xyz"}
        old["episodes/one/moves"] = b"e4"
        long_ago = time.time() - 10.5 * 86_400
        for path, content in old.items():
            os.utime(written(fleet, "c", path, content), (long_ago, long_ago))
        os.utime(fleet.nodes["c"].root / "episodes/one", (long_ago, long_ago))
        started(fleet, "c")
        assert fleet.ask("c", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        game = os.urandom(300_000)
        written(fleet, "c", "play/new.bin", game)

        advice = fleet.until(lambda: fleet.ask("a", "status")["disk"].get("advice"), "the trainer is full")
        command = advice.split("`")[1]
        assert command == "spore config set kinds.play.expire_after 10d"
        for asked in ("status", "doctor"):
            assert command in " ".join(fleet.spore("a", asked, check=False).stdout.split())
        logged(fleet, "a", "replicas_refused", command)

        fleet.spore("a", *shlex.split(command)[1:], "--wait", "60")
        holds(fleet, "a", "synced/c/play/new.bin", game)
        folders = [fleet.nodes[trainer].root / "synced/c/play/old" for trainer in "ab"]
        fleet.until(lambda: not any(map(os.path.exists, folders)), "the emptied directories are gone")

        fleet.until(lambda: len(fleet.rows("c", "ls")) == 1, "the player has dropped the records")
        fleet.terminate("c")
        started(fleet, "c")
        assert fleet.ask("c", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        assert [row["name"] for row in fleet.rows("c", "ls")] == ["play/c/play/new.bin"]
        assert all((fleet.nodes["c"].root / path).exists() for path in old)
