"""Tests the rules that decide whether a framework's checkpoint directory is complete."""

import os
import time
from pathlib import Path

import pytest

from node.saves.frameworks import FRAMEWORKS, Checkpoint, framework_of, is_temp_file, will_be_renamed
from storage.archive.tree import read_tree
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import (
    COMPLETE,
    PARTITION,
    SHARDED,
    SHARDS,
    STATE,
    WEIGHTS,
    lacks,
    metadata,
    named_writer,
    saved,
    set_back,
    wandb_log,
    write_checkpoint,
)


def test_every_framework_has_a_test_layout() -> None:
    assert list(COMPLETE) == [writer.name for writer in FRAMEWORKS]


@pytest.mark.parametrize("writer", COMPLETE)
def test_a_complete_folder_lacks_nothing(tmp_path: Path, writer: str) -> None:
    folder = write_checkpoint(tmp_path, writer)
    assert (named_writer(folder), lacks(folder)) == (writer, "")


@pytest.mark.parametrize(
    ("writer", "file", "missing"),
    [
        ("wandb", "run-1pyrmq9e.wandb", "run-1pyrmq9e.wandb is missing"),
        ("OLMo-core", ".metadata.json", ".metadata.json is missing"),
        ("OLMo-core", "train/rank0.pt", "train/rank0.pt is missing"),
        ("OLMo-core", "model_and_optim/__1_0.distcp", "model_and_optim/__1_0.distcp is missing"),
        ("Accelerate", "random_states_0.pkl", "random_states_0.pkl is missing"),
        ("Accelerate", "random_states_1.pkl", "random_states_1.pkl is missing"),
        ("Megatron-LM", "metadata.json", "metadata.json is missing"),
        ("Megatron-LM", ".metadata", ".metadata is missing"),
        ("DeepSpeed", "../latest", "latest beside it is missing"),
        (
            "DeepSpeed",
            "bf16_zero_pp_rank_1_mp_rank_00_optim_states.pt",
            "only 1 of 2 files bf16_zero_pp_rank_*_mp_rank_00_optim_states.pt are there",
        ),
        ("PyTorch Lightning", "meta.pt", "meta.pt is missing"),
        ("PyTorch Lightning", ".metadata", ".metadata is missing"),
        ("torch.distributed.checkpoint", ".metadata", ".metadata is missing"),
        ("torch.distributed.checkpoint", "__0_0.distcp", "__0_0.distcp is missing"),
        ("Hugging Face Trainer", "trainer_state.json", "trainer_state.json is missing"),
        ("Hugging Face Trainer", "rng_state_0.pth", "rng_state_0.pth is missing"),
        ("save_pretrained", "model.safetensors.index.json", "model.safetensors.index.json is missing"),
        (
            "save_pretrained",
            "model-00002-of-00002.safetensors",
            "only 1 of 2 parts of model.safetensors are there",
        ),
        ("a trainer", "actor/model_world_size_2_rank_0.pt", "only 1 of 2 parts of actor/model.pt are there"),
    ],
)
def test_a_missing_file_is_named(tmp_path: Path, writer: str, file: str, missing: str) -> None:
    folder = write_checkpoint(tmp_path, writer)
    (folder / file).unlink()
    assert lacks(folder) == missing


@pytest.mark.parametrize(
    ("writer", "file", "content", "broken"),
    [
        ("wandb", "run-1pyrmq9e.wandb", b"", "run-1pyrmq9e.wandb is empty"),
        ("wandb", "run-1pyrmq9e.wandb", wandb_log(b"\x08\x01"), "the run has not ended"),
        ("OLMo-core", "train/rank0.pt", STATE[:-30], "train/rank0.pt is cut off"),
        ("Accelerate", "optimizer.bin", STATE[:-30], "optimizer.bin is cut off"),
        ("Megatron-LM", "metadata.json", b'{"sharded_', "metadata.json is garbled"),
        ("DeepSpeed", "../latest", b"global_step50", "latest beside it still says global_step50"),
        ("DeepSpeed", "mp_rank_00_model_states.pt", b"", "mp_rank_00_model_states.pt is empty"),
        ("torch.distributed.checkpoint", ".metadata.tmp", b"\x80", ".metadata.tmp is still being written"),
        ("torch.distributed.checkpoint", "__1_0.distcp", bytes(799), "__1_0.distcp is cut off"),
        ("torch.distributed.checkpoint", ".metadata", b"\x80\x04", ".metadata is garbled"),
        (
            "Hugging Face Trainer",
            "trainer_state.json",
            b'{"global_step": 400}',
            "trainer_state.json belongs to another step",
        ),
        ("Hugging Face Trainer", "trainer_state.json", b"", "trainer_state.json is empty"),
        ("Hugging Face Trainer", "trainer_state.json", b"[500]", "trainer_state.json is garbled"),
        ("Hugging Face Trainer", "model.safetensors", WEIGHTS[:-1], "model.safetensors is cut off"),
        ("save_pretrained", ".incomplete", b"", ".incomplete is still in it"),
        ("a trainer", "data.pt", STATE[:-1], "data.pt is cut off"),
        ("a trainer", "../global_step_100-unfinished", b"", "global_step_100-unfinished is still beside it"),
    ],
)
def test_a_partial_file_or_an_unfinished_marker_is_named(
    tmp_path: Path, writer: str, file: str, content: bytes, broken: str
) -> None:
    folder = write_checkpoint(tmp_path, writer)
    write_folder(folder, {file: content})
    assert lacks(folder) == broken


