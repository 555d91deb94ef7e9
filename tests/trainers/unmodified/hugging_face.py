"""A Hugging Face script that knows nothing of spore: hugging_face.py OUTPUT STEPS PAUSE."""

import hashlib
import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

output, steps, pause = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])


class Paced(TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        print("begins at", state.global_step, flush=True)

    def on_step_begin(self, args, state, control, **_):
        time.sleep(pause)


set_seed(0)
examples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 50, (64, 8))]
# The SIGTERM checkpoint may be saved after a step's forward pass, so dropout would repeat that step differently.
no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
model = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_positions=8, n_embd=8, n_layer=1, n_head=1, **no_dropout))
terms = {"save_steps": 5, "save_total_limit": 2, "enable_jit_checkpoint": True, "learning_rate": 1e-3}
# The rate depends on the step but not on STEPS, which may differ after a restart.
terms |= {"lr_scheduler_type": "constant_with_warmup", "warmup_steps": 100}
arguments = TrainingArguments(output, max_steps=steps, report_to=[], disable_tqdm=True, use_cpu=True, **terms)
trainer = Trainer(model=model, args=arguments, train_dataset=examples, callbacks=[Paced()])
trainer.train(resume_from_checkpoint=get_last_checkpoint(output) if os.path.isdir(output) else None)
trainer.save_model()
print("weights", hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest())
