"""Tells whether a checkpoint has weights and optimizer state, and whether two are copies. Nothing is unpickled."""

import os
import re
import zipfile
import zlib
from collections.abc import Hashable
from enum import Enum
from hashlib import blake2b
from heapq import nlargest
from io import FileIO
from pathlib import Path

from node.saves.attempts import files_in
from node.saves.formats import DamagedError, opened, size_of
from storage import presence

PICKLE_BYTES_MAX = 16 << 20  # it has the keys but not the tensors, and takes about 100 bytes per tensor
SAMPLES = 256  # blocks of a file without checksums that are compared; reading all of it would slow each save
SAMPLE_BYTES = 4096
SAMPLED_FILES_MAX = 4  # the largest of a directory, which have its tensors

# The keys of Optimizer.state_dict (torch/optim/optimizer.py), torch/optim/adam.py and torch/optim/sgd.py.
_OPTIMIZER_KEY = re.compile(rb"param_groups|exp_avg|momentum_buffer")
_MODEL_KEY = re.compile(rb"\.weight|\.bias|model")
# A pickled dotted name that no tensor follows, but another string, the end of a list or a dict. An optimizer has such
# names in `param_names`, and as the keys of its state after `get_optimizer_state_dict` (torch.distributed.checkpoint).
_PARAMETER_NAME = re.compile(
    rb"(?:X.\0\0\0|\x8c.)"  # BINUNICODE or SHORT_BINUNICODE, with the length
    rb"[\w-]+\.[\w.-]+"
    rb"(?:q.|r...\0|\x94)"  # BINPUT, LONG_BINPUT or MEMOIZE
    rb"(?=[X\x8cae}\x95])",  # a string, APPEND, APPENDS, EMPTY_DICT or FRAME
    re.DOTALL,
)
_OPTIMIZER_FILE = re.compile(r"optim|^global_step")  # DeepSpeed keeps it in a directory of that name
_TENSOR = re.compile(r"[^/]*/data/([^/]+)")  # the top directory has the file's first name (torch/serialization.py)
_READ_ERRORS = (OSError, DamagedError, zipfile.BadZipFile, zlib.error, EOFError, ValueError, RuntimeError)


class Contents(Enum):
    FULL = "weights and optimizer state"
    WEIGHTS = "only weights"
    OPTIMIZER = "only optimizer state"
    NEITHER = "neither weights nor optimizer state, by its keys"
    UNKNOWN = "unknown"


def contents_of(path: Path) -> Contents:
    """Judge whether a checkpoint has optimizer state, which a trainer needs to resume. UNKNOWN if it cannot be read."""
    try:
        return _of_directory(os.listdir(path)) if presence.is_dir(path) else _of_file(path)
    except _READ_ERRORS:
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
    if is_truncated:
        return Contents.UNKNOWN
    if _OPTIMIZER_KEY.search(keys):
        other_keys = _PARAMETER_NAME.sub(b"", keys)
        return Contents.FULL if _MODEL_KEY.search(other_keys) else Contents.OPTIMIZER
    return Contents.WEIGHTS if _MODEL_KEY.search(keys) else Contents.NEITHER


def fingerprint_of(path: Path) -> Hashable:
    """Return a value that is equal for copies of one state, with a few reads whatever its size. None after an error."""
    try:
        if not presence.is_dir(path):
            return _fingerprint_of_file(path)
        sizes = {Path(file): status.st_size for file, status in files_in(str(path)).items()}
        largest = nlargest(SAMPLED_FILES_MAX, sorted(sizes), key=sizes.__getitem__)
        return len(sizes), tuple(map(_fingerprint_of_file, largest))
    except _READ_ERRORS:
        return None


def _fingerprint_of_file(path: Path) -> Hashable:
    """Describe a zip by its checksums, and any other file by samples.

    Only the tensors of a `torch.save` count, because Lightning records in each pickle which files it has written.
    """
    with opened(path) as file:
        try:
            with zipfile.ZipFile(file) as archive:
                members = archive.infolist()
        except zipfile.BadZipFile:
            return _sampled(file)
        tensors = {found[1]: each for each in members if (found := _TENSOR.fullmatch(each.filename))}
        compared = tensors or {each.filename: each for each in members}
        if not any(each.CRC for each in compared.values()):  # torch.serialization.set_crc32_options(False)
            return _sampled(file)
    return hash(frozenset((name, each.file_size, each.CRC) for name, each in compared.items()))


def _sampled(file: FileIO) -> Hashable:
    """Return a file's size, and the hash of evenly spaced blocks. They cover all of a file up to 1 MiB."""
    size = size_of(file)
    digest = blake2b()
    stride = max(SAMPLE_BYTES, size // SAMPLES)
    for offset in (*range(0, size, stride), max(0, size - SAMPLE_BYTES)):
        digest.update(os.pread(file.fileno(), SAMPLE_BYTES, offset))
    return size, digest.digest()
