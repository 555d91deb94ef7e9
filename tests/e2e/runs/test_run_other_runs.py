"""A command finds neither another run's saves nor spore's own files in its directory."""

import json
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.saves.private_directory import private_directory
from tests.support.clusters.attempts import kill
from tests.support.clusters.rented import Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.disks.trees import safetensors, write

pytestmark = pytest.mark.system

UNFINISHED = 3


@pytest.fixture
def machine(set_up: SetUp, tmp_path: Path) -> Iterator[Machine]:
    with Machine(tmp_path / "disk") as new:
        yield set_up.join(new, f"gpu-{os.urandom(4).hex()}")


def train(machine: Machine, name: str, *options: object, file: str = "walkers.xyz") -> int:
    """Continue a save in an unknown format, and write a log."""
    script = f'cd "$0"; echo {name} >>{file}; echo line >>train.log; exit {UNFINISHED}'
    return machine.run(name, ["sh", "-c", script, machine.outputs], *options)


def assert_refused(machine: Machine, name: str, owner: str, *options: object) -> None:
    assert train(machine, name, *options) == 1, machine.said()
    assert f"has files of the {owner}," in machine.said()


@pytest.mark.ci
@set_ups(main="home")
def test_runs_alternate_in_a_directory_only_through_a_restore(machine: Machine) -> None:
    save = write(machine.outputs / "walkers.xyz", b"bare\n")
    assert train(machine, "high") == UNFINISHED, machine.said()
    assert_refused(machine, "low", "run high", "--force")
    assert machine.spore("restore", "high", machine.outputs, *machine.to) == 0
    assert train(machine, "low") == UNFINISHED, machine.said()
    assert_refused(machine, "high", "run low")
    assert save.read_text().split() == ["bare", "high", "low"]


@set_ups(main="home")
def test_a_base_model_and_logs_belong_to_no_run_but_saves_in_any_directory_do(machine: Machine) -> None:
    write(machine.outputs / "base.safetensors", safetensors(b"base"))
    further = machine.outputs.with_name("further")
    assert train(machine, "one", "--dir", further, file="../further/step.txt") == UNFINISHED, machine.said()
    assert_refused(machine, "two", "run one", "--dir", further)
    assert_refused(machine, "two", "run one", "--dir", further.parent)
    assert train(machine, "two") == UNFINISHED, machine.said()


@pytest.mark.soak
@set_ups(main="home")
def test_the_saves_of_a_killed_attempt_stay_its_own_with_a_new_data_directory(set_up: SetUp, machine: Machine) -> None:
    script = 'echo unsent >"$0/walkers.xyz"; echo saved; exec sleep 600'
    machine.start("killed", ["sh", "-c", script, machine.outputs]).heard("saved")
    kill(machine)
    shutil.rmtree(machine.data)
    set_up.join(machine, "new-container")
    assert_refused(machine, "next", "run killed")
    assert (machine.outputs / "walkers.xyz").read_text() == "unsent\n"


@pytest.mark.slow
@set_ups(main="fleet")
def test_the_saves_of_a_deleted_run_are_not_inherited(set_up: SetUp, machine: Machine) -> None:
    assert train(machine, "gone") == UNFINISHED, machine.said()
    set_up.spore("rm", "watch/gone", "--yes")
    assert_refused(machine, "other", "run gone")
    assert_refused(machine, "gone", "deleted run gone")
    (machine.outputs / "walkers.xyz").unlink()
    assert [train(machine, "gone"), train(machine, "gone")] == [UNFINISHED] * 2, machine.said()


@set_ups(main="home", without="to")
def test_the_command_lists_only_its_own_files(set_up: SetUp, machine: Machine, tmp_path: Path) -> None:
    project = machine.outputs.parent
    for path in ("train.py", "data.h5~incomplete"):
        write(tmp_path / "code" / path, b"new")
    set_up.fleet.ask(set_up.members[-1], "watch", path=str(tmp_path / "code"), name="code")
    set_up.fleet.until(
        lambda: set_up.fleet.ask(set_up.members[-1], "watches")[0]["files"] == 2, "the code has a snapshot"
    )
    kept = ("train.py", ".spore-aside/1/a", "outputs/.spore-aside/1/b", "outputs/in/.checkpoint-9~incomplete/c")
    unneeded = (".spore-restore/selected/d", "outputs/.spore-aside/host-1", "outputs/.spore-host")
    for path in (*kept, *unneeded):
        write(project / path, path.encode())
    command = ["sh", "-c", 'cd "$0"; find * .??* >../seen; true', project]
    assert machine.run("listing", command, f"--input=code={project}") == 0, machine.said()
    assert sorted((machine.disk / "seen").read_text().split()) == ["outputs", "outputs/in", "train.py"]
    places = [private_directory(folder, machine.data) for folder in (project, machine.outputs)]
    assert all(str(place) in machine.said() for place in places)
    assert {file.read_text() for place in places for file in place.rglob("*") if file.is_file()} >= set(kept)


@pytest.mark.slow
@pytest.mark.parametrize("set_up", ["to"], indirect=True)
def test_a_run_that_was_deleted_in_its_bucket_continues_only_after_a_rollback(set_up: SetUp, machine: Machine) -> None:
    assert train(machine, "gone") == UNFINISHED, machine.said()
    set_up.spore("rm", "gone", "--yes")
    assert_refused(machine, "gone", "deleted run gone")
    assert (machine.outputs / "walkers.xyz").read_text() == "gone\n"

    rows = json.loads(set_up.spore("restore", "gone", "--list", "--all", "--json").stdout)
    set_up.spore("restore", "gone", "--rollback", rows[0]["snapshot"])
    assert train(machine, "gone") == UNFINISHED, machine.said()
    assert (machine.outputs / "walkers.xyz").read_text() == "gone\ngone\n"
