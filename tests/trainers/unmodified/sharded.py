"""A distributed script that knows nothing of spore: sharded.py OUTPUT STEPS PAUSE VARIANT.

VARIANT is `trainer` for the Hugging Face Trainer. Otherwise the script uses torch.distributed.checkpoint, and VARIANT
may contain `async` and `alone` (no collectives). Every write of a tensor is slow, so that a save can be interrupted.
"""

import hashlib
import os
import random
import shutil
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

output, steps, pause, variant = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4]
SAVE_STEPS = 5
save_at_once, delays = torch.save, random.Random()


def save_slowly(*arguments, **named):
    time.sleep(delays.uniform(0, pause / 2))
    save_at_once(*arguments, **named)


def say(text):
    os.write(1, f"{text}\n".encode())


def with_dcp():
    import torch.distributed.checkpoint as dcp
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    mesh, saving_group = init_device_mesh("cpu", (world,)), dist.new_group(backend="gloo")
    torch.manual_seed(rank)
    rows, velocity, bias, saving = torch.randn(64, 8), torch.zeros(64, 8), torch.zeros(8), None
    sharded = {name: DTensor.from_local(it, mesh, [Shard(0)]) for name, it in (("w", rows), ("velocity", velocity))}
    state = {**sharded, "bias": bias, "step": torch.tensor(0), f"random-{rank}": torch.get_rng_state()}
    if found := sorted(output.glob("step-*"), key=lambda path: int(path.name[5:])):
        dcp.load(state, checkpoint_id=found[-1])
        torch.set_rng_state(state[f"random-{rank}"])
    say(f"begins at {int(state['step'])}")
    for step in range(int(state["step"]) + 1, steps + 1):
        batch = torch.randn(8)
        error = rows @ batch + bias.sum() - batch.sum()
        rows.sub_(0.01 * velocity.mul_(0.9).add_(torch.outer(error, batch)))
        errors = [torch.zeros(()) for _ in range(world)]
        dist.all_gather(errors, error.mean())
        bias.sub_(0.001 * sum(errors))
        time.sleep(pause)
        if step % SAVE_STEPS == 0:
            if saving is not None:
                saving.result()
            if os.environ["LOCAL_RANK"] == "0":
                shutil.rmtree(output / f"step-{step - 4 * SAVE_STEPS}", ignore_errors=True)
            state |= {"step": torch.tensor(step), f"random-{rank}": torch.get_rng_state()}
            terms = {"checkpoint_id": output / f"step-{step}", "use_collectives": "alone" not in variant}
            if "async" in variant:
                saving = dcp.async_save(state, process_group=saving_group, **terms)
            else:
                dcp.save(state, **terms)
    if saving is not None:
        saving.result()
    return [sharded["w"].full_tensor(), bias]


def with_trainer():
    from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed
    from transformers.trainer_utils import get_last_checkpoint

    class Paced(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            say(f"begins at {state.global_step}")

        def on_step_begin(self, args, state, control, **_):
            time.sleep(pause)

    set_seed(0)
    examples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 50, (64, 8))]
    model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_positions=8, n_embd=8, n_layer=1, n_head=1))
    terms = {"save_steps": SAVE_STEPS, "save_total_limit": 4, "learning_rate": 1e-3, "lr_scheduler_type": "constant"}
    terms |= {"ddp_backend": "gloo", "ddp_find_unused_parameters": True, "per_device_train_batch_size": 2}
    arguments = TrainingArguments(output, max_steps=steps, report_to=[], disable_tqdm=True, use_cpu=True, **terms)
    trainer = Trainer(model=model, args=arguments, train_dataset=examples, callbacks=[Paced()])
    torch.manual_seed(arguments.process_index)  # dropout differs between ranks, so each needs its own random state
    trainer.train(resume_from_checkpoint=get_last_checkpoint(output) if output.is_dir() else None)
    return list(model.parameters())


torch.save = save_slowly
tensors = with_trainer() if variant == "trainer" else with_dcp()
say(f"weights {hashlib.sha256(b''.join(each.detach().numpy().tobytes() for each in tensors)).hexdigest()}")
dist.barrier()