# Framework pitfalls


@pytest.mark.costly
def test_shards_newer_than_their_metadata_are_incomplete(tmp_path: Path) -> None:
    folder = write_checkpoint(tmp_path, "torch.distributed.checkpoint")
    saved_at = time.time() - 60
    for name in os.listdir(folder):
        os.utime(folder / name, (saved_at, saved_at))
    assert lacks(folder) == ""
    (folder / "__1_0.distcp").write_bytes(SHARDS["__1_0.distcp"])
    assert lacks(folder) == "__1_0.distcp was written after .metadata"


@pytest.mark.parametrize(("first", "content"), [("config.json", b"{}"), ("model.safetensors", WEIGHTS)])
def test_a_directory_that_a_trainer_is_overwriting_is_incomplete(tmp_path: Path, first: str, content: bytes) -> None:
    """After a restart, `trainer_state.json` and other files still belong to the previous run."""
    folder = write_checkpoint(tmp_path, "Hugging Face Trainer")
    for name in os.listdir(folder):
        os.utime(folder / name, (time.time() - 3600, time.time() - 3600))
    (folder / first).write_bytes(content)
    assert lacks(folder) == f"{first} was written after trainer_state.json"
    os.utime(folder / first, (time.time() - 600, time.time() - 600))  # an old change, made by a user
    assert lacks(folder) == ""


def test_verl_names_a_step_when_all_roles_have_saved(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "global_step_100", {"actor/model_world_size_1_rank_0.pt": STATE})
    tracker = tmp_path / "latest_checkpointed_iteration.txt"
    assert lacks(folder) == ""
    tracker.write_text("50")
    assert lacks(folder) == "latest_checkpointed_iteration.txt beside it still says 50"
    tracker.write_text("100")
    assert lacks(folder) == ""


@pytest.mark.costly
def test_each_rank_may_have_its_own_metadata(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "step-5", SHARDS)
    for rank, (name, content) in enumerate(SHARDS.items()):
        assert lacks(folder) == ("__1.metadata is missing" if rank else ".metadata is missing")
        (folder / f"__{rank}.metadata").write_bytes(metadata({name: len(content)}))
    assert lacks(folder) == ""


@pytest.mark.costly
def test_an_older_iteration_stays_complete_when_the_tracker_moves_on(tmp_path: Path) -> None:
    folder = write_checkpoint(tmp_path, "DeepSpeed")
    (folder.parent / "latest").write_text("global_step200")
    assert lacks(folder) == ""


def test_a_legacy_megatron_checkpoint_is_complete_when_the_tracker_names_it(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "iter_0001000", {"mp_rank_00/model_optim_rng.pt": STATE})
    tracker = tmp_path / "latest_checkpointed_iteration.txt"
    assert lacks(folder) == "latest_checkpointed_iteration.txt beside it is missing"
    tracker.write_text("500")
    assert lacks(folder) == "latest_checkpointed_iteration.txt beside it still says 500"
    tracker.write_text("1000\n")
    assert lacks(folder) == ""


@pytest.mark.costly
@pytest.mark.parametrize("said", ["global_step50", ""])
def test_a_checkpoint_is_complete_if_its_run_died_before_updating_the_tracker(tmp_path: Path, said: str) -> None:
    """A missing tracker is awaited only until the directory is at rest and its files are intact."""
    folder = write_checkpoint(tmp_path, "DeepSpeed")
    (folder.parent / "latest").write_text(said)
    set_back(folder, 200)
    assert lacks(folder).startswith("latest beside it ")
    set_back(folder, 400)
    assert lacks(folder) == ""
    (folder / "bf16_zero_pp_rank_1_mp_rank_00_optim_states.pt").unlink()
    assert lacks(folder).startswith("only 1 of 2 files ")


