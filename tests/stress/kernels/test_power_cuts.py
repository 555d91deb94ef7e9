"""A power cut undoes nothing that a consumer has received, although the writer's program never syncs."""

import json
import random
import time
from pathlib import Path

import pytest

from tests.support.kernels import careless_writer
from tests.support.kernels.clusters import start_cluster
from tests.support.kernels.machines import Machine, VirtualMachine, until
from tests.support.kernels.network import private_network
from tests.support.lengths import scaled

pytestmark = pytest.mark.root

PROGRAM = Path(careless_writer.__file__).read_text()
LATEST = "latest.data"  # each version replaces the one before
CUTS_PER_SEED = 5
ROUNDS_PER_START = 10_000  # the numbers that each start of the program may use
CATCH_UP_SECONDS = 90

Data = set[tuple[str, int]]  # file names with the numbers of their rounds


def data_in(machine: Machine, folder: str = "$ROOT") -> Data:
    found = json.loads(machine.sh(f"cd {folder} && python -I -S {careless_writer.__file__} read"))
    return {(name, number) for name, numbers in found.items() for number in numbers}


def restored_data(machine: Machine) -> Data:
    """Return the data of the watched directory. Its files are renamed, because the root has the same names."""
    if machine.run("spore restore outputs restored").code:
        return set()  # the newest snapshot may have been cut off with its writer
    return {(f"outputs/{name}", number) for name, number in data_in(machine, "restored")}


def lacking(expected: Data, found: Data) -> Data:
    latest = max((number for name, number in found if name == LATEST), default=-1)
    return {(name, number) for name, number in expected - found if name != LATEST or number > latest}


def require_data(expected: Data, read) -> None:
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while (missing := lacking(expected, read())) and time.monotonic() < deadline:
        time.sleep(1)
    assert not missing, sorted(missing)


def start(writer: VirtualMachine, trainer: Machine, *holders: Machine) -> None:
    roles = {trainer: "training", writer: "selfplay"} | dict.fromkeys(holders, "training")
    start_cluster(roles, careless_writer.KINDS)
    writer.sh("mkdir outputs && spore watch outputs --name outputs")


def restart(machine: VirtualMachine) -> None:
    machine.boot()
    machine.sh("spore start")


def test_confirmed_data_of_every_form_survives_its_writers_power_cut():
    with private_network() as network:
        writer = VirtualMachine(network, "writer", "xfs")
        trainer = Machine(network, "trainer")
        start(writer, trainer)
        writer.sudo("echo 0 >/proc/sys/vm/dirty_writeback_centisecs")  # the kernel writes nothing back by itself
        writer.python(PROGRAM, 0, 1)
        writer.sh("spore safe")
        # These rounds create no directory, whose sync would cover all other files.
        writer.start_python(PROGRAM, 1, 5, 600, log="writer.log")
        until(lambda: "done" in writer.sh("cat writer.log"), "the program has written all rounds")
        in_root = data_in(writer)
        in_watch = data_in(writer, "outputs")
        writer.sh("spore safe")

        writer.cut_power()
        writer.boot()
        assert data_in(writer) == in_root
        assert data_in(writer, "outputs") == in_watch
        writer.sh("spore start && spore safe")
        require_data(in_root, lambda: data_in(trainer))


@pytest.mark.soak
@pytest.mark.release("kills")
@pytest.mark.parametrize("seed", range(scaled(80, least=2)))
def test_power_cuts_at_random_moments(seed):
    chance = random.Random(seed)
    file_systems = ("ext4", "xfs") if seed % 2 else ("xfs", "ext4")
    with private_network() as network:
        writer = VirtualMachine(network, "writer", file_systems[0])
        holder = VirtualMachine(network, "holder", file_systems[1])
        trainer = Machine(network, "trainer")
        start(writer, trainer, holder)
        writer.python(PROGRAM, 0, 1)
        in_root: Data = set()
        in_watch: Data = set()
        for cut in range(CUTS_PER_SEED):
            first = (2 * cut + 1) * ROUNDS_PER_START
            program = writer.start_python(PROGRAM, first, ROUNDS_PER_START, log=f"{first}.log")
            until(lambda first=first: "ready" in writer.sh(f"cat {first}.log"), "the program writes")
            time.sleep(chance.uniform(1, 8))
            victims = chance.choice([[writer], [writer], [holder], [writer, holder]])
            print(f"cut {cut}: {[victim.name for victim in victims]}")
            for victim in victims:
                victim.cut_power()
            if writer not in victims:
                writer.sh(f"kill {program}")
            in_root |= data_in(trainer)
            in_watch |= restored_data(trainer)

            for victim in victims:
                restart(victim)
            # A consumer that has this round has also received whatever the power cut has done to the files.
            last = first + ROUNDS_PER_START
            print(writer.python(PROGRAM, last, 1))
            in_root |= {(name, number) for name, number in data_in(writer) if number == last}
            in_watch.add(("outputs/watched.db", last))
            for machine in (writer, holder):
                machine.sh(f"spore safe --timeout {CATCH_UP_SECONDS}")
            require_data(in_root, lambda: data_in(trainer))
            require_data(in_root, lambda: data_in(holder))
            require_data(in_watch, lambda: restored_data(trainer))
