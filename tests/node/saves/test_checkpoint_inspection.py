"""One table of directories, on which the root and watched directories must agree."""

import os
import pickle
from contextlib import ExitStack
from pathlib import Path

import pytest

from node.saves.checkpoints import framework_at, inspect
from node.saves.frameworks import Checkpoint, framework_of
from node.saves.inspection import examine
from storage.archive.tree import read_tree
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import COMPLETE, SHARDS, STATE, WEIGHTS

TRAINER = COMPLETE["Hugging Face Trainer"][1]
PLAIN = {"model.pt": STATE}
PICKLE = pickle.dumps(list(range(99)))
WHOLE, TORN, WRITING, RESULTS = "whole", "torn", "writing", "results"


def without(files: dict[str, bytes], *names: str) -> dict[str, bytes]:
    return {name: content for name, content in files.items() if name not in names}


# A name that ends with "*" is open for writing. One that ends with "**" was also last written an hour ago.
TABLE: list[tuple[str, dict[str, bytes], str]] = [
    *((folder, files, WHOLE) for name, (folder, files) in COMPLETE.items() if name != "wandb"),
    # Half-written, or half-deleted
    ("checkpoint-500", without(TRAINER, "trainer_state.json"), TORN),
    ("checkpoint-500", without(TRAINER, "rng_state_1.pth"), TORN),
    ("checkpoint-500", {"config.json": b"{}"}, TORN),
    ("checkpoint-600", TRAINER, TORN),
    ("step-5", SHARDS, TORN),
    ("checkpoint_3", without(COMPLETE["Accelerate"][1], "random_states_0.pkl"), TORN),
    ("step-5", PLAIN | {".incomplete": b""}, TORN),
    # The remainder passes the rules. The root delays it (`rotation`), and a watch counts it as no new save.
    ("checkpoint-500", without(TRAINER, "optimizer.pt"), WHOLE),
    # Formats
    ("step-5", {"model.pt": STATE[:-1]}, TORN),
    ("step-5", {"model.keras": STATE[:-1]}, TORN),
    ("step-5", {"model.pth.tar": STATE[:-1]}, TORN),
    ("step-5", {"weights": WEIGHTS[:-1]}, TORN),
    ("step-5", {"state.pkl": PICKLE[:-1]}, TORN),
    ("step-5", {"state.pkl": b""}, TORN),
    ("step-5", {"state.pkl": PICKLE, "DONE": b""}, WHOLE),
    ("step-5", {"model.bin": b""}, TORN),
    # Other programs that use a framework's names
    ("checkpoint-100", PLAIN, WHOLE),
    ("checkpoint-100", {"state.pkl": PICKLE}, WHOLE),
    ("checkpoint-100", {"adapter_config.json": b"{}", "adapter_model.safetensors": WEIGHTS}, WHOLE),
    ("checkpoint-100", {"model.pt": STATE[:-1]}, TORN),
    ("checkpoint-100", {"results.json": b"{}"}, RESULTS),
    ("step_7", {"0.png": b"image"}, RESULTS),
    # Open files
    ("step-5", {"model.pt*": STATE}, WRITING),
    ("step-5", {"model.pt**": STATE}, WRITING),
    ("step-5", PLAIN | {"held.lock**": b""}, WHOLE),
    ("step-5", PLAIN | {"train.log*": b"a"}, WHOLE),
    ("step-5", PLAIN | {"events.out.tfevents.1*": b"a"}, WHOLE),
    ("step-5", PLAIN | {"slurm-1.out*": b"a"}, WHOLE),
    ("step-5", PLAIN | {"metrics.jsonl*": b"{}\n"}, WHOLE),
    ("step-5", PLAIN | {"progress.csv*": b"1\n"}, WHOLE),
    ("step-5", PLAIN | {"replay.jsonl*": b"{}\n"}, WRITING),
    ("step-5", PLAIN | {"vocab.txt*": b"a\n"}, WRITING),
]


def state_of(is_writing: bool, lacks: str, is_results: bool) -> str:
    if is_writing:
        return WRITING
    return TORN if lacks else RESULTS if is_results else WHOLE


@pytest.mark.parametrize(("name", "files", "expected"), TABLE, ids=[f"{row[0]}-{row[2]}" for row in TABLE])
def test_the_root_and_a_watch_agree(tmp_path: Path, name: str, files: dict[str, bytes], expected: str) -> None:
    folder = tmp_path / name
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        for file, content in files.items():
            path = write(folder / file.rstrip("*"), content)
            if file.endswith("*"):
                stack.enter_context(open(path, "ab"))
            if file.endswith("**"):
                os.utime(path, (path.stat().st_mtime - 3600,) * 2)
        checkpoint = Checkpoint(folder, read_tree(folder))
        root = examine(checkpoint, framework_of(folder.name, checkpoint.names))
        watch = inspect(folder, framework_at(str(tmp_path), name))
    assert state_of(bool(root.open_file), root.lacks, root.is_results) == expected
    assert state_of(watch.has_writer, watch.lacks, watch.is_results) == expected
