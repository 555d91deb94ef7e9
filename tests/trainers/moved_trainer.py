"""Runs a real Trainer on one node until SIGTERM, and on another to the end: moved_trainer.py NODE NODE."""

import os
import shutil
import signal
import sys
import time
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

import spore
from spore.connection import ask
from spore.hooks.huggingface import SporeCallback

BEST_STEP, SIGTERM_STEP = 2, 7
examples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 100, (128, 8))]
best = []


class Events(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("begins at", state.global_step, flush=True)

    def on_step_begin(self, args, state, control, **_):
        if state.global_step == SIGTERM_STEP - 1:
            self.manager.kill_wait = 0
            os.kill(os.getpid(), signal.SIGTERM)
            while not self.manager.is_checkpoint_requested:
                time.sleep(0.01)
            self.manager.is_checkpoint_requested = False

    def on_optimizer_step(self, args, state, control, **_):
        self.manager.is_checkpoint_requested = state.global_step == SIGTERM_STEP - 1  # saved at the end of this step

    def on_save(self, args, state, control, model, **_):
        if state.global_step == BEST_STEP:
            best.append(model.lm_head.weight.clone())


def write(folder, *names):
    for name in names:
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)


class Scored(Trainer):
    def _save(self, output_dir, **named):
        super()._save(output_dir, **named)
        write(output_dir, "1_Pooling/config.json", "router/query/config.json")
        if output_dir == self.args.output_dir:  # as if other threads wrote during the final save
            write(output_dir, "checkpoint-99/weights", "wandb/log", "board/events.out.tfevents.1", ".spore-x/file")

    def evaluate(self, *_, **__):
        return {"eval_loss": abs(self.state.global_step - BEST_STEP)}


def train(node, output):
    model = GPT2LMHeadModel(GPT2Config(vocab_size=100, n_positions=16, n_embd=16, n_layer=1, n_head=2))
    terms = {"save_steps": 2, "eval_steps": 2, "eval_strategy": "steps", "load_best_model_at_end": True}
    terms |= {"report_to": [], "disable_tqdm": True, "use_cpu": True, "enable_jit_checkpoint": True}
    keep, events = SporeCallback("moved", wait=2, required=True, directory=node), Events()
    arguments = TrainingArguments(output, max_steps=12, save_total_limit=2, **terms)
    trainer = Scored(model, arguments, train_dataset=examples, eval_dataset=examples, callbacks=[keep, events])
    (events.manager,) = (
        each.jit_manager for each in trainer.callback_handler.callbacks if hasattr(each, "jit_manager")
    )
    trainer.train(resume_from_checkpoint=keep.resume())
    print("ends at", trainer.state.global_step, flush=True)
    return trainer


train(sys.argv[1], "first")
shutil.rmtree("first")
ask(sys.argv[2], "rm", name=spore.ls("*/moved/checkpoint-2", directory=sys.argv[2])[0].name)  # as `keep` would
moved = train(sys.argv[2], "second")
write("second", "predictions/all.json")
moved.save_model()
print("has the best weights" if torch.equal(moved.model.lm_head.weight, best[0]) else "has other weights")
