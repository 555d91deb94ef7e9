"""A power cut undoes nothing that a consumer has received, although the writer's program never syncs."""

import json
import random
import time
from collections.abc import Callable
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
OWN_FILES = "$ROOT/games $ROOT/logs $ROOT/models $ROOT/shards"
REPLICAS = "$ROOT/peers"
TEMP_FILES = "*/.*.tmp"  # a cut can leave one, which `safe` would name as unprotected
CUTS_PER_SEED = 5
ROUNDS_PER_START = 10_000  # the numbers that each start of the program may use
CATCH_UP_SECONDS = 90

Data = set[tuple[str, int]]  # file names with the numbers of their rounds


def data_in(machine: Machine, folders: str) -> Data:
    found = json.loads(machine.sh(f"python -I -S {careless_writer.__file__} read {folders}"))
    return {(name, number) for name, numbers in found.items() for number in numbers}


def restored_data(machine: Machine) -> Data:
    machine.run("spore restore outputs restored")  # fails until the first snapshot has arrived
    return data_in(machine, "restored")


def lacking(expected: Data, found: Data) -> Data:
    latest = max((number for name, number in found if name == LATEST), default=-1)
    return {(name, number) for name, number in expected - found if name != LATEST or number > latest}


def require_data(expected: Data, read: Callable[[], Data]) -> None:
    deadline = time.monotonic() + CATCH_UP_SECONDS
    while (missing := lacking(expected, read())) and time.monotonic() < deadline:
        time.sleep(1)
    assert not missing, sorted(missing)


def start(writer: VirtualMachine, trainer: Machine) -> None:
    start_cluster({trainer: "training", writer: "training"}, careless_writer.KINDS, ignore_files=[TEMP_FILES])
    writer.sh("mkdir outputs && spore watch outputs --name outputs")


@pytest.mark.main
def test_confirmed_data_of_every_form_survives_its_writers_power_cut():
    with private_network() as network:
        writer = VirtualMachine(network, "writer", "xfs")
        trainer = Machine(network, "trainer")
        start(writer, trainer)
        writer.sudo("echo 0 >/proc/sys/vm/dirty_writeback_centisecs")  # the kernel writes nothing back by itself
        writer.python(PROGRAM, 0, 1)
        until(lambda: ("small.data", 0) in data_in(trainer, REPLICAS), "the trainer has the directory")
        # These rounds create no directory, whose sync would cover all other files.
        writer.start_python(PROGRAM, 1, 5, 600, log="writer.log")
        until(lambda: "done" in writer.sh("cat writer.log"), "the program has written all rounds")
        in_root = data_in(writer, OWN_FILES)
        in_watch = data_in(writer, "outputs")
        writer.sh("spore safe")
        assert (LATEST, 5) in in_root
        assert ("watched.db", 5) in in_watch

        writer.cut_power()
        writer.boot()
        assert data_in(writer, OWN_FILES) == in_root
        assert data_in(writer, "outputs") == in_watch
        writer.sh("spore start && spore safe")
        require_data(in_root, lambda: data_in(trainer, REPLICAS))


@pytest.mark.soak
@pytest.mark.release("kernels")
@pytest.mark.parametrize("seed", range(scaled(80, least=2)))
def test_power_cuts_at_random_moments(seed):
    """Both machines write, and each holds the other's data. Every cut therefore hits a writer and a holder."""
    chance = random.Random(seed)
    with private_network() as network:
        victim = VirtualMachine(network, "victim", ("ext4", "xfs")[seed % 2])
        peer = Machine(network, "peer")
        start(victim, peer)
        for machine in (victim, peer):
            machine.python(PROGRAM, 0, 1)
        confirmed: Data = set()
        confirmed_in_watch: Data = set()
        for cut in range(CUTS_PER_SEED):
            first = (2 * cut + 1) * ROUNDS_PER_START
            victim.start_python(PROGRAM, first, ROUNDS_PER_START, log=f"{first}.log")
            until(lambda first=first: "ready" in victim.sh(f"cat {first}.log"), "the program writes")
            peers_program = peer.start_python(PROGRAM, first, ROUNDS_PER_START, log="writer.log")
            time.sleep(chance.uniform(1, 8))
            victim.cut_power()
            peer.sh(f"kill {peers_program}")
            confirmed |= data_in(peer, REPLICAS)
            confirmed_in_watch |= restored_data(peer)
            print(f"cut {cut}: {len(confirmed)} items are confirmed, and {len(confirmed_in_watch)} in the watch")

            victim.boot()
            victim.sh("spore start")
            # A consumer that has this round has also received whatever the power cut has done to the files. The round
            # only appends, so it repairs no file.
            last = first + ROUNDS_PER_START + 1
            for machine in (victim, peer):
                print(machine.python(PROGRAM, last, 1))
            peers_data = data_in(peer, OWN_FILES)
            confirmed |= {(name, number) for name, number in peers_data if number == last}
            confirmed_in_watch.add(("watched.db", last))
            victim.sh(f"spore safe --timeout {CATCH_UP_SECONDS}")
            require_data(confirmed, lambda: data_in(peer, REPLICAS))
            require_data(confirmed_in_watch, lambda: restored_data(peer))
            require_data(peers_data, lambda: data_in(victim, REPLICAS))
