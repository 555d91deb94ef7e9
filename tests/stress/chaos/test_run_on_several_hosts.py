"""Unmodified trainers under torchrun lose hosts with their disks at random moments, and continue on new nodes.

In the soak test, `SEED=N` sets the moments. Run it with `-s`.
"""

import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import pytest

from node.cli.demo.local_fleet import LocalFleet, free_ports
from node.run import EXIT_PREEMPTED
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SCRIPTS, SECONDS_MAX, TRAINER_PYTHON, Machine, token_of
from tests.support.lengths import scaled

pytestmark = pytest.mark.processes
PAUSE_SECONDS = 0.3  # per step; the script saves every five steps
ENDLESS = 10**6
DCP = ("torch.distributed.checkpoint", "torch.distributed.tensor")
TRAINER = ("transformers:Trainer", "transformers:GPT2LMHeadModel", "torch._dynamo")
# The script's variant, the hosts, and the percentage of the soak test's destructions.
CASES = [
    *((variant, 2, 15) for variant in ("sync", "async", "alone", "alone-async")),
    *((variant, 4, 6) for variant in ("sync", "async", "alone", "alone-async")),
    *(("trainer", 2, 11), ("trainer", 4, 5)),
]


@contextmanager
def warm_torchrun(variant: str) -> Iterator[tuple[Path, dict[str, str]]]:
    """Yield a `torchrun` program, and the variables that it needs."""
    assert TRAINER_PYTHON.exists(), "`make test-system` installs the trainers, with tests/setup/trainers.sh"
    source = SCRIPTS.with_name("warm_torchrun.py")
    with tempfile.TemporaryDirectory(prefix="spore-warm-") as folder:
        program = Path(folder, "torchrun")
        program.write_text(f"#!{sys.executable} -IS\n{source.read_text()}")
        program.chmod(0o700)
        env = {"WARM_TORCHRUN": f"{folder}/socket", "GLOO_SOCKET_IFNAME": "lo"}
        env |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        command = [TRAINER_PYTHON, source, env["WARM_TORCHRUN"], *(TRAINER if variant == "trainer" else DCP)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=os.environ | env, text=True, **pipes) as server:
            assert server.stdout.readline() == "ready\n"
            yield program, env


