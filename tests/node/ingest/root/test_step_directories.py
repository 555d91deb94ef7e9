"""Tests that in a user's kind, the files of a directory such as `step_5` decide whether it is one artifact."""

from dataclasses import replace
from pathlib import Path

import pytest

from protocol.fleet import Kind
from protocol.names import folder_name
from tests.support.components.ingestors import FOLDERS, Node
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import COMPLETE, SHARDED, STATE, WEIGHTS, below

FLEET = replace(FOLDERS, kinds=(Kind("out", paths=("out/**",)),))
STEP = "out/step_5"
NAMES = ("step_5", "checkpoint-5", "checkpoint_5", "iter_0000005", "global_step5", "epoch=1-step=5", "5.ckpt")
ROLLOUTS = {
    "rank_0.bin": b"tokens",
    "6f1c2a9e.parquet": b"PAR1" + bytes(8) + b"PAR1",
    "actor_1.pt": STATE,
    "states-b.npz": STATE,
    "model_outputs.jsonl": b"{}\n",
    "rank_0.safetensors": WEIGHTS,
    "host-b/states.pt": STATE,
}


@pytest.mark.costly
@pytest.mark.parametrize("glob", ["out/**", "out/**/*", "checkpoints/**"])
def test_each_rollout_is_an_artifact_whatever_its_directory_is_called(tmp_path: Path, glob: str) -> None:
    node = Node(tmp_path, fleet=replace(FLEET, kinds=(*FOLDERS.kinds, Kind("out", paths=(glob,)))))
    top = glob.partition("/")[0]
    for name in NAMES:
        write_folder(node.root / top / name, ROLLOUTS)
    wanted = {f"out/{top}/{name}/{file}" for name in NAMES for file in ROLLOUTS}
    node.live(*wanted)
    assert node.puts.keys() == wanted


@pytest.mark.costly
@pytest.mark.parametrize("state", [{"model.pt": STATE}, {"train_state.pkl": STATE}, below("policy", SHARDED)])
def test_a_file_that_is_written_before_the_state_is_not_sent_alone(tmp_path: Path, state: dict[str, bytes]) -> None:
    node = Node(tmp_path, fleet=replace(FLEET, routing=replace(FLEET.routing, settle_seconds=1)))
    folder = write_folder(node.root / STEP, {"args.yaml": b"lr: 1"})
    unwritten = [state]

    def save() -> bool:
        if unwritten:
            write_folder(folder, unwritten.pop())
        return folder_name(f"out/{STEP}") in node.puts

    node.live(known=False, until_then=save)
    assert list(node.puts) == [folder_name(f"out/{STEP}")]


@pytest.mark.parametrize("first", ["config.json", "model.safetensors", "optimizer.pt", "rng_state_1.pth"])
def test_any_first_file_of_the_trainer_waits_for_the_others(tmp_path: Path, first: str) -> None:
    node = Node(tmp_path, fleet=FLEET)
    write_folder(node.root / "out/checkpoint-500", {first: COMPLETE["Hugging Face Trainer"][1][first]})
    node.live(until_then=lambda: bool(node.puts or node.lacks("out/checkpoint-500")))
    assert not any("checkpoint-500/" in name for name in node.puts)


@pytest.mark.parametrize(
    "path",
    [
        "actor/model.pt",
        "policy/model.safetensors",
        "unet/diffusion_pytorch_model.safetensors",
        "model.onnx",
        "saved_model.pb",
        "consolidated.00.pth",
    ],
)
def test_weights_under_a_fixed_path_are_not_sent_alone(tmp_path: Path, path: str) -> None:
    node = Node(tmp_path, fleet=FLEET)
    write_folder(node.root / STEP, {"args.yaml": b"lr: 1", path: WEIGHTS if "safetensors" in path else STATE})
    node.live(until_then=lambda: bool(node.puts))
    assert list(node.puts) == [folder_name(f"out/{STEP}")]


@pytest.mark.costly
def test_a_model_that_is_saved_among_rollouts_does_not_regroup_them(tmp_path: Path) -> None:
    node = Node(tmp_path, fleet=FLEET)
    write_folder(node.root / STEP, {"rank_0.bin": b"tokens"})
    node.live(f"out/{STEP}/rank_0.bin")
    write_folder(node.root / STEP, {"model.pt": STATE})
    node.live(until_then=lambda: bool(node.puts))
    assert list(node.puts) == [f"out/{STEP}/model.pt"]


@pytest.mark.costly
@pytest.mark.parametrize("has_copy", [True, False])
def test_a_directory_that_is_already_an_artifact_keeps_its_name(tmp_path: Path, has_copy: bool) -> None:
    node = Node(tmp_path / "a", fleet=replace(FLEET, kinds=(Kind("out", folders=("out/*",)),)))
    write_folder(node.root / STEP, {"rank_0.bin": b"tokens"})
    node.live(folder_name(f"out/{STEP}"))
    later = node if has_copy else Node(tmp_path / "b")
    later.fleet = FLEET
    later.memory.records = node.memory.records
    write_folder(later.root / STEP, {"rank_1.bin": b"more"})
    later.live(until_then=lambda: bool(later.puts))
    assert list(later.puts) == [folder_name(f"out/{STEP}")]
