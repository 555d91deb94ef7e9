"""Searches for a learning rate until the study has $LENGTH trials. All trials save in the same directory."""

import os
import time
from pathlib import Path

import optuna
import torch
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments


class Pause(TrainerCallback):
    def on_step_begin(self, *_, **__):
        time.sleep(float(os.environ["PAUSE"]))


def objective(trial):
    trial.study.sampler = optuna.samplers.RandomSampler(seed=trial.number)  # the same rates in every study
    rate = trial.suggest_float("rate", 1e-4, 1e-1, log=True)
    terms = {"max_steps": 30, "save_steps": 10, "use_cpu": True, "report_to": "none", "disable_tqdm": True}
    arguments = TrainingArguments("outputs/trial", learning_rate=rate, **terms)
    model = AutoModelForCausalLM.from_pretrained("data/model")
    trainer = Trainer(model, arguments, train_dataset=examples, eval_dataset=examples, callbacks=[Pause()])
    trainer.train()
    return trainer.evaluate()["eval_loss"]


torch.manual_seed(0)
examples = [{"input_ids": row, "labels": row} for row in torch.randint(3, 16, (32, 6))]
Path("outputs").mkdir(exist_ok=True)
study = optuna.create_study(study_name="rate", storage="sqlite:///outputs/study.db", load_if_exists=True)
study.optimize(objective, n_trials=int(os.environ["LENGTH"]) - len(study.trials))