@pytest.mark.costly
def test_a_missing_deepspeed_model_partition_is_detected(tmp_path: Path) -> None:
    part = saved({"module": {}, "mp_world_size": 2})
    folder = write_folder(tmp_path / "global_step5", {"mp_rank_00_model_states.pt": part})
    set_back(folder, 400)
    assert lacks(folder) == "only 1 of 2 files mp_rank_*_model_states.pt are there"
    write_folder(folder, {"mp_rank_01_model_states.pt": part})
    set_back(folder, 400)
    assert lacks(folder) == ""


def test_an_orbax_checkpoint_is_complete_when_its_metadata_has_a_commit_time(tmp_path: Path) -> None:
    """Releases before 0.12.3 wrote no `commit_success.txt` where a folder can be renamed."""
    folder = write_checkpoint(tmp_path, "Orbax")
    (folder / "commit_success.txt").unlink()
    assert lacks(folder) == ""
    (folder / "_CHECKPOINT_METADATA").write_text('{"commit_timestamp_nsecs": null}')
    assert lacks(folder) == "commit_success.txt is missing"


def test_the_oldest_orbax_checkpoints_are_complete_by_their_name(tmp_path: Path) -> None:
    """Up to 0.5.0 they have no commit marker, and without OCDBT no manifest."""
    files = {"_METADATA": b"{}", "checkpoint": b"tree", "w/.zarray": b"{}", "w/0": b"data"}
    folder = write_folder(tmp_path / "100/default", files)
    assert (named_writer(folder), lacks(folder)) == ("Orbax", "")
    assert will_be_renamed("default.orbax-checkpoint-tmp-1734772838", files)


def test_a_wandb_run_that_was_killed_is_complete_once_it_is_silent(tmp_path: Path) -> None:
    folder = write_checkpoint(tmp_path, "wandb")
    write_folder(folder, {"run-1pyrmq9e.wandb": wandb_log(b"\x08\x01")})
    set_back(folder, 3600)
    assert lacks(folder) == ""


def test_the_framework_is_matched_again_as_files_appear(tmp_path: Path) -> None:
    """diffusers saves with Accelerate into folders that are named as a Trainer's."""
    folder = tmp_path / "checkpoint-500"
    trainer = framework_of(folder.name, ["pytorch_lora_weights.safetensors"])
    assert trainer is not None
    assert trainer.name == "Hugging Face Trainer"
    write_folder(folder, {"pytorch_lora_weights.safetensors": WEIGHTS, "optimizer.bin": STATE})
    assert trainer.lacks(Checkpoint(folder, read_tree(folder))) == "trainer_state.json is missing"
    write_folder(folder, {"random_states_0.pkl": STATE})
    assert trainer.lacks(Checkpoint(folder, read_tree(folder))) == ""


def test_an_accelerate_checkpoint_with_only_the_model_is_incomplete(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "checkpoint_3", {"model.safetensors": WEIGHTS})
    assert lacks(folder) == "random_states_0.pkl is missing"


@pytest.mark.parametrize("files", [{"model.pt": STATE}, {"config.json": b"{}", "model.safetensors": WEIGHTS}])
def test_a_directory_that_only_has_an_accelerate_name_needs_no_accelerate_files(
    tmp_path: Path, files: dict[str, bytes]
) -> None:
    assert lacks(write_folder(tmp_path / "checkpoint_3", files)) == ""


def test_a_temporary_file_counts_while_it_is_the_newest(tmp_path: Path) -> None:
    """safetensors writes to a name like `.tmpAb3xYz`, which a crash leaves behind."""
    folder = write_folder(tmp_path / "checkpoint_3", {".tmphgMGjo": b"half"})
    assert lacks(folder) == ".tmphgMGjo is still being written"
    os.utime(folder / ".tmphgMGjo", (time.time() - 60, time.time() - 60))
    write_folder(folder, {"model.safetensors": WEIGHTS, "random_states_0.pkl": STATE})
    assert lacks(folder) == ""


@pytest.mark.costly
def test_lightning_with_deepspeed_has_no_metadata_of_its_own(tmp_path: Path) -> None:
    folder = write_folder(
        tmp_path / "last.ckpt", {"latest": b"checkpoint", "checkpoint/mp_rank_00_model_states.pt": STATE}
    )
    assert (named_writer(folder), lacks(folder)) == ("PyTorch Lightning", "")
    (folder / "latest").unlink()
    assert lacks(folder) == "latest is missing"


