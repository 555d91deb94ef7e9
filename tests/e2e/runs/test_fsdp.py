"""A real FSDP loop under the real torchrun is preempted and then killed, with default settings and saves of 200 MB."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from node.base.ipc.client import ask
from node.cli.demo.local_fleet import free_ports
from node.run import EXIT_PREEMPTED
from tests.support.clusters.rented import SCRIPTS, SECONDS_MAX, TRAINER_PYTHON, Machine

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.release("preemptions")]

STEPS = 10  # the script saves every second one
ENVIRONMENT = {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}


def torchrun(variant: str, port: int) -> list[str]:
    place = ["--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={port}"]
    script = [str(SCRIPTS / "fsdp.py"), "outputs", str(STEPS), variant]
    return [str(TRAINER_PYTHON.with_name("torchrun")), *place, *script]


def start(machine: Machine, command: list[str], bucket: Path, wait_at: int = 0) -> int:
    """Start an attempt, and return the step at which it begins."""
    machine.cwd = machine.outputs.parent
    machine.to = ("--to", str(bucket))
    machine.env |= ENVIRONMENT | {"WAIT_AT": str(wait_at), "GO": str(machine.disk / "go")}
    return int(machine.start("fsdp", command).heard(r"begins at (\d+)\n")[1])


def wait_for_save(machine: Machine, step: int) -> None:
    machine.heard("waits\n")
    folder = machine.outputs / f"step-{step}"
    machine.until((folder / ".metadata").exists, f"step {step} is saved")
    assert sum(shard.stat().st_size for shard in folder.glob("*.distcp")) > 200e6


def interrupt_next_save(machine: Machine, step: int) -> None:
    """Let the loop go on, and return while it writes a shard."""
    (machine.disk / "go").touch()
    machine.until((machine.outputs / f"step-{step}/__1_0.distcp").exists, f"the save of step {step} begins")


def is_durable(machine: Machine, step: int) -> bool:
    rows = ask(machine.node_of("fsdp"), "snapshots", name="fsdp")
    return any(row["durable"] and row["checkpoint"] == f"step-{step}" for row in rows)


def weights_without_spore(command: list[str], folder: Path) -> str:
    folder.mkdir()
    env = os.environ | ENVIRONMENT
    done = subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return re.findall(r"weights (\w{64})", done.stdout)[0]


@pytest.mark.parametrize("notice", ["after a save", "during a save"])
@pytest.mark.parametrize("variant", ["save", "async_save"])
def test_the_loop_ends_with_the_weights_of_an_uninterrupted_one(tmp_path: Path, variant: str, notice: str) -> None:
    command = torchrun(variant, *free_ports(1))
    bucket = tmp_path / "bucket"

    with Machine(tmp_path / "preempted") as machine:
        assert start(machine, command, bucket, wait_at=3) == 0
        wait_for_save(machine, 2)
        if notice == "during a save":
            interrupt_next_save(machine, 4)
        machine.process.terminate()
        assert machine.wait() == EXIT_PREEMPTED, machine.said()
        saved = max(int(path.parent.name.removeprefix("step-")) for path in machine.outputs.glob("*/.metadata"))

    with Machine(tmp_path / "killed") as machine:
        assert start(machine, command, bucket, wait_at=saved + 3) == saved, machine.said()
        wait_for_save(machine, saved + 2)
        machine.until(lambda: is_durable(machine, saved + 2), "the save is durable")
        interrupt_next_save(machine, saved + 4)

    with Machine(tmp_path / "last") as machine:
        assert start(machine, command, bucket) >= saved + 2, machine.said()
        assert machine.wait() == 0, machine.said()
        weights = machine.heard(r"weights (\w{64})")[1]
    assert weights == weights_without_spore(command, tmp_path / "bare")
