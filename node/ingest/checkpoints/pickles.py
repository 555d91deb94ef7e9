"""What the pickles in a checkpoint tell of its other files, read in a process of its own.

A pickle is a program. Nothing that it names is imported or run here; still, a few bytes of one can ask for any amount
of memory, or for years of hashing. So this process has limits, and the agent goes on when it dies of them.

    python -I -S pickles.py < FILE        prints what `told` returns, as JSON
"""

from __future__ import annotations

import json
import pickle
import resource
import sys
import zipfile
from io import BytesIO
from typing import Any, BinaryIO

MEMORY_BYTES_MAX = 1 << 30  # a `.metadata` of 32 MiB takes half of it
PROCESSOR_SECONDS_MAX = 60  # and that one takes ten
ANSWER_BYTES_MAX = 16 << 20  # files in a checkpoint are counted in thousands
SAVED_BYTES_MAX = 64 << 20  # what `torch.save` wrote, without the tensors

Told = dict[str, Any]


class _Stub:
    """Stands for whatever a pickle names, takes what is done to it, and does nothing."""

    __slots__ = ()  # there are several for each piece of a tensor

    def __init__(self, *_args: object, **_named: object) -> None:
        pass

    def __setstate__(self, _state: Any) -> None:
        pass

    def __setitem__(self, _key: object, _value: object) -> None:
        pass

    def append(self, _item: object) -> None:
        pass


class _Reader(pickle.Unpickler):
    """Imports and runs nothing that a pickle names."""

    def __init__(self, content: bytes, stubs: dict[str, type[_Stub]]) -> None:
        super().__init__(BytesIO(content))
        self._stubs: dict[str, type] = {"Size": tuple, **stubs}  # torch.Size, the most frequent: faster than a stub

    def find_class(self, _module: str, name: str) -> type:
        return self._stubs.get(name, _Stub)

    def persistent_load(self, _name: object) -> None:
        """Where `torch.save` stands for the numbers of a tensor."""


def shards(content: bytes) -> dict[str, int]:
    """The files that a `.metadata` of torch.distributed.checkpoint names, and how long each is at least.

    In it stands a `_StorageInfo` for each piece of a tensor: a file, an offset and a length
    (torch/distributed/checkpoint/filesystem.py). All else in it is passed over.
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


def ranks(content: bytes) -> Told:
    """On how many ranks DeepSpeed divided an optimizer and a model, as each of its files says; 0 where it does not.

    The first is a number, or one for each group of parameters, of which the largest counts
    (deepspeed/utils/zero_to_fp32.py, parse_optim_states; deepspeed/runtime/engine.py, _save_checkpoint).
    """
    saved = _Reader(content, {}).load()
    if not isinstance(saved, dict):
        return {}
    state = saved.get("optimizer_state_dict")
    count = state.get("partition_count") if isinstance(state, dict) else None
    counts = count if isinstance(count, list) else [count]
    models = saved.get("mp_world_size")
    return {
        "optimizer_ranks": max((each for each in counts if isinstance(each, int)), default=0),
        "model_ranks": models if isinstance(models, int) else 0,
    }


def told(file: BinaryIO) -> Told:
    """`shards` of a `.metadata`, or what `ranks` says of a file of `torch.save`. Raises nearly anything."""
    if not zipfile.is_zipfile(file):
        file.seek(0)
        return {"shards": shards(file.read())}
    with zipfile.ZipFile(file) as archive:
        inside = next((each for each in archive.infolist() if each.filename.endswith("/data.pkl")), None)
        readable = inside is not None and inside.file_size <= SAVED_BYTES_MAX
        return ranks(archive.read(inside)) if inside is not None and readable else {}


def answer(file: BinaryIO) -> str:
    """`told`, as JSON; null for garbage, which makes an unpickler raise nearly anything. Raises MemoryError."""
    try:
        said = json.dumps(told(file))
    except MemoryError:
        raise
    except Exception:
        return "null"
    if len(said) > ANSWER_BYTES_MAX:
        raise MemoryError
    return said


def main() -> None:
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_CPU, (PROCESSOR_SECONDS_MAX, PROCESSOR_SECONDS_MAX))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    sys.stdout.write(answer(sys.stdin.buffer))


if __name__ == "__main__":
    main()
