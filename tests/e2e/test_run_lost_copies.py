"""Nothing calls a run safe after its only holder has lost a save, until the holder has that save again."""

import os
import shutil
from contextlib import suppress

import pytest

from node.ipc.client import Client
from tests.support.agents import GENEROUS_SECONDS, running
from tests.support.rented import Machine, token_of
from tests.support.trees import safetensors, write

SAVE_BYTES = 6 << 20  # too large for a pack


@pytest.fixture
def fleet():
    with running({"home": {}}) as started:
        yield started


def saves_in(root):
    large = []
    for path in root.glob(".spore/versions/*"):
        with suppress(FileNotFoundError):
            if path.stat().st_size >= SAVE_BYTES:
                large.append(path)
    return large


def lose_saves(fleet):
    large = saves_in(fleet.nodes["home"].root)
    assert large
    for path in large:
        path.unlink()


@pytest.mark.parametrize("is_guest", [False, True])
def test_a_run_sends_a_lost_save_again_before_it_exits(fleet, tmp_path, is_guest):
    token = token_of(fleet)
    if is_guest:
        token = fleet.spore("home", "token", "--guest", "--write", "run7/*").stdout.split()[0]
    content = safetensors(os.urandom(SAVE_BYTES))
    with Machine(tmp_path / "disk").join(token, "gpu") as machine:
        write(machine.outputs / "model.safetensors", content)
        machine.start("run7", ["sh", "-c", "echo started; exec sleep 600"]).heard("started")
        with Client(machine.data) as client:
            assert client.ask("snapshot", name="run7", timeout_seconds=GENEROUS_SECONDS)["durable"]
        machine.until(lambda: not saves_in(machine.data / "files"), "the machine has released its own copy")
        lose_saves(fleet)
        machine.process.terminate()
        assert machine.wait() == 75, machine.said()
    fleet.spore("home", "restore", "run7", str(tmp_path / "back"))
    assert (tmp_path / "back/model.safetensors").read_bytes() == content


def test_a_machine_is_not_safe_while_the_directory_of_an_ended_run_has_the_last_copy(fleet, tmp_path):
    with Machine(tmp_path / "disk").join(token_of(fleet), "gpu") as machine, Client(machine.data) as client:
        write(machine.outputs / "model.safetensors", safetensors(os.urandom(SAVE_BYTES)))
        assert machine.run("run7", ["true"]) == 0, machine.said()
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        machine.until(lambda: not saves_in(machine.data / "files"), "the machine has released its own copy")
        lose_saves(fleet)
        assert not client.ask("safe", deadline_seconds=2)["safe"]
        shutil.rmtree(machine.outputs)
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
