"""A run continues from its own last save, not from what a machine's set-up copies over it."""

import sys
from pathlib import Path

import psutil
import pytest

from node.base.ipc.client import Client
from tests.support.clusters.attempts import kill
from tests.support.clusters.rented import Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.disks.trees import safetensors, write

pytestmark = pytest.mark.system

LOAD = "import sys; print('loaded', open(sys.argv[1], 'rb').read()[-4:].decode(), flush=True)"
RESUMES = ["sh", "-c", 'cat "$SPORE_RESUME_FROM" >/dev/null; exec sleep 600']  # else its saves would not count


def is_watched(machine: Machine) -> bool:
    with Client(machine.data) as client:
        return any(row["watched"] for row in client.ask("watches"))


@pytest.mark.main(cases=["*-before-0900"])
@pytest.mark.slow(cases=["*-after-1000"])
@pytest.mark.parametrize(("copied", "loaded"), [("never", "1000"), ("before", "0900"), ("after", "1000")])
@set_ups(main="home", without="to")
def test_an_attempt_is_killed_with_its_agent(set_up: SetUp, tmp_path: Path, copied: str, loaded: str) -> None:
    """`copied` says whether the base model is copied in before or after the agent's restart."""
    with set_up.rent(tmp_path / "disk", copied) as machine:
        weights = write(machine.outputs / "model.safetensors", safetensors(b"0900"))
        machine.start(copied, RESUMES).heard("resumed from")
        with Client(machine.data) as client:
            assert client.ask("snapshot", name=copied, timeout_seconds=60)["durable"]
        psutil.Process(machine.agent.pid).suspend()
        saved_ns = write(weights, safetensors(b"1000")).stat().st_ctime_ns
        (record,) = (machine.data / "attempts").iterdir()
        machine.until(lambda: record.stat().st_mtime_ns > saved_ns, "the attempt outlives its save")
        kill(machine)
        if copied == "before":
            write(weights, safetensors(b"base"))
        machine.start_agent()
        if copied == "after":
            machine.until(lambda: not is_watched(machine), "the watch ends")
            write(weights, safetensors(b"base"))
        assert machine.run(copied, [sys.executable, "-c", LOAD, weights]) == 0, machine.said()
        assert f"loaded {loaded}" in machine.said()
        assert bool(machine.set_aside("model.safetensors")) is (copied != "never")


@pytest.mark.slow(cases=["*-rollback-*"])
@pytest.mark.parametrize(
    ("meanwhile", "loaded"),
    [("nothing", "9000"), ("rollback", "0100"), pytest.param("successor", "0200", marks=pytest.mark.soak)],
)
@set_ups(main="home")
def test_a_volume_outlives_its_data_directory(set_up: SetUp, tmp_path: Path, meanwhile: str, loaded: str) -> None:
    name = f"volume-{meanwhile}"
    weights = write(tmp_path / "volume/outputs/model.safetensors", safetensors(b"0100"))
    with set_up.rent(tmp_path / "first", f"{name}-1") as machine:
        machine.outputs = weights.parent
        machine.start(name, RESUMES).heard("resumed from")
        with Client(machine.node_of(name)) as client:
            stored = client.ask("snapshot", name=name, timeout_seconds=60)
        assert stored["durable"]
        machine.freeze()
        saved_ns = write(weights, safetensors(b"9000")).stat().st_ctime_ns
        psutil.Process(machine.process.pid).resume()
        (alive,) = tmp_path.glob("volume/.spore-aside/*/alive")
        machine.until(lambda: alive.stat().st_mtime_ns > saved_ns, "the attempt outlives its save")
    if meanwhile == "rollback":
        words = ("restore", name, tmp_path / "back", "--rollback", stored["snapshot"])
        Machine.until(lambda: not set_up.spore(*words, check=False).returncode, "the lease is free")
    if meanwhile == "successor":
        with set_up.rent(tmp_path / "other", f"{name}-2") as machine:
            save = write(tmp_path / "model.safetensors", safetensors(b"0200"))
            script = f'cat "$SPORE_RESUME_FROM" >/dev/null; cp {save} {machine.outputs}; exit 9'
            assert machine.run(name, ["sh", "-c", script], "--force") == 9
    with set_up.rent(tmp_path / "second", f"{name}-3") as machine:
        machine.outputs = weights.parent
        assert machine.run(name, [sys.executable, "-c", LOAD, weights], "--force") == 0, machine.said()
        assert f"loaded {loaded}" in machine.said()
        assert bool(machine.set_aside("model.safetensors")) is (loaded != "9000")
        assert list(weights.parent.iterdir()) == [weights]
