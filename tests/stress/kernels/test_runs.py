"""`spore run` under faults that need a kernel of its own: a power cut, a hanging NFS server and a memory limit."""

import pytest

from tests.support.kernels.clusters import new_token, start_cluster
from tests.support.kernels.machines import NFS_MOUNT, Machine, VirtualMachine, until
from tests.support.kernels.network import Network, private_network
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.release("kernels")]

TRAINER = ROOT / "tests/support/kernels/obedient_trainer.py"
CGROUP = "/sys/fs/cgroup/limited"
MEMORY_LIMIT_MIB = 320
LARGE_SAVE_MIB = 330
EXIT_UNSAFE = 74


class Run:
    """Runs the trainer below a launcher that hides its exit status, as `accelerate launch` does."""

    def __init__(self, machine: Machine, folder: str, token: str = "", options: str = "", mib: int = 2) -> None:
        self._machine = machine
        launcher = f"python {TRAINER} {folder} {mib} || exit 1"
        run = f"SPORE_TOKEN={token} spore run --name run7 --dir {folder} {options} -- sh -c '{launcher}'"
        machine.sh("rm -f input && mkfifo input && : >run.log")
        machine.sh(f"({run} <>input & echo $! >run.pid; wait $!; echo exit code $?.) >run.log 2>&1 &")

    def send(self, action: str) -> None:
        self._machine.sh(f"echo {action} >input")

    def prints(self, words: str) -> None:
        def final_output() -> str:
            output = self._machine.sh("cat run.log")
            return output if words in output or "exit code " in output else ""

        assert words in until(final_output, f"the run prints {words!r}")

    def saves_safely(self, step: int) -> None:
        self.send("save")
        self.prints(f"trainer: saved {step}\n")
        self._machine.sh("spore safe --timeout 200 --dir $(dirname .spore/runs/*/distributed_hosts.yaml)")

    def continues(self) -> None:
        self.prints("trainer: loaded 1\n")
        self.saves_safely(2)
        self.send("exit")
        self.prints("exit code 0.")


def guest_token(network: Network) -> str:
    home = Machine(network, "home")
    start_cluster({home: "storage"}, {}, min_copies=1)
    return new_token(home, "--guest --write 'run7/*' --uses 9")


def nfs_server(network: Network) -> VirtualMachine:
    server = VirtualMachine(network, "server")
    server.serve_nfs()
    return server


def test_a_confirmed_save_is_on_its_writers_disk_after_a_power_cut():
    with private_network() as network:
        token = guest_token(network)
        machine = VirtualMachine(network, "gpu", "xfs")
        machine.sudo("echo 0 >/proc/sys/vm/dirty_writeback_centisecs")
        Run(machine, "outputs", token).saves_safely(1)
        checksum = machine.sh("cksum outputs/train_state.msgpack")
        machine.cut_power()
        machine.boot()
        assert machine.sh("cksum outputs/train_state.msgpack") == checksum
        Run(machine, "outputs", token).continues()


def test_a_run_on_nfs_continues_from_the_save_before_a_stalled_one():
    with private_network() as network:
        token = guest_token(network)
        server = nfs_server(network)
        first = VirtualMachine(network, "first")
        first.mount_nfs(server, "vers=4.2")
        run = Run(first, f"{NFS_MOUNT}/first", token)
        run.saves_safely(1)
        run.send("stall")
        run.prints("exit code 1.")
        first.cut_power()

        second = VirtualMachine(network, "second")
        second.mount_nfs(server, "vers=3,nolock")
        second.sh(f"rm -r {NFS_MOUNT}/first")  # `safe` would name its torn save, which no snapshot has
        Run(second, f"{NFS_MOUNT}/second", token).continues()


def test_a_run_exits_as_unsafe_while_the_nfs_server_of_its_bucket_hangs():
    with private_network() as network:
        server = nfs_server(network)
        machine = VirtualMachine(network, "gpu")
        machine.mount_nfs(server)
        run = Run(machine, "outputs", options=f"--to {NFS_MOUNT}/bucket --safe-wait 10")
        run.saves_safely(1)
        server.set_cable(plugged=False)
        run.send("save")
        run.prints("trainer: saved 2\n")
        machine.sh("kill $(cat run.pid)")
        run.prints(f"exit code {EXIT_UNSAFE}.")


@pytest.mark.parametrize("destination", ["cluster", "nfs"])
def test_a_save_above_the_memory_limit_is_replicated_and_survives_an_oom_kill_of_the_trainer(destination):
    with private_network() as network:
        server = nfs_server(network) if destination == "nfs" else None
        token = "" if server else guest_token(network)

        def start(name: str) -> tuple[VirtualMachine, Run]:
            machine = VirtualMachine(network, name)
            if server:
                machine.mount_nfs(server)
            machine.sudo("echo +memory >/sys/fs/cgroup/cgroup.subtree_control")
            machine.sudo(f"mkdir {CGROUP} && echo {MEMORY_LIMIT_MIB}M >{CGROUP}/memory.max")
            machine.sudo(f"echo $PPID >{CGROUP}/cgroup.procs")  # the parent of all later commands
            options = f"--to {NFS_MOUNT}/bucket" if server else ""
            return machine, Run(machine, "outputs", token, options, LARGE_SAVE_MIB)

        def oom_kills(machine: VirtualMachine) -> int:
            return int(machine.sh(f"grep '^oom_kill ' {CGROUP}/memory.events").split()[1])

        first, run = start("first")
        run.saves_safely(1)
        assert oom_kills(first) == 0
        run.send("allocate")
        run.prints("exit code 1.")
        assert oom_kills(first) == 1
        first.cut_power()

        second, run = start("second")
        run.continues()
        assert oom_kills(second) == 0
