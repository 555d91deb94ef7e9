"""Runs a real Trainer on a tiny model: hugging_face.py OUTPUT_DIR STEPS. Saves every 20 steps, keeps one checkpoint."""

import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

from spore.hooks.huggingface import SporeCallback


class Told(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("begins at", state.global_step, flush=True)

    def on_save(self, args, state, control, **_):
        print("kept", keep.saved.name, "fits", keep.fits_bytes, flush=True)


torch.manual_seed(0)
examples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 100, (64, 8))]
model = GPT2LMHeadModel(GPT2Config(vocab_size=100, n_positions=16, n_embd=16, n_layer=1, n_head=2))
terms = {"save_steps": 20, "save_total_limit": 1, "report_to": [], "disable_tqdm": True, "use_cpu": True}
arguments = TrainingArguments(sys.argv[1], max_steps=int(sys.argv[2]), **terms)
keep = SporeCallback("run7", wait=2)
trainer = Trainer(model=model, args=arguments, train_dataset=examples, callbacks=[keep, Told()])
trainer.train(resume_from_checkpoint=keep.resume())
print("ends at", trainer.state.global_step, flush=True)
