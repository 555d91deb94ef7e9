"""Nothing calls a run safe after its only holder has lost a save, until the holder has that save again."""

import os
import shutil
from contextlib import suppress

import pytest

from node.base.ipc.client import Client
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.jobs import start
from tests.support.clusters.rented import Machine, token_of
from tests.support.disks.trees import safetensors, write
from tests.support.programs.layouts import LAYOUTS
from tests.support.servers.buckets import served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = [pytest.mark.main, pytest.mark.system]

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


@pytest.mark.parametrize("is_guest", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_safe_sends_the_lost_files_of_an_ended_run_again(fleet, tmp_path, is_guest):
    token = token_of(fleet)
    if is_guest:
        token = fleet.spore("home", "token", "--guest", "--write", "run7/*").stdout.split()[0]
    files = {"model.safetensors": safetensors(os.urandom(SAVE_BYTES)), "a/b.json": b"{}", "c": os.urandom(99_000)}
    with Machine(tmp_path / "disk").join(token, "gpu") as machine, Client(machine.data) as client:
        for path, content in files.items():
            write(machine.outputs / path, content)
        assert machine.run("run7", ["true"]) == 0, machine.said()
        machine.until(lambda: not saves_in(machine.data / "files"), "the machine has released its own copy")
        for path in fleet.nodes["home"].root.glob(".spore/versions/*"):
            path.unlink(missing_ok=True)
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["why"] == ""
    fleet.spore("home", "restore", "run7", str(tmp_path / "back"))
    assert {path: (tmp_path / "back" / path).read_bytes() for path in files} == files


@pytest.mark.slow
@pytest.mark.system
def test_a_run_uploads_again_what_its_bucket_has_lost(store, tmp_path):
    url = f"{store.new_bucket()}/runs"
    bucket = url.split("/")[2]
    content = safetensors(os.urandom(SAVE_BYTES))
    with Machine(tmp_path / "1", store.env) as machine:
        write(machine.outputs / "model.safetensors", content)
        machine.start("solo", ["sh", "-c", "echo started; exec sleep 600"], "--to", url).heard("started")
        (node,) = (machine.data / "runs").glob("solo-*")
        with Client(node) as client:
            assert client.ask("snapshot", name="solo", timeout_seconds=GENEROUS_SECONDS)["durable"]
        machine.until(lambda: not saves_in(node / "files"), "the machine has released its own copy")
        large = [each for each in store.sdk.list_objects_v2(Bucket=bucket)["Contents"] if each["Size"] >= SAVE_BYTES]
        assert large
        for each in large:
            store.sdk.delete_object(Bucket=bucket, Key=each["Key"])
        machine.process.terminate()
        assert machine.wait() == 75, machine.said()
    with Machine(tmp_path / "2", store.env) as machine:
        assert machine.run("solo", ["true"], "--to", url) == 0, machine.said()
        assert (machine.outputs / "model.safetensors").read_bytes() == content


def test_a_job_sends_a_lost_share_again_before_it_exits(fleet, tmp_path):
    layout = LAYOUTS["DCP"]
    contents = [os.urandom(SAVE_BYTES), os.urandom(SAVE_BYTES)]
    script = "cp -r ../../next/. .; until [ -e ../end ]; do sleep 0.05; done"
    with Machine(tmp_path / "a") as first, Machine(tmp_path / "b") as second:
        hosts = [first.join(token_of(fleet), "a"), second.join(token_of(fleet), "b")]
        for host, (machine, files) in enumerate(zip(hosts, layout.shares(), strict=True)):
            for path, content in {**files, f"extra_rank{host}": contents[host]}.items():
                write(machine.disk / "next" / layout.name / path, content)
            start(machine, host, "job", script, "--safe-wait", 20)
        first.until(lambda: len(saves_in(fleet.nodes["home"].root)) == 2, "the holder has both shares")
        for machine in hosts:
            with Client(machine.data) as client:
                assert client.ask("flush", deadline_seconds=GENEROUS_SECONDS)["durable"]
            for path in saves_in(machine.data / "files"):  # so that only the directory has the share
                path.unlink(missing_ok=True)
        lose_saves(fleet)
        for machine in hosts:
            (machine.outputs.parent / "end").touch()
        assert [machine.wait() for machine in hosts] == [0, 0]
        assert [machine.spore("safe") for machine in hosts] == [0, 0]
        write(second.outputs / layout.name / "export", b"later")
        assert second.spore("safe") == 1
    assert {path.read_bytes() for path in saves_in(fleet.nodes["home"].root)} == set(contents)


def test_a_machine_is_not_safe_while_the_directory_of_an_ended_run_has_the_last_copy(fleet, tmp_path):
    with Machine(tmp_path / "disk").join(token_of(fleet), "gpu") as machine, Client(machine.data) as client:
        write(machine.outputs / "model.safetensors", safetensors(os.urandom(SAVE_BYTES)))
        assert machine.run("run7", ["true"]) == 0, machine.said()
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
        machine.until(lambda: not saves_in(machine.data / "files"), "the machine has released its own copy")
        lose_saves(fleet)
        write(machine.outputs / "model.safetensors", safetensors(os.urandom(SAVE_BYTES)))  # so it cannot be sent again
        assert str(machine.outputs) in client.ask("safe", deadline_seconds=2)["why"]
        shutil.rmtree(machine.outputs)
        assert client.ask("safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
