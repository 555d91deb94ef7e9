"""A run whose whole shards release 0.9.0 has stored as incomplete continues from its newest whole save."""

import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from node.base.ipc.client import ask
from node.run import EXIT_PREEMPTED
from tests.support.clusters import released
from tests.support.clusters.rented import SECONDS_MAX, Machine
from tests.support.programs.checkpoints import metadata, saved

pytestmark = pytest.mark.processes

FAULTY_RELEASE = "75ad4eb6e"
SHARD = b"".join(saved(Random(tensor).randbytes(100_000)) for tensor in range(3))
FILES = {"__0_0.distcp": SHARD, ".metadata": metadata({"__0_0.distcp": len(SHARD)}), "extra.pt": saved("state")}
FILES |= {"settings.yaml": b"layers: 3\n", "DONE": b""}

# Loads the save that `latest` names, and saves once. At SIGTERM, it saves again, and stops after $LAST_FILES files.
TRAINER = """
import os, pathlib, pickle, signal, sys, time
out, files = pathlib.Path("outputs"), pickle.loads(pathlib.Path("files").read_bytes())
step = int((out / "latest").read_text()) if (out / "latest").exists() else 0
folder_of = lambda step: out / sys.argv[1].format(step)
content_of = lambda name, step: files[name][:4] if (name, step) == (os.environ.get("CUT"), 20) else files[name]
def save(step, count=9):
    contents = [(name, content_of(name, step)) for name in files]
    for name, content in [*contents, ("../latest", str(step).encode())][:count]:
        folder_of(step).mkdir(exist_ok=True)
        (folder_of(step) / name).write_bytes(content)
if step:
    assert all((folder_of(step) / name).read_bytes() == content_of(name, step) for name in files)
with open(out / "train.log", "a") as log:
    print("begins at", step, file=log)
print("begins at", step, flush=True)
signal.signal(signal.SIGTERM, lambda *_: (save(step + 20, int(os.environ["LAST_FILES"])), sys.exit(1)))
if not os.environ.get("ONLY_AT_SIGTERM"):
    save(step + 10)
print("saved", flush=True)
time.sleep(600)
"""


@pytest.fixture(scope="module")
def old_code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return released.checked_out(tmp_path_factory.mktemp("faulty"), FAULTY_RELEASE)


@contextmanager
def rented(disk: Path) -> Iterator[Machine]:
    with Machine(disk) as machine:
        machine.cwd = machine.outputs.parent
        machine.to = ("--to", str(disk.with_name("bucket")))
        (machine.cwd / "files").write_bytes(pickle.dumps(FILES))
        yield machine


def start(machine: Machine, layout: str, code: Path | None = None, last_files: int = 9) -> Machine:
    machine.env["LAST_FILES"] = str(last_files)
    prefix = ("env", f"PYTHONPATH={code}") if code else ()
    return machine.start("titan", [sys.executable, "-S", "-c", TRAINER, layout], prefix=prefix)


def preempt(machine: Machine) -> None:
    """Stop the run once its first save is stored."""
    machine.heard("saved\n")
    assert ask(machine.node_of("titan"), "snapshot", name="titan", timeout_seconds=SECONDS_MAX)["durable"]
    machine.process.terminate()
    assert machine.wait() == EXIT_PREEMPTED, machine.said()


def continued_step(machine: Machine, layout: str) -> int:
    """Start this release, check that it lets the run go on, and return the step at which the run began."""
    step = int(start(machine, layout).heard(r"begins at (\d+)")[1])
    preempt(machine)
    assert "was not completed" not in machine.said()
    return step


@pytest.mark.parametrize("layout", ["step-{}", "last"])
@pytest.mark.parametrize(("last_files", "step"), [(0, 10), (1, 10), (2, 10), (9, 20)])
def test_a_new_machine_continues_from_the_newest_whole_save(
    tmp_path: Path, old_code: Path, layout: str, last_files: int, step: int
) -> None:
    with rented(tmp_path / "old") as machine:
        preempt(start(machine, layout, old_code, last_files))
        assert "is stored as ~incomplete" in machine.said()
    with rented(tmp_path / "new") as machine:
        assert continued_step(machine, layout) == step


@pytest.mark.parametrize(("last_files", "step"), [(len(FILES), 10), (len(FILES) + 1, 20)])
def test_a_save_with_a_short_file_gets_its_name_only_if_the_program_has_named_it(
    tmp_path: Path, old_code: Path, last_files: int, step: int
) -> None:
    with rented(tmp_path / "old") as machine:
        machine.env["CUT"] = "settings.yaml"
        preempt(start(machine, "step-{}", old_code, last_files))
    with rented(tmp_path / "new") as machine:
        machine.env["CUT"] = "settings.yaml"
        assert continued_step(machine, "step-{}") == step


def test_the_same_disk_continues_after_an_upgrade(tmp_path: Path, old_code: Path) -> None:
    with rented(tmp_path / "disk") as machine:
        preempt(start(machine, "step-{}", old_code))
        assert continued_step(machine, "step-{}") == 20


@pytest.mark.main
def test_the_last_save_survives_the_attempts_that_could_not_load_it(tmp_path: Path, old_code: Path) -> None:
    with rented(tmp_path / "old") as machine:
        preempt(start(machine, "step-{}", old_code))
    with rented(tmp_path / "retry") as machine:
        assert start(machine, "step-{}", old_code).wait() == 1, machine.said()
        assert "FileNotFoundError" in machine.said()
    with rented(tmp_path / "new") as machine:
        assert continued_step(machine, "step-{}") == 20
    with rented(tmp_path / "next") as machine:
        assert continued_step(machine, "step-{}") == 40


def test_the_only_save_survives_an_attempt_that_did_not_get_it(tmp_path: Path, old_code: Path) -> None:
    for disk, last_files in (("old", 9), ("retry", 0)):
        with rented(tmp_path / disk) as machine:
            machine.env["ONLY_AT_SIGTERM"] = "1"
            start(machine, "step-{}", old_code, last_files).heard("begins at 0\nsaved\n")
            machine.process.terminate()
            assert machine.wait() == EXIT_PREEMPTED, machine.said()
    with rented(tmp_path / "new") as machine:
        assert continued_step(machine, "step-{}") == 20
