"""Tests the Slurm batch script and the Kubernetes pod, with fakes that send signals as slurmd and the kubelet do.

The agents are real. When the training process receives SIGTERM, it takes a while to save a last checkpoint, which must
then reach other nodes.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from deploy.bundle import build
from node.demo.local_fleet import FOREIGN, LocalFleet, free_ports
from tests.support.agents import GENEROUS_SECONDS, copies_below, running, tool
from tests.support.paths import ROOT

LAST_BYTES = 200_000
TRAINING = """
import shutil, signal, sys, time
from pathlib import Path

def save(*_):
    time.sleep({saving_seconds})
    shutil.copy("last", folder / ".last.part")
    (folder / ".last.part").rename(folder / "last.pt")
    sys.exit(7)

signal.signal(signal.SIGTERM, save)
folder = Path(sys.argv[-1]) / "checkpoints"
folder.mkdir(parents=True, exist_ok=True)
Path("trains").touch()
while True:
    time.sleep(0.05)
"""


@pytest.fixture(scope="module")
def others() -> Iterator[LocalFleet]:
    """Yield two persistent nodes, of which the first is the issuer."""
    with running({"b": {"provider": "two"}, "c": {"provider": "three"}}) as fleet:
        yield fleet


class Machine:
    """The host of a job or pod: a working directory, the `spore` program, and the environment for joining."""

    def __init__(self, folder: Path, others: LocalFleet, saving_seconds: float) -> None:
        self.folder, self.others = folder, others
        self.last = os.urandom(LAST_BYTES)
        (folder / "last").write_bytes(self.last)
        (folder / "train.py").write_text(TRAINING.format(saving_seconds=saving_seconds))
        (folder / "deploy").symlink_to(ROOT / "deploy")
        self.program("prefix/current/bin/spore", f'#!/bin/sh\nexec {sys.executable} -m node.cli "$@"\n')
        kept = {key: value for key, value in os.environ.items() if not key.startswith(FOREIGN)}
        (port,) = free_ports(1)
        self.env = {
            **kept,
            "PATH": f"{folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "SPORE_PREFIX": str(folder / "prefix"),
            "SPORE_TOKEN": others.ask("b", "token", ttl_seconds=600.0, uses=1, ephemeral=True)["token"],
            "SPORE_LISTEN": f"127.0.0.1:{port}",
        }

    def program(self, path: str, text: str) -> None:
        target = self.folder / path
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(text)
        target.chmod(0o755)

    def trains(self, node: str) -> None:
        """Wait until training has started and its node has joined the cluster."""
        self.others.until((self.folder / "trains").exists, "training has begun", GENEROUS_SECONDS)
        self.others.until(lambda: self._state(node) == "alive", f"{node} is in the cluster", GENEROUS_SECONDS)

    def _state(self, node: str) -> str:
        return {row["node"]: row["state"] for row in self.others.ask("b", "peers")}.get(node, "")

    def last_arrived(self, node: str) -> bool:
        """Return whether the other nodes have the last checkpoint after its node has exited."""
        self.others.until(lambda: self._state(node) == "left", f"{node} has left the cluster", GENEROUS_SECONDS)
        return all(copies_below(self.others, other, self.last) for other in ("b", "c"))


# --- Slurm ---

SRUN = """#!{python}
# The task is no child of srun, and ends with SIGKILL when srun gets SIGTERM.
import signal, subprocess, sys
task = subprocess.Popen(sys.argv[1:], start_new_session=True)
signal.signal(signal.SIGTERM, lambda *_: task.kill())
open("task", "w").write(str(task.pid))
sys.exit(task.wait())
"""
SCANCEL = """#!/bin/sh
# Signals the steps, not the batch shell.
[ "$*" = "--signal=TERM $SLURM_JOB_ID" ] && kill -TERM "$(cat task)"
"""


class Job(Machine):
    """A run of the batch script. `cancel` and `announce` emulate slurmd."""

    def __init__(self, folder: Path, others: LocalFleet, saving_seconds: float) -> None:
        super().__init__(folder, others, saving_seconds)
        self.program("bin/srun", SRUN.format(python=sys.executable))
        self.program("bin/scancel", SCANCEL)
        number = f"{os.getpid()}{free_ports(1)[0]}"
        self.node, self.disk = f"slurm-{number}", Path(f"/tmp/spore-{number}")
        self.env |= {"SLURM_JOB_ID": number, "SPORE_FLUSH_SECONDS": "8"}

    def submit(self) -> None:
        script = ROOT / "deploy" / "spot" / "slurm.sbatch"
        command = [script_shell(script), str(script)]
        self.shell = subprocess.Popen(command, cwd=self.folder, env=self.env, start_new_session=True)

    def task(self, number: int) -> None:
        os.kill(int((self.folder / "task").read_text()), number)

    def cancel(self) -> int:
        """Send SIGTERM to the batch shell and the steps, as `scancel`, a preemption or the time limit does."""
        self.shell.send_signal(signal.SIGTERM)
        self.task(signal.SIGTERM)
        return self.shell.wait(GENEROUS_SECONDS)

    def announce(self) -> int:
        """Send the signal that `#SBATCH --signal=B:USR1@90` requests."""
        self.shell.send_signal(signal.SIGUSR1)
        return self.shell.wait(90)

    def end(self) -> None:
        """Send SIGKILL to all remaining processes, as Slurm does after KillWait."""
        if self.shell.poll() is None:
            os.killpg(self.shell.pid, signal.SIGKILL)
            self.shell.wait()
            self.task(signal.SIGKILL)
        shutil.rmtree(self.disk, ignore_errors=True)


def script_shell(script: Path) -> str:
    return script.read_text().splitlines()[0].removeprefix("#!")


@pytest.fixture
def unsubmitted(tmp_path: Path, others: LocalFleet) -> Iterator[Job]:
    tool("bash")
    made = Job(tmp_path, others, saving_seconds=3.0)
    yield made
    made.end()


@pytest.fixture
def job(unsubmitted: Job) -> Job:
    unsubmitted.submit()
    unsubmitted.trains(unsubmitted.node)
    return unsubmitted


def test_training_that_finishes_before_the_node_can_join_loses_nothing(unsubmitted: Job) -> None:
    job = unsubmitted
    (job.folder / "train.py").write_text(TRAINING.format(saving_seconds=0).replace("while True:", "while save():"))
    job.submit()
    assert job.shell.wait(GENEROUS_SECONDS) == 7
    assert all(copies_below(job.others, other, job.last) for other in ("b", "c"))


def test_a_job_whose_agent_cannot_be_installed_fails_before_it_trains(unsubmitted: Job) -> None:
    job = unsubmitted
    shutil.rmtree(job.folder / "prefix")
    (job.folder / "train.py").write_text("open('trains', 'w')")
    job.submit()
    assert job.shell.wait(GENEROUS_SECONDS) == 2
    assert not (job.folder / "trains").exists()


def test_a_cancelled_job_saves_its_last_checkpoint_and_exits_with_the_status_of_training(unsubmitted: Job) -> None:
    job = unsubmitted
    del job.env["SPORE_FLUSH_SECONDS"]  # the result depends on the final flush, so use the script's default duration
    job.submit()
    job.trains(job.node)
    assert job.cancel() == 7
    assert job.last_arrived(job.node)


def test_a_job_gets_the_requested_warning_time_before_its_time_limit(job: Job) -> None:
    assert job.announce() == 7
    assert job.last_arrived(job.node)


def test_a_job_fails_if_its_training_fails(job: Job) -> None:
    job.task(signal.SIGKILL)
    assert job.shell.wait(GENEROUS_SECONDS) != 0


# --- Kubernetes ---

PACE = 0.6  # real seconds per second of the pod
SAVING_SECONDS = 30.0  # in pod seconds; longer than an agent would stay up if it were signalled at the same time


class Pod(Machine):
    """The pod from the Kubernetes manifest. `delete` emulates the kubelet."""

    def __init__(self, folder: Path, others: LocalFleet) -> None:
        super().__init__(folder, others, SAVING_SECONDS * PACE)
        documents = yaml.safe_load_all((ROOT / "deploy/spot/kubernetes.yaml").read_text())
        (self.spec,) = [each["spec"]["template"]["spec"] for each in documents if each["kind"] == "Deployment"]
        self.node = f"selfplay-{os.getpid()}"
        sidecars = [each for each in self.spec.get("initContainers", ()) if each.get("restartPolicy") == "Always"]
        self.sidecars = [self._started(each) for each in sidecars]
        self.joined_before_training = (self.folder / "node" / "identity").is_dir()
        self.containers = [self._started(each) for each in self.spec["containers"]]
        self.trains(self.node)

    def _started(self, container: dict[str, Any]) -> subprocess.Popen[bytes]:
        if container["name"] == "trainer":
            command, env = [sys.executable, "train.py", str(self.folder / "node" / "files")], {}
        else:
            stated = {entry["name"]: entry.get("value", "") for entry in container["env"]}
            flush_seconds = float(stated["SPORE_FLUSH_SECONDS"])
            # SIGKILL follows the grace period
            assert SAVING_SECONDS + flush_seconds < self.spec["terminationGracePeriodSeconds"]
            env = {"SPORE_DIR": str(self.folder / "node"), "SPORE_NODE": self.node}
            env["SPORE_FLUSH_SECONDS"] = str(flush_seconds * PACE)
            command = ["sh", str(ROOT / "deploy/spot/spore-spot.sh"), *container.get("command", image_command())[2:]]
        env = {**self.env, **env}
        process = subprocess.Popen(command, cwd=self.folder, env=env, start_new_session=True)
        if probe := container.get("startupProbe"):  # the next container waits for this probe
            words = [word.replace("/opt/spore/", f"{ROOT}/deploy/spot/") for word in probe["exec"]["command"]]
            self.others.until(lambda: subprocess.call(words, env=env) == 0, "the probe succeeds", GENEROUS_SECONDS)
        return process

    def delete(self) -> None:
        """Send SIGTERM to all main containers at once. After they exit, send it to the sidecars in reverse order."""
        for together in (self.containers, *([each] for each in reversed(self.sidecars))):
            for process in together:
                process.terminate()
            for process in together:
                process.wait(GENEROUS_SECONDS)

    def end(self) -> None:
        for process in (*self.containers, *self.sidecars):
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()


def image_command() -> list[str]:
    """Return the command that the container image runs."""
    last = (ROOT / "deploy/spot/Dockerfile").read_text().splitlines()[-1]
    command: list[str] = json.loads(last.removeprefix("CMD "))
    return command


@pytest.fixture
def pod(tmp_path: Path, others: LocalFleet) -> Iterator[Pod]:
    made = Pod(tmp_path, others)
    yield made
    made.end()


def test_a_pod_that_is_deleted_saves_its_last_checkpoint(pod: Pod) -> None:
    assert pod.joined_before_training
    pod.delete()
    assert pod.last_arrived(pod.node)


def test_the_image_is_installed_from_a_bundle_without_a_package_index(tmp_path: Path) -> None:
    """Runs the Dockerfile's install command locally."""
    build(ROOT, tmp_path / "dist")
    (line,) = [each for each in (ROOT / "deploy/spot/Dockerfile").read_text().splitlines() if each.startswith("RUN")]
    command = line.partition("target=/dist ")[2].replace("/dist/", f"{tmp_path}/dist/")
    command = command.replace("/opt/spore/", f"{ROOT}/deploy/spot/")
    env = {**os.environ, "SPORE_PREFIX": str(tmp_path / "prefix"), "PIP_INDEX_URL": "http://127.0.0.1:9/none"}
    subprocess.run(["sh", "-c", command], env=env, check=True)
    done = subprocess.run([tmp_path / "prefix/current/bin/spore", "--version"], check=True, capture_output=True)
    assert done.stdout
