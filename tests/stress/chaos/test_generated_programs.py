"""Programs with generated ways of saving continue from their last whole save, however their attempt ends.

The reference is the program's own disk before the interrupted save. Every snapshot that the test sees on the way must
be one moment of the program too, because the machine could have vanished then.
"""

import shutil
import subprocess
from ast import literal_eval
from contextlib import ExitStack, suppress

import pytest

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.commands.restore import restore
from tests.support.clusters.agents import running
from tests.support.clusters.pods import Pod, public_directory
from tests.support.clusters.rented import Machine, token_of
from tests.support.lengths import sampled
from tests.tools.built_bundle import built_bundle
from tests.trainers import generated
from tests.trainers.generated import LAST_WHOLE_STEP, MIXED_SEEDS, ORDERED_SEEDS, STEPS, BatchJob, Program

pytestmark = [pytest.mark.system, pytest.mark.release("generated")]

EXIT_CODES = {"sigterm": 75, "sigkill": 137, "exception": 1}
SITUATIONS = [
    ("vanish", "another disk"),
    *((end, disk) for end in EXIT_CODES for disk in ("another disk", "same disk")),
]
SEEDS_IN_CI = len(SITUATIONS)
LONG_SEEDS = sampled(range(SEEDS_IN_CI, MIXED_SEEDS.stop))
ORDERED_SEED_IN_CI = 224  # an open file of results, and a list that is reopened for each item
SNAPSHOTS_SEEN = 3  # of each attempt of a batch job
QUOTA_BYTES = 2_000_000  # a program writes up to 700 kB


@pytest.fixture(scope="module")
def fleet():
    with running({"keeper": {}}) as started:
        yield started


@pytest.fixture(scope="module")
def bundle():
    with public_directory() as folder:
        subprocess.run(["tar", "-xzf", built_bundle(), "-C", folder], check=True)
        yield folder


@pytest.fixture
def new_machine(host, request, tmp_path):
    if host == "usual":
        yield lambda: Machine(tmp_path / "disk")
    else:
        with public_directory() as top:
            yield lambda: Pod(top / "disk", QUOTA_BYTES, request.getfixturevalue("bundle"))


def has_step(fleet, name, seed, folder, step):
    """Restore the newest snapshot on the keeper, and load it as the program would."""
    shutil.rmtree(folder, ignore_errors=True)
    try:
        restore(fleet.nodes["keeper"].folder, name, folder)
    except CommandError:  # there is no snapshot yet
        return False
    program = Program(seed, folder)
    loaded = program.load()
    assert step - 1 <= loaded <= step, program
    if pointed := program.pointed_step():
        assert program.own_files(pointed)[0].exists(), program
    return loaded == step and pointed == (step if program.has_pointer else 0)


def names_in(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


def without_sidecars(names):
    return [name for name in names if not name.endswith(("-wal", "-shm"))]


@pytest.mark.parametrize(
    "seed",
    [*range(SEEDS_IN_CI), *(pytest.param(seed, marks=pytest.mark.soak) for seed in LONG_SEEDS)],
)
@pytest.mark.parametrize("host", ["usual", pytest.param("pod", marks=[pytest.mark.soak, pytest.mark.root])])
def test_a_generated_program_continues_from_its_last_whole_save(fleet, host, new_machine, tmp_path, seed):
    ending, disk = SITUATIONS[seed % len(SITUATIONS)]
    name = f"{host}{seed}"
    print(disk, Program(seed, "", ending))
    with ExitStack() as machines:
        machine = machines.enter_context(new_machine()).join(token_of(fleet), f"first-{name}")
        machine.start(name, [*machine.script(generated.__file__), seed, machine.outputs, ending])
        for step in range(1, LAST_WHOLE_STEP + 1):
            machine.heard(f"waiting for go-{step}")
            fleet.until(
                lambda step=step: has_step(fleet, name, seed, tmp_path / "seen", step), f"step {step} is stored"
            )
            expected = names_in(machine.outputs)
            machine.outputs.with_name(f"go-{step}").touch()
        machine.heard("waiting for end")
        with Client(machine.data) as client:  # the agent sees the unfinished save
            client.ask("snapshot", name=name, timeout_seconds=1)
        if ending == "sigterm":
            machine.process.terminate()
        elif ending != "vanish":
            machine.outputs.with_name("end").touch()
        if ending != "vanish":
            assert machine.wait() == EXIT_CODES[ending], machine.said()
        if disk == "another disk":
            machine.destroy()
            machine = machines.enter_context(new_machine()).join(token_of(fleet), f"second-{name}")

        assert machine.run(name, [*machine.script(generated.__file__), seed, machine.outputs]) == 0, machine.said()
        start, seen = machine.heard(r"continuing from (\d+) with (.*)").groups()
        assert int(start) == LAST_WHOLE_STEP
        assert without_sidecars(literal_eval(seen)) == without_sidecars(expected)
        assert has_step(fleet, name, seed, tmp_path / "seen", STEPS)


@pytest.mark.ci
@pytest.mark.parametrize(
    "seed",
    [
        ORDERED_SEED_IN_CI,
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in sampled(ORDERED_SEEDS) if seed != ORDERED_SEED_IN_CI),
    ],
)
def test_a_batch_job_that_loses_its_machines_has_a_result_for_each_item_that_is_done(fleet, tmp_path, seed):
    name = f"batch{seed}"
    seen = tmp_path / "seen"
    done = 0

    def later_count():
        shutil.rmtree(seen, ignore_errors=True)
        with suppress(CommandError):  # there is no snapshot yet
            restore(fleet.nodes["keeper"].folder, name, seen)
            count = len(BatchJob(seed, seen).load())
            return count if count > done else None
        return None

    for attempt in range(2):  # the second appends to restored files
        with Machine(tmp_path / "disk").join(token_of(fleet), f"{name}-{attempt}") as machine:
            machine.start(name, [*machine.script(generated.__file__), seed, machine.outputs, "vanish"])
            assert int(machine.heard(r"continuing from (\d+)")[1]) >= done
            for _ in range(SNAPSHOTS_SEEN):
                done = fleet.until(later_count, "a later snapshot is stored")
            machine.destroy()
    later_count()
