"""The demo's training workload: saves a checkpoint directory file by file, as Hugging Face's Trainer does."""

from __future__ import annotations

import json
import os
import struct
from pathlib import Path

WEIGHT_BYTES = 4 << 20


def save_checkpoint(folder: Path) -> dict[str, bytes]:
    """Write a checkpoint and return its files. The name of `folder` must end in the step number."""
    header = json.dumps({"w": {"dtype": "U8", "shape": [WEIGHT_BYTES], "data_offsets": [0, WEIGHT_BYTES]}}).encode()
    files = {
        "model.safetensors": struct.pack("<Q", len(header)) + header + os.urandom(WEIGHT_BYTES),
        "optimizer.pt": os.urandom(WEIGHT_BYTES // 4),
        "rng_state.pth": os.urandom(1000),
        "trainer_state.json": json.dumps({"global_step": int(folder.name.rpartition("-")[2])}).encode(),
    }
    folder.mkdir(parents=True)
    for name, content in files.items():
        (folder / name).write_bytes(content)
    return files


def read_checkpoint(folder: Path) -> dict[str, bytes]:
    """Return the files of a checkpoint directory, or an empty dict if it does not exist."""
    return {path.name: path.read_bytes() for path in folder.iterdir()} if folder.is_dir() else {}