@dataclass
class Job:
    """A job with four ranks. Each host has its own agent and disk."""

    fleet: LocalFleet
    folder: Path
    variant: str
    torchrun: Path
    env: dict[str, str]
    random: Random
    stack: ExitStack
    machines: list[Machine] = field(default_factory=list)
    joined: int = 0

    def add_machines(self, hosts: int) -> None:
        """Replace the destroyed machines. The survivors get other node ranks."""
        token = token_of(self.fleet)
        while len(self.machines) < hosts:
            self.joined += 1
            machine = self.stack.enter_context(Machine(self.folder / f"disk-{self.joined}", self.env))
            self.machines.append(machine.join(token, f"gpu-{self.joined}"))
        self.random.shuffle(self.machines)

    def start(self, steps: int, pause: float) -> int:
        """Start the hosts in a random order, and return the step at which all ranks begin."""
        hosts, (port,) = len(self.machines), free_ports(1)
        for host, machine in self.random.sample(list(enumerate(self.machines)), hosts):
            place = [f"--nnodes={hosts}", "--node-rank", host, f"--nproc-per-node={4 // hosts}"]
            script = [SCRIPTS / "sharded.py", machine.outputs, steps, pause, self.variant]
            machine.start("run", [self.torchrun, *place, "--master-addr=127.0.0.1", f"--master-port={port}", *script])
            time.sleep(self.random.uniform(0, 0.5))
        pattern = "(?s)" + ".*".join([r"begins at (\d+)\n"] * (4 // hosts))
        begins = {int(step) for machine in self.machines for step in machine.heard(pattern).groups()}
        assert len(begins) == 1, f"the ranks begin at {begins}"
        return begins.pop()

    def newest(self, flag: str) -> int:
        rows = self.fleet.ask("keeper-1", "saves", name="watch/run/")
        return max((int(row["name"].rpartition("-")[2]) for row in rows if row[flag]), default=0)

    def on_disk(self) -> int:
        found = (path.name for machine in self.machines for path in machine.outputs.glob("[!.]*-*"))
        return max((int(name.rpartition("-")[2]) for name in found), default=0)

    def destroy_some(self, began: int, mid_save: bool) -> int:
        """Destroy some hosts, wait until the others have failed, and return how many were destroyed."""
        if mid_save or self.random.random() < 0.7:
            Machine.until(lambda: time.sleep(0.2) or self.newest("durable") > began, "a new step is durable")
        if mid_save:
            last = self.on_disk()
            Machine.until(lambda: self.on_disk() > last, "a save begins")
        time.sleep(self.random.uniform(0, PAUSE_SECONDS * (1 if mid_save else 8)))
        doomed = self.random.sample(self.machines, self.random.choice([1, 1, 2, len(self.machines)]))
        for machine in doomed:
            machine.freeze()
        for machine in doomed:
            machine.destroy()
            self.machines.remove(machine)
        for machine in self.machines:
            machine.process.terminate()  # as a scheduler does, if the trainer has not failed by itself
        for machine in self.machines:
            assert machine.wait() in (1, EXIT_PREEMPTED, 128 + 15), machine.said()
        return len(doomed)

    def uninterrupted(self, steps: int) -> set[str]:
        (port,) = free_ports(1)
        place = ["--nproc-per-node=4", "--master-addr=127.0.0.1", f"--master-port={port}"]
        command = [self.torchrun, *place, SCRIPTS / "sharded.py", self.folder / "alone", str(steps), "0", self.variant]
        env = os.environ | self.env
        done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=SECONDS_MAX, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return weights_in(done.stdout)


def weights_in(output: str) -> set[str]:
    return set(re.findall(r"weights (\w{64})", output))


def survive(folder: Path, variant: str, hosts: int, destructions: int, seed: int) -> None:
    """Train through the destructions, and compare the weights with those of an uninterrupted run."""
    with warm_torchrun(variant) as (torchrun, env), running(KEEPERS) as fleet, ExitStack() as stack:
        job, due = Job(fleet, folder, variant, torchrun, env, Random(f"{seed} {variant} {hosts}"), stack), 0
        for number in range(destructions + 1):
            steps = ENDLESS if number < destructions else max(job.newest("whole"), job.on_disk()) + 15
            job.add_machines(hosts)
            began = job.start(steps, PAUSE_SECONDS * (steps == ENDLESS))
            assert began >= due, f"step {due} was durable:\n{job.machines[0].said()}"
            if steps == ENDLESS:
                mid_save = number % 2 == 0
                lost, due = job.destroy_some(began, mid_save), job.newest("durable")
                print(f"{variant}: began at {began}, lost {lost} of {hosts} hosts{' mid-save' * mid_save}, left {due}")
        expected = job.uninterrupted(steps)
        assert len(expected) == 1
        for machine in job.machines:
            assert machine.wait() == 0, machine.said()
            assert weights_in(machine.said()) == expected
        Machine.until(lambda: job.newest("durable") == steps, "a keeper knows that the last step is durable")
        print(f"{variant} on {hosts} hosts: {destructions} destructions, weights equal an uninterrupted run's")


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_job_that_loses_a_host_mid_save_ends_with_the_weights_of_an_uninterrupted_one(tmp_path: Path) -> None:
    survive(tmp_path, "async", hosts=2, destructions=1, seed=0)


@pytest.mark.release("preemptions", cases=["*-on-2", "sync-on-4"])
@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize(("variant", "hosts", "percent"), CASES, ids=[f"{case[0]}-on-{case[1]}" for case in CASES])
def test_a_hundred_destructions(tmp_path: Path, variant: str, hosts: int, percent: int) -> None:
    count = scaled(percent)
    survive(tmp_path, variant, hosts, count, int(os.environ.get("SEED", "1")))
