"""Saves a sharded model with AdamW's state, and loads it with `SporeReader` at any world size.

Each line of input is a JSON command, for which this process forks the ranks, so torch is imported only once. It prints
a line with the ranks' results for each.
"""

import json
import multiprocessing
import sys
import tempfile
import zlib

import torch
import torch._dynamo  # DCP imports it at first use, which would cost every rank a second
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from spore.hooks.dcp import SporeReader

WIDTH, BLOCK_ROWS = 1000, 64


def sharded(mesh, key, rows, width, is_empty):
    """Return this rank's rows of a tensor whose content is random, and the same at every world size."""
    each = -(-rows // mesh.size())
    first, end = (min(rows, each * rank) for rank in (mesh.get_rank(), mesh.get_rank() + 1))
    local = torch.zeros(end - first, width, dtype=torch.int32)
    for at in () if is_empty else range(first - first % BLOCK_ROWS, end, BLOCK_ROWS):
        seeded = torch.Generator().manual_seed(zlib.crc32(f"{key} {at}".encode()))
        block = torch.empty(BLOCK_ROWS * width // 2, dtype=torch.int64).random_(-(2**63), None, generator=seeded)
        low, high = max(first, at), min(end, at + BLOCK_ROWS)
        local[low - first : high - first] = block.view(torch.int32).view(BLOCK_ROWS, width)[low - at : high - at]
    return DTensor.from_local(local, mesh, [Shard(0)], shape=torch.Size([rows, width]), stride=(width, 1))


def state_of(mesh, layers, rows, is_empty=False):
    """The scalars are replicated, so DCP spreads them over all ranks' files. The bias has an empty shard at 4 ranks."""
    state = {"epoch": 0 if is_empty else 7, "nothing": torch.zeros(0, 3)}
    for layer in range(layers):
        for name, shape in ((f"{layer}.weight", (rows, WIDTH)), (f"{layer}.bias", (5, 2))):
            state[name] = {"step": torch.tensor(0.0 if is_empty else 100.0 + layer)}
            for part in ("value", "exp_avg", "exp_avg_sq"):
                state[name][part] = sharded(mesh, f"{name}.{part}", *shape, is_empty)
    return state


def is_equal(one, other):
    if isinstance(one, dict):
        return all(is_equal(value, other[key]) for key, value in one.items())
    if isinstance(one, DTensor):
        return torch.equal(one.to_local(), other.to_local())
    return torch.equal(one, other) if torch.is_tensor(one) else one == other


def save(mesh, folders, layers, rows, collectives=True):
    state = state_of(mesh, layers, rows) | {"seed": torch.tensor(0 if collectives else mesh.get_rank())}
    dcp.save(state, checkpoint_id=folders[mesh.get_rank()], use_collectives=collectives)
    return {}


class Planner(dcp.DefaultLoadPlanner):
    """Adds up the stored items that DCP's plan reads, each once."""

    def finish_plan(self, new_plan):
        stored = self.metadata.storage_data
        self.planned_bytes = sum(stored[index].length for index in {item.storage_index for item in new_plan.items})
        return new_plan


def load(mesh, names, nodes, layers, rows, **options):
    state, planner = state_of(mesh, layers, rows, is_empty=True) | {"seed": torch.tensor(-1)}, Planner()
    reader = SporeReader(names[mesh.get_rank()], directory=nodes[mesh.get_rank()], **options)
    assert SporeReader.validate_checkpoint_id(reader.checkpoint_id)
    assert not SporeReader.validate_checkpoint_id("/checkpoints/step-1")
    try:
        dcp.load(state, storage_reader=reader, planner=planner)
    except CheckpointException as error:
        return {"error": str(next(iter(error.failures.values()))[0])}
    seed = int(state.pop("seed"))
    return {"equal": is_equal(state, state_of(mesh, layers, rows)), "seed": seed, "bytes": planner.planned_bytes}


def rank_main(rank, meeting, do, world, **arguments):
    dist.init_process_group("gloo", init_method=f"file://{meeting}/store", rank=rank, world_size=world)
    result = {"save": save, "load": load}[do](init_device_mesh("cpu", (world,)), **arguments)
    dist.barrier()
    dist.destroy_process_group()
    return result


for line in sys.stdin:
    command = json.loads(line)
    world = command["world"]
    with tempfile.TemporaryDirectory() as meeting, multiprocessing.get_context("fork").Pool(world) as pool:
        ranks = [pool.apply_async(rank_main, (rank, meeting), command) for rank in range(world)]
        print(json.dumps([each.get(600) for each in ranks]), flush=True)
