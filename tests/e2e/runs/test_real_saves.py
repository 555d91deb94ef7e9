"""Real libraries write saves of several MB under `spore run`, and get them back after a preemption.

One command writes the saves of many libraries, because importing those takes most of the time.
"""

import os
import sys
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path

import pytest

from node.saves.checkpoints import checkpoints_in
from node.saves.containers import State, state_of
from tests.support.clusters.rented import TRAINER_PYTHON, Machine
from tests.support.clusters.set_ups import SetUp
from tests.support.paths import ROOT
from tests.support.programs.checkpoints import lacks, named_writer
from tests.support.programs.third_party import OFFLINE

pytestmark = [pytest.mark.system, pytest.mark.processes, pytest.mark.root]

ROUTE = pytest.mark.parametrize("set_up", ["to"], indirect=True)
FRAMEWORKS_PYTHON = Path(sys.prefix, "frameworks/bin/python")
WITHOUT_NETWORK = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")
ENVIRONMENT = OFFLINE | {
    "GLOO_SOCKET_IFNAME": "lo",
    "PYTHONPATH": f"{sys.prefix}/trainers/peft",
    "WANDB_MODE": "offline",
    "WANDB_ERROR_REPORTING": "false",
}
# Both attempts have one command line. The second only copies the files that it finds.
JOB = 'test -z "$COPY_TO" && exec "$@"; cp -a outputs "$COPY_TO"; exit 3'
SAVE_BYTES_MIN = 2_000_000
DCP = "torch.distributed.checkpoint"

# Maps the path of each save, which begins with its writer in real_saves.py, to the state of a file or to the framework
# of a directory. The state is UNKNOWN if only a full parse could prove the file whole.
Saves = dict[str, State | str | None]

FORMATS: Saves = {
    "torch_files/model.safetensors": State.WHOLE,
    "torch_files/model.pt": State.WHOLE,
    "torch_files/legacy.pt": State.UNKNOWN,
    "torch_files/with_arrays.pt": State.UNKNOWN,
    "numpy_files/weights.npy": State.WHOLE,
    "numpy_files/objects_state.npy": State.WHOLE,
    "numpy_files/weights.npz": State.WHOLE,
    "numpy_files/compressed_weights.npz": State.WHOLE,
    "pickle_files/model_p2x.pkl": State.UNKNOWN,
    "pickle_files/model_p3x.pkl": State.UNKNOWN,
    "pickle_files/model_p4x.pkl": State.WHOLE,
    "pickle_files/model_p5x.pkl": State.WHOLE,
    "table_files/model.h5": State.WHOLE,
    "table_files/new_format_model.h5": State.WHOLE,
    "table_files/weights.parquet": State.WHOLE,
    "distributed/default/step-5": DCP,
    "distributed/threads/step-5": DCP,
    "distributed/file_per_tensor/step-5": DCP,
    "distributed/metadata_per_rank/step-5": DCP,
    "distributed/hugging_face/step-5": "a trainer",
}
TRAINERS: Saves = {
    "lightning_sharded/checkpoints/epoch=0-step=1.ckpt": "PyTorch Lightning",
    "lightning/checkpoints/epoch=0-step=1.ckpt": State.WHOLE,
    "keras_files/model.keras": State.WHOLE,
    "keras_files/model.weights.h5": State.WHOLE,
    "pretrained/final": "save_pretrained",
    "peft/adapter": "save_pretrained",
    "datasets/step-5": "a trainer",
    "trainer/checkpoint-1": "Hugging Face Trainer",
    "accelerate/checkpoints/checkpoint_0": "Accelerate",
}
FRAMEWORKS: Saves = {
    "olmo_core/step5": "OLMo-core",
    "megatron_core/iter_0000005": "Megatron-LM",
    "deepspeed/zero2/global_step1": "DeepSpeed",
    "deepspeed/zero3/global_step1": "DeepSpeed",
    "deepspeed_ulysses/global_step1": "DeepSpeed",
    "verl/global_step_5": "a trainer",
    "joblib_files/model.joblib": State.UNKNOWN,
    "joblib_files/late_arrays_model.joblib": State.UNKNOWN,
    "joblib_files/compressed_model.joblib": None,
    "stable_baselines/ppo_model.zip": State.WHOLE,
    "orbax/5": "Orbax",
    "wandb/wandb/offline-run-*": "wandb",
}
# A cut file among these is not recognized, so only the record of a kill keeps it from being restored.
UNPROVABLE = ("legacy.pt", "with_arrays.pt", "compressed_model.joblib", "datasets/step-5", "orbax/5")
# The file that a framework writes last.
MARKERS = {
    "distributed/default/step-5": ".metadata",
    "distributed/metadata_per_rank/step-5": "__1.metadata",
    "lightning_sharded/checkpoints/epoch=0-step=1.ckpt": "meta.pt",
    "pretrained/final": "model.safetensors.index.json",
    "datasets/step-5": "data-00002-of-00003.arrow",
    "trainer/checkpoint-1": "trainer_state.json",
    "accelerate/checkpoints/checkpoint_0": "random_states_0.pkl",
    "olmo_core/step5": ".metadata.json",
    "megatron_core/iter_0000005": "metadata.json",
    "deepspeed/zero2/global_step1": "zero_pp_rank_1_mp_rank_00_optim_states.pt",
    "deepspeed/zero3/global_step1": "zero_pp_rank_1_mp_rank_00_optim_states.pt",
    "deepspeed_ulysses/global_step1": "zero_pp_rank_1_mp_rank_01_optim_states.pt",
    "verl/global_step_5": "actor/optim_world_size_2_rank_1.pt",
}


