"""Checks whether a checkpoint file is complete according to its format, with a few reads whatever its size.

Files are untrusted: nothing that they name is imported, and every length is checked. Problems are returned as text to
follow the file name, as in "model.safetensors is cut off".
"""

import json
import os
import re
import stat
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import FileIO
from mmap import mmap
from pathlib import Path
from typing import Any

from node.saves import containers, pickles
from protocol.errors import Code, SporeError
from storage.portable.no_follow import FILE_FLAGS

PARSED_BYTES_MAX = 64 << 20  # for files read whole; a long run's trainer_state.json has about 10 MB
HEAD_BYTES = 64 << 10  # read from a longer trainer_state.json, whose first fields take a few hundred bytes
SEARCH_BYTES = 1 << 20  # read at a time by a search
_STATE_END = b"\n}\n"
GARBLED = containers.State.GARBLED.value
UNREADABLE = "cannot be read"


class DamagedError(SporeError):
    """A file is not valid in its format. The message is meant to follow the file name."""

    code = Code.DATA_DAMAGED


@contextmanager
def opened(path: Path) -> Iterator[FileIO]:
    """Open a regular file without following a symlink or blocking on a FIFO. Raises DamagedError."""
    try:
        descriptor = os.open(path, FILE_FLAGS)
        with open(descriptor, "rb", buffering=0) as file:
            if not stat.S_ISREG(os.fstat(descriptor).st_mode):
                raise DamagedError("is not a regular file")
            yield file
    except FileNotFoundError:
        raise DamagedError("is missing") from None
    except OSError:
        raise DamagedError(UNREADABLE) from None


def size_of(file: FileIO) -> int:
    return os.fstat(file.fileno()).st_size


def read_whole(path: Path, bytes_max: int = PARSED_BYTES_MAX) -> bytes:
    """Read a whole file. Raises DamagedError, also if it exceeds `bytes_max`."""
    with opened(path) as file:
        size = size_of(file)
        if size > bytes_max:
            raise DamagedError(f"is longer than {bytes_max:,} bytes")
        return file.read(size)


def damage_of(path: Path, size: int, name: str = "") -> str:
    """Return why a file is invalid or no longer `size` bytes long, or "" if it is intact or its format is unknown.

    `name` is that of the symlink through which the file was found, if any.
    """
    name = name or path.name
    try:
        with opened(path) as file:
            state = containers.state_of(file.fileno(), size, name)
            if state is not None and size_of(file) != size:
                return "is being written"
    except DamagedError as damage:
        return str(damage)
    return state.damage if state is not None else ""


def parse_json(content: bytes) -> dict[str, Any]:
    """Parse a JSON object. Raises DamagedError for anything else."""
    try:
        parsed = json.loads(content)
    except ValueError, RecursionError:
        raise DamagedError(GARBLED if content else "is empty") from None
    if not isinstance(parsed, dict):
        raise DamagedError(GARBLED)
    return parsed


def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object. Raises DamagedError for anything else."""
    return parse_json(read_whole(path))


def read_trainer_state(path: Path) -> dict[str, Any]:
    """Parse a `trainer_state.json`. Return only the first fields of a very long one. Raises DamagedError.

    Its keys are sorted and indented by two spaces (transformers/trainer_callback.py, `save_to_json`), so the step comes
    before the long `log_history`, and only the last line begins with a brace.
    """
    with opened(path) as file:
        size = size_of(file)
        if size <= PARSED_BYTES_MAX:
            return parse_json(file.read(size))
        head = file.read(HEAD_BYTES)
        file.seek(size - len(_STATE_END))
        is_finished = file.read() == _STATE_END
    fields, has_history, _ = head.partition(b',\n  "log_history":')
    if not (has_history and is_finished):
        raise DamagedError(GARBLED)
    return parse_json(fields + b"}")


def contains(path: Path, wanted: bytes) -> bool:
    """Return whether a file of any size has a sequence of bytes. Raises DamagedError."""
    with opened(path) as file:
        for at in range(0, size_of(file), SEARCH_BYTES):
            if wanted in os.pread(file.fileno(), SEARCH_BYTES + len(wanted), at):
                return True
    return False


def read_shards(path: Path) -> dict[str, int]:
    """Return the minimum size of each shard in a torch.distributed.checkpoint `.metadata`. Raises DamagedError."""
    shards = _read_pickle(path).get("shards")
    if not isinstance(shards, dict):
        raise DamagedError(GARBLED)
    return shards


def read_rank_metadata(path: Path) -> tuple[dict[str, int], dict[str, tuple[int, dict[str, int]]]]:
    """Return the results of `pickles.shards` and `pickles.tensors` for a `__R.metadata`. Raises DamagedError."""
    extracted = _read_pickle(path, "tensors")
    if "tensors" not in extracted:
        raise DamagedError(GARBLED)
    return extracted["shards"], extracted["tensors"]


def read_ranks(path: Path) -> tuple[int, int]:
    """Return DeepSpeed's optimizer and model partition counts, or 0 for a count that this file does not state."""
    try:
        extracted = _read_pickle(path)
    except DamagedError:
        return 0, 0
    return extracted.get("optimizer_ranks", 0), extracted.get("model_ranks", 0)