@pytest.mark.costly
def test_a_deepspeed_save_that_was_killed_before_its_optimizer_states_stays_incomplete(tmp_path: Path) -> None:
    earlier = write_checkpoint(tmp_path, "DeepSpeed")
    folder = write_folder(earlier.with_name("global_step200"), {"mp_rank_00_model_states.pt": STATE})
    set_back(folder, 400)
    assert lacks(folder) == "its files *_optim_states.pt are missing"
    for path in earlier.glob("*_optim_states.pt"):  # without ZeRO, the model states include the optimizer's
        path.unlink()
    assert lacks(folder) == ""


# --- names ---


@pytest.mark.parametrize(
    "name",
    [
        *("tmp_1234", "tmp-checkpoint-500", "100.orbax-checkpoint-tmp", "100.orbax-checkpoint-tmp-1734772838"),
        *("step1000-tmp", "checkpoint_tmp_5f3a", "tmp8x_k2abc", "tmp", "last.tmp", "model-unfinished", "TMP_x"),
    ],
)
def test_temporary_names_are_recognized(name: str) -> None:
    assert is_temp_file(name)


@pytest.mark.parametrize(
    "name", ["checkpoint-500", "step_1000", "tmpfs", "template", "run-temp-0.7", "lora-partial", "atmp", ""]
)
def test_final_names_are_not_temporary(name: str) -> None:
    assert not is_temp_file(name)


@pytest.mark.parametrize(
    ("name", "writer"),
    [
        ("checkpoint-500", "Hugging Face Trainer"),
        ("checkpoint_3", "Accelerate"),
        ("checkpoint_000003", "a trainer"),  # Ray
        ("iter_0001000", "Megatron-LM"),
        ("global_step100", "DeepSpeed"),
        ("epoch=3-step=100.ckpt", "PyTorch Lightning"),
        ("run-20241221_092246-abc-1", "wandb"),
        ("offline-run-20241221_092246-abc", "wandb"),
        *((name, "a trainer") for name in ("step-1000", "step_1000", "step1000", "epoch_0_step_19", "ep0-ba10")),
        *((name, "a trainer") for name in ("gpt2-ckpt-7", "llama--val_loss=2.30-epoch=0-last", "global_step_100")),
    ],
)
def test_a_directory_name_identifies_the_framework_from_the_first_file(name: str, writer: str) -> None:
    found = framework_of(name, ["a-file"])
    assert found is not None
    assert found.name == writer


@pytest.mark.parametrize(
    ("name", "names"),
    [
        ("checkpoints", ["checkpoint-500"]),
        ("checkpoints", ["global_step100", "latest", "zero_to_fp32.py"]),
        ("checkpoints", ["epoch=3-step=100.ckpt", "last.ckpt"]),
        ("run1", ["checkpoint-500", "config.json", "model.safetensors"]),  # a Trainer's output, with the final model
        ("models", ["best.pth", "final.pt"]),
        ("models", ["config.json", "best.pth"]),
        ("epoch_3", ["step_100", "step_200"]),
        ("wandb", ["latest-run", "offline-run-20241221_092246-abc"]),
        ("step1_supervised_finetuning", ["output"]),
        ("checkpoints", []),
        ("run-7", ["log.txt"]),
        ("lr=0.1,max_epoch=10", ["outputs"]),  # Hydra names a run by its settings
    ],
)
def test_a_directory_of_checkpoints_or_loose_files_matches_no_framework(name: str, names: list[str]) -> None:
    assert framework_of(name, names) is None


@pytest.mark.parametrize(
    ("name", "names", "will"),
    [
        ("tmp-checkpoint-500", [], True),
        ("step1000-tmp", ["train"], True),
        ("100.orbax-checkpoint-tmp", [], True),
        ("tmp", ["checkpoint-500"], False),  # a run that its user named "tmp"
        ("tmp-ckpt-7", ["checkpoint-500"], False),
        ("checkpoint-500", [], False),
    ],
)
def test_a_checkpoint_under_a_temporary_name_is_recognized(name: str, names: list[str], will: bool) -> None:
    assert will_be_renamed(name, names) is will


# Unusual directory contents


def test_a_folder_without_a_file_is_not_complete(tmp_path: Path) -> None:
    (tmp_path / "step-5" / "empty").mkdir(parents=True)
    assert lacks(tmp_path / "step-5") == "it has no files"


