"""A user who has only a bucket: reading without an agent, undeleting, and keys that expire or lack a right."""

import json
import os
import time
from pathlib import Path

import pytest

from node.commands.without_agent.bucket import WINDOW_BYTES
from tests.support.clusters.rented import Machine
from tests.support.programs.desks import Mac
from tests.support.servers.buckets import KEY, SECRET, Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Reply

pytestmark = pytest.mark.system

DENIED = Reply(403, {}, b"<Error><Code>AccessDenied</Code></Error>")


@pytest.mark.main
def test_a_mac_reads_a_run_with_read_only_keys_and_undeletes_it(store: Store, tmp_path: Path) -> None:
    env = store.env | {"SPORE_TO": store.new_bucket()}
    weights = os.urandom(2 * WINDOW_BYTES + 5)
    with Machine(tmp_path / "gpu", env) as gpu:
        gpu.outputs.mkdir()
        (gpu.outputs / "weights.dat").write_bytes(weights)
        assert gpu.run("run7", ["echo", "trained"]) == 0, gpu.said()
        assert gpu.spore("status") == 3
        assert "spore init" not in gpu.said()
    mac = Mac(tmp_path / "mac")
    mac.env |= env
    mac.spore("rm", "run7", "--yes")
    assert "there are no runs in" in mac.spore("runs")
    assert "restored watch/run7" in mac.spore("undelete", "run7")
    mac.spore("undelete", "run7", code=1)

    store.gate.reset()
    (row,) = json.loads(mac.spore("runs", "--json"))
    assert (row["name"], row["durable"]) == ("run7", True)
    assert "trained" in mac.spore("logs", "run7")
    assert "run7" in mac.spore("du")
    mac.spore("restore", "run7", "back")
    assert (mac.home / "back/weights.dat").read_bytes() == weights
    assert {asked.method for asked in store.gate.seen} == {"GET", "HEAD"}


@pytest.mark.slow
@pytest.mark.parametrize("in_file", [False, True])
def test_new_keys_store_the_save_of_a_run_whose_keys_expired(store: Store, tmp_path: Path, in_file: bool) -> None:
    def keys(token: str) -> dict[str, str]:
        if not in_file:
            return {"AWS_SESSION_TOKEN": token}
        file = tmp_path / "credentials"
        file.write_text(
            f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = {SECRET}\naws_session_token = {token}\n"
        )
        return {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": "", "AWS_SHARED_CREDENTIALS_FILE": str(file)}

    store.gate.token = "first"
    with Machine(tmp_path / "gpu", store.env | {"SPORE_TO": store.new_bucket()} | keys("first")) as gpu:
        go = gpu.disk / "go"
        command = ["sh", "-c", f"echo begun; until [ -e {go} ]; do sleep 0.1; done; echo 7 > {gpu.outputs}/result"]
        gpu.start("run7", command, "--safe-wait", "3").heard("begun\n")
        store.gate.token = "second"
        go.touch()
        assert gpu.wait() == 74
        assert "expired" in gpu.said()
        gpu.env |= keys("second")
        assert gpu.run("run7", command) == 0, gpu.said()
        assert gpu.spore("restore", "run7", tmp_path / "back") == 0, gpu.said()
        assert (tmp_path / "back/result").read_text() == "7\n"


@pytest.mark.slow
def test_a_run_needs_the_right_to_overwrite_but_not_to_delete(store: Store, tmp_path: Path) -> None:
    with Machine(tmp_path / "gpu", store.env | {"SPORE_TO": store.new_bucket()}) as gpu:
        command = ["touch", gpu.outputs / "result"]
        store.gate.fail(1000, DENIED, lambda asked: asked.method == "PUT" and "if-match" in asked.headers)
        assert gpu.run("run7", command) == 1, gpu.said()
        assert not (gpu.outputs / "result").exists()
        store.gate.reset()
        store.gate.fail(1000, DENIED, lambda asked: asked.method == "DELETE")
        assert gpu.run("run7", command) == 0, gpu.said()
        assert "old saves will stay in the bucket" in gpu.said()


@pytest.mark.slow
def test_a_preempted_run_does_not_wait_for_further_writes(tmp_path: Path) -> None:
    with Machine(tmp_path / "gpu", {"SPORE_TO": str(tmp_path / "volume")}) as gpu:
        gpu.start("run7", ["sh", "-c", f"touch {gpu.outputs}/log; echo begun; exec sleep 600"]).heard("begun\n")
        began = time.monotonic()
        gpu.give_notice(120)
        assert gpu.wait() == 75, gpu.said()
        assert time.monotonic() - began < 25  # the agent's wait takes 30 s