def _read_pickle(path: Path, *options: str) -> dict[str, Any]:
    """Parse an untrusted pickle file in a resource-limited subprocess (`pickles.py`). Raises DamagedError."""
    with opened(path) as file:
        if not size_of(file):
            raise DamagedError("is empty")
        reader = [sys.executable, "-I", "-S", pickles.__file__, *options]
        done = subprocess.run(reader, stdin=file, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, check=False)
        if done.returncode:
            memory_bytes, cpu_seconds = pickles.limits_for(file)
            raise DamagedError(
                f"needs more than {memory_bytes >> 30} GiB of memory or {cpu_seconds} seconds to be read"
            )
    extracted = json.loads(done.stdout)
    if extracted is None:
        raise DamagedError(GARBLED)
    return dict(extracted)


_LOG_BLOCK = 32_768  # in wandb's log, each block starts with a record header, and no header spans two blocks
_LOG_RECORD = struct.Struct("<IHB")  # checksum, length, type: whole (1), first (2), middle (3) or last (4) fragment
_LOG_START = b":W&B"
_VARINT = re.compile(rb"[\x80-\xff]{0,9}[\x00-\x7f]")
_EXIT_FIELD = 18  # wandb/proto/wandb_internal.proto, Record.exit


def has_exit_record(path: Path, size: int) -> bool:
    """Return whether a wandb log ends with an exit record (wandb/sdk/internal/datastore.py). Raises DamagedError."""
    with opened(path) as file:
        if file.read(len(_LOG_START)) != _LOG_START:
            raise DamagedError(GARBLED if size else "is empty")
        begin = max(0, size // _LOG_BLOCK - 1) * _LOG_BLOCK
        file.seek(begin)
        tail = file.read(3 * _LOG_BLOCK)
    return any(_EXIT_FIELD in _fields(record) for record in log_records(tail, 0 if begin else _LOG_RECORD.size))


def log_records(log: bytes | mmap, at: int) -> Iterator[bytes]:
    """Yield the complete records of a log in LevelDB's format, starting at the header at offset `at`."""
    parts: list[bytes] = []
    while True:
        left = _LOG_BLOCK - at % _LOG_BLOCK
        if left < _LOG_RECORD.size:
            at += left
        if at + _LOG_RECORD.size > len(log):
            return
        _, length, kind = _LOG_RECORD.unpack_from(log, at)
        at += _LOG_RECORD.size
        if kind in (1, 2):
            parts = [b""]
        parts += [log[at : at + length]] if parts else []  # skip fragments of a record that began earlier
        at += length
        if kind in (1, 4) and parts and at <= len(log):
            yield b"".join(parts)
            parts = []


def _fields(message: bytes) -> set[int]:
    """Return the field numbers in a protocol buffer."""
    found: set[int] = set()
    at = 0
    while at < len(message):
        tag, at = _varint(message, at)
        found.add(tag >> 3)
        match tag & 7:
            case 0:
                _, at = _varint(message, at)
            case 1:
                at += 8
            case 2:
                length, at = _varint(message, at)
                at += length
            case 5:
                at += 4
            case _:
                break
    return found


def _varint(message: bytes, at: int) -> tuple[int, int]:
    """Return a protocol buffer varint and the offset after it."""
    match = _VARINT.match(message, at)
    if match is None:
        return 0, len(message)
    return sum((byte & 0x7F) << 7 * place for place, byte in enumerate(match[0])), match.end()
