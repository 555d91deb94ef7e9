"""Tells a checkpoint with optimizer state from one that has only weights. Nothing is unpickled."""

import os
import re
import zipfile
import zlib
from enum import Enum
from pathlib import Path

from node.saves.formats import DamagedError, opened
from storage import presence

PICKLE_BYTES_MAX = 16 << 20  # it has the keys but not the tensors, and takes about 100 bytes per tensor

# The keys of Optimizer.state_dict (torch/optim/optimizer.py), torch/optim/adam.py and torch/optim/sgd.py.
_OPTIMIZER_KEY = re.compile(rb"param_groups|exp_avg|momentum_buffer")
_MODEL_KEY = re.compile(rb"\.weight|\.bias|model")
_OPTIMIZER_FILE = re.compile(r"optim|^global_step")  # DeepSpeed keeps it in a directory of that name


class Contents(Enum):
    FULL = "weights and optimizer state"
    WEIGHTS = "only weights"
    UNKNOWN = "unknown"


def contents_of(path: Path) -> Contents:
    """Judge whether a checkpoint has optimizer state, which a trainer needs to resume. UNKNOWN if it cannot be read."""
    try:
        return _of_directory(os.listdir(path)) if presence.is_dir(path) else _of_file(path)
    except OSError, DamagedError, zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError:
        return Contents.UNKNOWN


def _of_directory(names: list[str]) -> Contents:
    """Judge a directory of Transformers, whose Trainer writes no optimizer state with `save_only_model`."""
    is_of_transformers = any(name in names for name in ("config.json", "adapter_config.json", "trainer_state.json"))
    if not is_of_transformers:
        return Contents.UNKNOWN
    return Contents.FULL if any(map(_OPTIMIZER_FILE.search, names)) else Contents.WEIGHTS


def _of_file(path: Path) -> Contents:
    """Judge a file by its pickle's keys. `torch.save` writes a zip with one `data.pkl` (torch/serialization.py).

    The ranking uses this to prefer a checkpoint with optimizer state to a newer one that has only weights.
    """
    if path.suffix == ".safetensors":
        return Contents.WEIGHTS
    with opened(path) as file, zipfile.ZipFile(file) as archive:
        name = next((name for name in archive.namelist() if name.endswith("/data.pkl")), None)
        if name is None:
            return Contents.UNKNOWN
        with archive.open(name) as member:
            keys = member.read(PICKLE_BYTES_MAX)
    is_truncated = len(keys) == PICKLE_BYTES_MAX  # the optimizer's key may come later
    if is_truncated or not _MODEL_KEY.search(keys):
        return Contents.UNKNOWN
    return Contents.FULL if _OPTIMIZER_KEY.search(keys) else Contents.WEIGHTS
