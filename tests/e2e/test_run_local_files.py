"""A run continues from its own last save, not from what a machine's set-up copies over it."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from node.demo.local_fleet import LocalFleet
from node.ipc.client import Client
from tests.support.agents import running
from tests.support.rented import Machine, token_of
from tests.support.trees import safetensors, write

LOAD = "import sys; print('loaded', open(sys.argv[1], 'rb').read()[-4:].decode(), flush=True)"


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running({"keeper": {}}) as started:
        yield started


def kill(machine: Machine) -> None:
    """End all processes at once, as a power failure does."""
    for process in machine.freeze():
        with suppress(psutil.NoSuchProcess):
            process.kill()
    machine.wait()
    machine.agent.wait()
    (machine.data / "agent.sock").unlink()
    time.sleep(0.02)  # file times are coarse


def is_watched(machine: Machine) -> bool:
    with Client(machine.data) as client:
        return any(row["watched"] for row in client.ask("watches"))


@pytest.mark.parametrize(("set_up", "loaded"), [("never", "1000"), ("before", "0900"), ("after", "1000")])
def test_an_attempt_is_killed_with_its_agent(fleet: LocalFleet, tmp_path: Path, set_up: str, loaded: str) -> None:
    """`set_up` says whether the base model is copied in before or after the agent's restart."""
    with Machine(tmp_path / "disk").join(token_of(fleet), set_up) as machine:
        weights = write(machine.outputs / "model.safetensors", safetensors(b"0900"))
        machine.start(set_up, ["sh", "-c", "echo started; exec sleep 600"]).heard("started")
        with Client(machine.data) as client:
            assert client.ask("snapshot", name=set_up, timeout_seconds=60)["durable"]
        psutil.Process(machine.agent.pid).suspend()
        saved_ns = write(weights, safetensors(b"1000")).stat().st_ctime_ns
        (record,) = (machine.data / "attempts").iterdir()
        machine.until(lambda: record.stat().st_mtime_ns > saved_ns, "the attempt outlives its save")
        kill(machine)
        if set_up == "before":
            write(weights, safetensors(b"base"))
        machine.start_agent()
        if set_up == "after":
            machine.until(lambda: not is_watched(machine), "the watch ends")
            write(weights, safetensors(b"base"))
        assert machine.run(set_up, [sys.executable, "-c", LOAD, weights]) == 0, machine.said()
        assert f"loaded {loaded}" in machine.said()
        assert bool(machine.set_aside("model.safetensors")) is (set_up != "never")