def test_a_file_that_changed_since_the_listing_is_reported(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "step-5", {"a.pt": STATE})
    checkpoint = Checkpoint(folder, read_tree(folder))
    writer = framework_of(folder.name, checkpoint.names)
    assert writer is not None
    (folder / "a.pt").write_bytes(STATE + b"more")
    assert writer.lacks(checkpoint) == "a.pt is being written"
    (folder / "a.pt").unlink()
    assert writer.lacks(checkpoint) == "a.pt is missing"
    (folder / "a.pt").symlink_to("/dev/zero")
    assert writer.lacks(checkpoint) == "a.pt cannot be read"
    (folder / "a.pt").unlink()
    os.mkfifo(folder / "a.pt")
    assert writer.lacks(checkpoint) == "a.pt is not a regular file"


def test_an_unreadable_file_makes_a_checkpoint_incomplete(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = write_checkpoint(tmp_path, "Hugging Face Trainer")
    opened = os.open

    def refuse(path: str | Path, flags: int) -> int:
        if str(path).endswith(("optimizer.pt", "latest")):
            raise PermissionError(13, "Permission denied")
        return opened(path, flags)

    monkeypatch.setattr(os, "open", refuse)
    assert lacks(folder) == "optimizer.pt cannot be read"


def test_line_breaks_and_invalid_bytes_are_escaped_in_the_reason(tmp_path: Path) -> None:
    folder = write_folder(tmp_path / "step-5", {"a\nb/c.pt": b""})
    assert lacks(folder) == r"a\nb/c.pt is empty"
    (folder / "a\nb/c.pt").unlink()
    (folder / os.fsdecode(b"\xff.pt")).write_bytes(b"")
    assert lacks(folder) == r"\udcff.pt is empty"


@pytest.mark.costly
def test_thousands_of_files_are_checked_quickly(tmp_path: Path) -> None:
    shards = {f"__{rank}_0.distcp": bytes(20) for rank in range(4000)}
    folder = write_folder(tmp_path / "step-5", shards | {".metadata": metadata(dict.fromkeys(shards, 20))})
    checkpoint = Checkpoint(folder, read_tree(folder))
    begun = time.process_time()
    writer = framework_of(folder.name, checkpoint.names)
    assert writer is not None
    assert writer.lacks(checkpoint) == ""
    assert time.process_time() - begun < 1.5  # 0.2 s on an idle machine


def test_a_completion_marker_with_an_old_mtime_is_not_trusted(tmp_path: Path) -> None:
    (tmp_path / "_CHECKPOINT_METADATA").write_text("{}")
    writer = framework_of("500", ["_CHECKPOINT_METADATA"])
    assert writer.has_ended(Checkpoint(tmp_path, read_tree(tmp_path)))
    os.utime(tmp_path / "_CHECKPOINT_METADATA", (1e9, 1e9))
    assert not writer.has_ended(Checkpoint(tmp_path, read_tree(tmp_path)))


def test_a_rank_of_the_hugging_face_writer_needs_only_its_own_parts(tmp_path: Path) -> None:
    header = b'{"w": {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}}'
    tensor = len(header).to_bytes(8, "little") + header + b"1"
    stages = {f"shard-0000{rank}-model-0000{rank}-of-00002.safetensors": tensor for rank in (1, 2)}
    assert lacks(write_folder(tmp_path / "step-100", stages)) == ""


@pytest.mark.costly
@pytest.mark.parametrize(("model_ranks", "is_whole"), [(1, True), (2, False)])
def test_deepspeed_may_name_its_files_after_the_ranks_of_a_sequence(
    tmp_path: Path, model_ranks: int, is_whole: bool
) -> None:
    model = saved({"mp_world_size": model_ranks})
    files = {f"mp_rank_0{rank}_model_states.pt": model for rank in range(model_ranks)}
    files |= {f"zero_pp_rank_{rank}_mp_rank_0{rank}_optim_states.pt": PARTITION for rank in range(2)}
    folder = write_folder(tmp_path / "global_step5", files)
    set_back(folder, 400)
    assert (not lacks(folder)) == is_whole
    (folder / "zero_pp_rank_1_mp_rank_01_optim_states.pt").unlink()
    assert lacks(folder).startswith("only 1 of 2 files ")


@pytest.mark.costly
def test_megatrons_plain_sharded_format_has_no_marker(tmp_path: Path) -> None:
    assert lacks(write_folder(tmp_path / "iter_0000100", SHARDED)) == ""


@pytest.mark.costly
def test_a_save_of_megatron_bridge_ends_with_its_own_files(tmp_path: Path) -> None:
    folder = write_checkpoint(tmp_path, "Megatron-LM")
    write_folder(folder.parent, {"latest_train_state.pt": STATE, "latest_checkpointed_iteration.txt": b"500"})
    assert lacks(folder) == "train_state.pt is missing"
    write_folder(folder, {"train_state.pt": STATE, "run_config.yaml": b"model: {}"})
    assert lacks(folder) == ""
