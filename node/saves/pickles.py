"""Extracts shard information from a checkpoint's pickles. Runs as a subprocess: `python -I -S pickles.py < FILE`.

Nothing that a pickle names is imported or run, but a few bytes can still demand unlimited memory or CPU time. This
process therefore has resource limits, and the agent survives its death. It prints the result of `extract` as JSON.
"""

import json
import math
import os
import pickle
import resource
import sys
import zipfile
from contextlib import suppress
from io import BytesIO
from typing import Any, BinaryIO

# The limits apply to each UNIT_BYTES of a `.metadata`, whose size grows with the number of ranks.
UNIT_BYTES = 32 << 20
MEMORY_BYTES_MAX = 1 << 30  # one unit needs half of this
CPU_SECONDS_MAX = 60  # one unit needs ten seconds
MACHINE_SHARE = 4  # the limit never grows beyond a quarter of the machine's memory, which the trainer needs
# For cgroups of version 2 and 1: https://docs.kernel.org/admin-guide/cgroup-v2.html#memory-interface-files
CONTAINER_LIMIT_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")
ANSWER_BYTES_MAX = 16 << 20  # a checkpoint has at most thousands of files
SAVED_BYTES_MAX = 64 << 20  # the pickle inside a `torch.save` file, without the tensors

Extracted = dict[str, Any]


class _Stub:
    """Replaces every class that a pickle names, and ignores all operations."""

    __slots__ = ()  # there are several instances per tensor chunk

    def __init__(self, *_args: object, **_named: object) -> None:
        pass

    def __setstate__(self, _state: Any) -> None:
        pass

    def __setitem__(self, _key: object, _value: object) -> None:
        pass

    def append(self, _item: object) -> None:
        pass


class _Reader(pickle.Unpickler):
    """An unpickler that imports and runs nothing."""

    def __init__(self, content: bytes, stubs: dict[str, type[_Stub]]) -> None:
        super().__init__(BytesIO(content))
        self._stubs: dict[str, type] = {"Size": tuple, **stubs}  # torch.Size, the most frequent: faster than a stub

    def find_class(self, _module: str, name: str) -> type:
        return self._stubs.get(name, _Stub)

    def persistent_load(self, _name: object) -> None:
        """Ignore a reference to tensor data."""


def shards(content: bytes) -> dict[str, int]:
    """Return the minimum size of each shard that a torch.distributed.checkpoint `.metadata` names.

    It has a `_StorageInfo` with file, offset and length per tensor chunk (torch/distributed/checkpoint/filesystem.py).
    """
    ends: dict[Any, Any] = {}

    class StorageInfo(_Stub):
        __slots__ = ()

        def __setstate__(self, state: Any) -> None:
            name, end = state["relative_path"], state["offset"] + state["length"]
            if end > ends.get(name, -1):
                ends[name] = end

    _Reader(content, {"_StorageInfo": StorageInfo}).load()
    if not all(isinstance(name, str) and isinstance(end, int) for name, end in ends.items()):
        raise ValueError
    return ends


def tensors(content: bytes) -> dict[str, Any]:
    """Return, for each tensor that one rank's `__R.metadata` has only a part of, its elements and those of each chunk.

    See `TensorStorageMetadata` in torch/distributed/checkpoint/metadata.py.
    """

    class Fields(_Stub):
        def __setstate__(self, state: Any) -> None:
            self.state = state

    classes = dict.fromkeys(("Metadata", "TensorStorageMetadata", "ChunkStorageMetadata"), Fields)
    found, top = {}, _Reader(content, {**classes}).load()
    for name, tensor in top.state["state_dict_metadata"].items() if isinstance(top, Fields) else ():
        if isinstance(tensor, Fields):
            chunks = {
                str(each.state["offsets"]): int(math.prod(each.state["sizes"])) for each in tensor.state["chunks"]
            }
            if sum(chunks.values()) < (elements := int(math.prod(tensor.state["size"]))):
                found[str(name)] = [elements, chunks]
    return found


def ranks(content: bytes) -> Extracted:
    """Return DeepSpeed's optimizer and model partition counts, or 0 for a count that the file does not state.

    The optimizer may have one count per parameter group, of which the largest applies (deepspeed/utils/zero_to_fp32.py,
    parse_optim_states; deepspeed/runtime/engine.py, _save_checkpoint).
    """
    saved = _Reader(content, {}).load()
    if not isinstance(saved, dict):
        return {}
    state = saved.get("optimizer_state_dict")
    count = state.get("partition_count") if isinstance(state, dict) else None
    counts = count if isinstance(count, list) else [saved.get("dp_world_size") if count is None else count]
    models = saved.get("mp_world_size")
    return {
        "optimizer_ranks": max((each for each in counts if isinstance(each, int)), default=0),
        "model_ranks": models if isinstance(models, int) else 0,
    }


def extract(file: BinaryIO, with_tensors: bool = False) -> Extracted:
    """Read shard sizes from a `.metadata`, or partition counts from a `torch.save` file. Bad input may raise
    anything.
    """
    if not zipfile.is_zipfile(file):
        file.seek(0)
        content = file.read()
        return {"shards": shards(content)} | ({"tensors": tensors(content)} if with_tensors else {})
    with zipfile.ZipFile(file) as archive:
        inside = next((each for each in archive.infolist() if each.filename.endswith("/data.pkl")), None)
        if inside is None or inside.file_size > SAVED_BYTES_MAX:
            return {}
        return ranks(archive.read(inside))


def answer(file: BinaryIO, with_tensors: bool = False) -> str:
    """Return a checkpoint pickle's shard sizes or partition counts as JSON, or null if invalid. Raises MemoryError."""
    try:
        text = json.dumps(extract(file, with_tensors))
    except MemoryError:
        raise
    except Exception:
        return "null"
    if len(text) > ANSWER_BYTES_MAX:
        raise MemoryError
    return text


def limits_for(file: BinaryIO) -> tuple[int, int]:
    """Return the bytes of memory and the CPU seconds that reading a file may take."""
    try:
        is_archive = zipfile.is_zipfile(file)
    except zipfile.BadZipFile:  # it claims to be one part of a split archive
        is_archive = True
    if is_archive:  # only its pickle is read, and SAVED_BYTES_MAX bounds that
        return MEMORY_BYTES_MAX, CPU_SECONDS_MAX
    units = math.ceil(os.fstat(file.fileno()).st_size / UNIT_BYTES)
    units_that_fit = _memory_bytes() // MACHINE_SHARE // MEMORY_BYTES_MAX
    units = max(1, min(units, units_that_fit))
    return units * MEMORY_BYTES_MAX, units * CPU_SECONDS_MAX


def _memory_bytes() -> int:
    """Return the memory of this machine, or the limit of this container if that is lower."""
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in CONTAINER_LIMIT_FILES:
        with suppress(OSError, ValueError), open(path) as file:  # without a limit, version 2 has "max"
            limits.append(int(file.read()))
    return min(limits)


def main() -> None:
    memory_bytes, cpu_seconds = limits_for(sys.stdin.buffer)
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_CPU, (cpu_seconds, cpu_seconds))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.stdout.write(answer(sys.stdin.buffer, "tensors" in sys.argv[1:]))


if __name__ == "__main__":
    main()
