"""deploy/spot/slurm.sbatch on a real single-node Slurm, in network and PID namespaces of its own."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from tests.support.clusters.agents import GENEROUS_SECONDS, ROUTING, started, tool
from tests.support.clusters.final_flushes import AMPLE_FLUSH_SECONDS
from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.recipes import guest_token, installed
from tests.support.paths import ROOT

pytestmark = pytest.mark.root
SCRIPT = ROOT / "deploy/spot/slurm.sbatch"
# See slurm.conf(5). Nothing else can reach the namespace, so authentication is off. A requeued job waits `cred_expire`.
CONFIGURATION = """
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=5
FirstJobId={first}
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
SlurmdSpoolDir={folder}/spool
StateSaveLocation={folder}/state
NodeName=localhost NodeAddr=127.0.0.1 CPUs=4
PartitionName=all Nodes=ALL Default=YES State=UP PriorityTier=1 GraceTime=600
PartitionName=urgent Nodes=ALL State=UP PriorityTier=10
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
"""


class Slurm:
    """Slurm's two daemons, on a machine that also runs a cluster of two nodes."""

    def __init__(self, folder: Path, machine: Machines, fleet: LocalFleet) -> None:
        self.folder, self.machine, self.fleet, self.jobs = folder, machine, fleet, list[str]()
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, first=os.getpid() * 10))
        settings = {"SLURM_CONF": str(folder / "slurm.conf"), "SPORE_FLUSH_SECONDS": str(AMPLE_FLUSH_SECONDS)}
        self.env = installed(folder) | settings
        start = f"hostname localhost; {tool('slurmctld')} -D & {tool('slurmd')} -D -N localhost & wait"
        network = f"--net=/run/netns/{machine.inside('m')[-1]}"  # `ip netns exec` would hide the cgroups from slurmd
        isolated = [
            "nsenter",
            network,
            "unshare",
            "--uts",
            "--pid",
            "--fork",
            "--kill-child",
            "--mount-proc",
            "sh",
            "-c",
            start,
        ]
        with (folder / "slurm.out").open("w") as log:
            self.daemons = subprocess.Popen(isolated, env=self.env, stdout=log, stderr=log)

    def call(self, *words: str, **env: str) -> str:
        command = [*self.machine.inside("m"), *words]
        return subprocess.check_output(command, env=self.env | env, cwd=self.folder, text=True, timeout=60).strip()

    def submit(self, **env: str) -> str:
        self.jobs.append(self.call("sbatch", "--parsable", str(SCRIPT), **env))
        return self.jobs[-1]

    def until(self, condition: Callable[[], object], what: str) -> None:
        try:
            self.fleet.until(condition, what, GENEROUS_SECONDS)
        except LocalFleetError as error:
            pytest.fail("\n".join([str(error), *(log.read_text()[-3000:] for log in self.folder.glob("*.out"))]))

    def trains(self, job: str, step: int) -> None:
        self.until((self.folder / f"reports/{job}-from-{step}").exists, f"job {job} trains from step {step}")

    def ends(self, job: str, state: str) -> None:
        self.until(lambda: self.call("squeue", "-h", "-t", "all", "-j", job, "-o", "%T") == state, f"{job} is {state}")

    def close(self) -> None:
        self.daemons.kill()
        self.daemons.wait()
        for job in self.jobs:
            shutil.rmtree(f"/tmp/spore-{job}", ignore_errors=True)


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[Slurm]:
    with machines("m") as machine, LocalFleet(tmp_path / "fleet", {"a": {}, "b": {}}, ROUTING) as fleet:
        for node in fleet.nodes.values():
            node.prefix = machine.inside("m")
        started(fleet)
        made = Slurm(tmp_path, machine, fleet)
        try:
            yield made
        finally:
            made.close()


@pytest.mark.slow
def test_jobs_share_a_node_and_continue_after_a_requeue_or_a_cancellation(slurm: Slurm, tmp_path: Path) -> None:
    token = guest_token(slurm.fleet, SCRIPT.read_text())
    requeued, cancelled, rejected = (slurm.submit(SPORE_TOKEN=each) for each in (token, token, "spore1-wrong"))
    slurm.trains(requeued, 0)
    slurm.trains(cancelled, 0)
    slurm.ends(rejected, "FAILED")
    assert not list(tmp_path.glob(f"reports/{rejected}-*"))

    slurm.call("scancel", "--batch", "--signal=USR1", requeued)  # as `#SBATCH --signal` does before the time limit
    slurm.call("scancel", cancelled)
    slurm.ends(cancelled, "CANCELLED")
    continued = slurm.submit(SPORE_TOKEN=token, RUN=f"train-{cancelled}")
    slurm.trains(requeued, 1)
    slurm.trains(continued, 1)

    slurm.call("sbatch", "--partition=urgent", "--ntasks=4", "--wrap=true")  # only the trainers get SIGTERM
    slurm.trains(requeued, 2)
    slurm.trains(continued, 2)

    (tmp_path / "reports/finish").touch()
    for job in (requeued, continued):
        slurm.ends(job, "COMPLETED")
        assert not os.path.exists(f"/tmp/spore-{job}")
    slurm.ends(cancelled, "CANCELLED")
    slurm.fleet.spore("b", "restore", f"train-{requeued}", str(tmp_path / "result"))
    assert sorted(os.listdir(tmp_path / "result")) == ["step-1.txt", "step-2.txt", "step-3.txt"]
    assert slurm.fleet.ask("a", "status")["members"]["down"] == 0