def files_of(save: Path) -> list[Path]:
    return [path for path in (save, *save.rglob("*")) if path.is_file() and not path.is_symlink()]


def digests(top: Path) -> dict[str, str]:
    return {str(path.relative_to(top)): sha256(path.read_bytes()).hexdigest() for path in files_of(top)}


def cuts(size: int) -> Iterator[int]:
    """Yield falling lengths, on both sides of the 64 KiB in which a check looks for the end of a zip."""
    yield from (size - 1, size - 30, size - 70_000, size // 2 + 1, size // 3, 70_000, 100)


def check_file(save: Path, expected: State | None, is_provable: bool) -> None:
    content = save.read_bytes()
    assert state_of(content, len(content), save.name) is expected, save
    for length in cuts(len(content)):
        state = state_of(content[:length], length, save.name)
        may_end_a_pickle = expected is State.UNKNOWN and content[length - 1] == ord(".")
        assert state is not State.WHOLE, (save, length)
        assert state is State.CUT or may_end_a_pickle or not is_provable, (save, length)


def check_directory(save: Path, framework: str, marker: str | None, is_provable: bool) -> None:
    """Check a whole save, and damage it in the process."""
    assert (named_writer(save), lacks(save)) == (framework, ""), save
    if marker is not None:
        aside = (save / marker).rename(save.with_name("aside"))
        assert lacks(save), (save, marker)
        aside.rename(save / marker)
    if not is_provable:
        return
    largest = max(files_of(save), key=os.path.getsize)
    status = largest.stat()
    for length in (status.st_size - 1, status.st_size // 2, 100):
        os.truncate(largest, length)
        os.utime(largest, ns=(status.st_atime_ns, status.st_mtime_ns))  # a late write alone makes a save incomplete
        assert lacks(save), (largest, length)


def rent(set_up: SetUp, disk: Path) -> Machine:
    machine = Machine(disk, ENVIRONMENT | {"HOME": str(disk)})
    machine.cwd = machine.outputs.parent
    return set_up.join(machine, disk.name)


def check_preemption(set_up: SetUp, top: Path, name: str, writer: Sequence[object]) -> Path:
    """Preempt a command once it has created `../written`, and assert that the next attempt finds the same files.

    Returns a copy of them.
    """
    command = ["sh", "-c", JOB, "sh", *writer]
    with rent(set_up, top / f"{name}-first") as machine:
        written = machine.disk / "written"
        machine.start(name, command)
        machine.until(lambda: written.exists() or machine.process.poll() is not None, "the command has saved")
        assert written.exists(), machine.said()
        before = digests(machine.outputs)
        machine.give_notice(120)
        assert machine.wait() == 75, machine.said()
    with rent(set_up, top / f"{name}-second") as machine:
        machine.env["COPY_TO"] = str(top / name)
        assert machine.run(name, command) == 3, machine.said()
        assert digests(top / name) == before
    return top / name


def preempt_libraries(set_up: SetUp, top: Path, name: str, python: Path, saves: Saves) -> Path:
    assert python.exists(), f"tests/setup/{python.parts[-3]}.sh installs the libraries"
    writers = dict.fromkeys(path.partition("/")[0] for path in saves)
    script = ROOT / "tests/trainers/real_saves.py"
    arguments = ["outputs", "../written", *writers]
    return check_preemption(set_up, top, name, [*WITHOUT_NETWORK, python, script, *arguments])


def preempt_a_copier(set_up: SetUp, copy: Path) -> None:
    """The libraries need so long that most saves are old at the signal. This command writes them all just before it."""
    files = sorted(files_of(copy), key=os.path.getmtime)
    copy.with_name("order").write_text("".join(f"{path.relative_to(copy)}\n" for path in files))
    script = 'tar -C "$0" -cT "$0/../order" | tar -C outputs -xm && touch ../written && exec sleep 600'
    check_preemption(set_up, copy.parent, f"{copy.name}-at-once", ["sh", "-c", script, copy])


def check_saves(copy: Path, saves: Saves) -> None:
    assert [found.path for found in checkpoints_in(copy) if not found.whole] == []
    for path, expected in saves.items():
        (save,) = copy.glob(path)
        assert sum(map(os.path.getsize, files_of(save))) > SAVE_BYTES_MIN, save
        is_provable = not path.endswith(UNPROVABLE)
        if isinstance(expected, str):
            check_directory(save, expected, MARKERS.get(path), is_provable)
        else:
            check_file(save, expected, is_provable)


@ROUTE
@pytest.mark.ci
def test_every_format_and_sharded_save_is_whole_and_returns(set_up: SetUp, tmp_path: Path) -> None:
    copy = preempt_libraries(set_up, tmp_path, "formats", TRAINER_PYTHON, FORMATS)
    check_saves(copy, FORMATS)


@ROUTE
def test_the_saves_of_common_trainers_are_whole_and_return(set_up: SetUp, tmp_path: Path) -> None:
    saves = FORMATS | TRAINERS
    copy = preempt_libraries(set_up, tmp_path, "trainers", TRAINER_PYTHON, saves)
    preempt_a_copier(set_up, copy)
    check_saves(copy, saves)


@ROUTE
@pytest.mark.slow
@pytest.mark.release("trainers")
def test_the_saves_of_other_frameworks_are_whole_and_return(set_up: SetUp, tmp_path: Path) -> None:
    copy = preempt_libraries(set_up, tmp_path, "frameworks", FRAMEWORKS_PYTHON, FRAMEWORKS)
    preempt_a_copier(set_up, copy)
    check_saves(copy, FRAMEWORKS)
