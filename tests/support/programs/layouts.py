"""The files that four ranks write in each framework's layout, in the order in which each rank writes them.

DeepSpeed, Megatron-LM and verl need GPUs, so these files have only the names and the structure of theirs.
"""

from __future__ import annotations

import pickle
from dataclasses import dataclass

from tests.support.programs.checkpoints import STATE, WEIGHTS, _StorageInfo, saved

Files = dict[str, bytes]
RANKS = range(4)


# These mimic the classes of torch/distributed/checkpoint/metadata.py. Readers identify them by their names.
@dataclass(frozen=True)
class MetadataIndex:
    fqn: str
    offset: tuple[int, ...] | None = None


@dataclass
class ChunkStorageMetadata:
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]


@dataclass
class TensorStorageMetadata:
    size: tuple[int, ...]
    chunks: list[ChunkStorageMetadata]


@dataclass
class Metadata:
    state_dict_metadata: dict[str, TensorStorageMetadata]
    storage_data: dict[MetadataIndex, _StorageInfo]


def rank_metadata(rank: int, world: int) -> bytes:
    """Return the `__R.metadata` of a rank that has ten rows of the tensor `w`, in a shard of 100 bytes."""
    tensor = TensorStorageMetadata((10 * world, 3), [ChunkStorageMetadata((10 * rank, 0), (10, 3))])
    where = {MetadataIndex("w", (10 * rank, 0)): _StorageInfo(f"__{rank}_0.distcp", 0, 100)}
    return pickle.dumps(Metadata({"w": tensor}, where))


def global_metadata() -> bytes:
    """Return a `.metadata` in which each shard has 80 bytes of the sharded `w`, and then 20 of a replicated tensor."""
    where = {MetadataIndex("w", (10 * rank, 0)): _StorageInfo(f"__{rank}_0.distcp", 0, 80) for rank in RANKS}
    where |= {MetadataIndex(f"bias{rank}", (0,)): _StorageInfo(f"__{rank}_0.distcp", 80, 20) for rank in RANKS}
    return pickle.dumps(Metadata({}, where))


@dataclass(frozen=True)
class Layout:
    name: str  # of the checkpoint's directory
    ranks: list[Files]

    def shares(self) -> list[Files]:
        """Return the files of two hosts with two ranks each."""
        return [self.ranks[0] | self.ranks[1], self.ranks[2] | self.ranks[3]]


def _shard(rank: int) -> Files:
    return {f"__{rank}_0.distcp": bytes([rank + 1]) * 100}


def _on(first: int, rank: int, files: Files) -> Files:
    return files if rank == first else {}


def _zero(data: int, model: int) -> Files:
    states = {f"mp_rank_0{model}_model_states.pt": saved({"dp_world_size": 2, "mp_world_size": 2})}
    return _on(0, data, states) | {f"bf16_zero_pp_rank_{data}_mp_rank_0{model}_optim_states.pt": saved([data, model])}


def _zero_3(rank: int) -> Files:
    states = saved({"dp_world_size": 4, "mp_world_size": 1})
    prefix = f"zero_pp_rank_{rank}_mp_rank_00"
    return {f"{prefix}_model_states.pt": states, f"{prefix}_optim_states.pt": saved(rank)}


def _verl(rank: int) -> Files:
    parts = (f"{role}/{part}" for role in ("actor", "critic") for part in ("model", "optim", "extra_state"))
    return {f"{part}_world_size_4_rank_{rank}.pt": saved([part, rank]) for part in parts}


def _trainer(rank: int) -> Files:
    before = {"model.safetensors": WEIGHTS, "training_args.bin": STATE, "optimizer.pt": STATE}
    after = {"trainer_state.json": b'{"global_step": 100}'}
    return _on(0, rank, before) | {f"rng_state_{rank}.pth": saved(rank)} | _on(0, rank, after)


_MEGATRON = {".metadata": global_metadata(), "metadata.json": b'{"sharded_backend": "torch_dist"}'}
LAYOUTS = {
    "DCP": Layout("step-100", [_shard(rank) | _on(0, rank, {".metadata": global_metadata()}) for rank in RANKS]),
    "DCP without collectives": Layout(
        "step-100", [_shard(rank) | {f"__{rank}.metadata": rank_metadata(rank, 4)} for rank in RANKS]
    ),
    "Megatron": Layout(
        "iter_0000100", [_on(0, rank, {"common.pt": STATE}) | _shard(rank) | _on(0, rank, _MEGATRON) for rank in RANKS]
    ),
    "DeepSpeed": Layout("global_step100", [_zero(rank // 2, rank % 2) for rank in RANKS]),
    "DeepSpeed ZeRO-3": Layout("my-tag", [_zero_3(rank) for rank in RANKS]),
    "verl": Layout("global_step_100", [_verl(rank) | _on(3, rank, {"data.pt": STATE}) for rank in RANKS]),
    "Hugging Face Trainer": Layout("checkpoint-100", [_trainer(rank) for rank in RANKS]),
}
