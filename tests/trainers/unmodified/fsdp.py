"""An FSDP loop for torchrun that knows nothing of spore: fsdp.py OUTPUT STEPS VARIANT.

VARIANT is `save` or `async_save`. Each save has the model and AdamW's state, 200 MB in all. The loop keeps two saves,
and continues from its highest step without checking it. Before the step $WAIT_AT it waits until the file $GO exists.
"""

import hashlib
import os
import shutil
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

output, steps, variant = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
WIDTH, LAYERS, SAVE_STEPS = 1024, 16, 2


def say(text):
    if dist.get_rank() == 0:
        os.write(1, f"{text}\n".encode())


def state_at(step):
    model_state, optimizer_state = get_state_dict(model, optimizer)
    return {"model": model_state, "optimizer": optimizer_state, "step": step}


def load_newest():
    saves = sorted(output.glob("step-*"), key=lambda path: int(path.name.removeprefix("step-")))
    state = state_at(0)
    if saves:
        dcp.load(state, checkpoint_id=saves[-1])
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    return state["step"]


def train(step):
    generator = torch.Generator().manual_seed(step * dist.get_world_size() + dist.get_rank())
    batch = torch.randn(4, WIDTH, generator=generator)
    (model(batch) - batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


dist.init_process_group("gloo")
saving_group = dist.new_group(backend="gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
for module in (*model, model):
    fully_shard(module, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

first = load_newest()
say(f"begins at {first}")
saving = None
for step in range(first + 1, steps + 1):
    if str(step) == os.environ.get("WAIT_AT"):
        say("waits")
        while not Path(os.environ["GO"]).exists():
            time.sleep(0.05)
    train(step)
    if step % SAVE_STEPS:
        continue
    if saving is not None:
        saving.result()
    if dist.get_rank() == 0:
        shutil.rmtree(output / f"step-{step - 2 * SAVE_STEPS}", ignore_errors=True)
    if variant == "async_save":
        saving = dcp.async_save(state_at(step), checkpoint_id=output / f"step-{step}", process_group=saving_group)
    else:
        dcp.save(state_at(step), checkpoint_id=output / f"step-{step}")
if saving is not None:
    saving.result()

weights = hashlib.sha256()
for parameter in model.parameters():
    weights.update(parameter.full_tensor().detach().numpy())
say(f"weights {weights.hexdigest()}")
dist.destroy_process_group()
