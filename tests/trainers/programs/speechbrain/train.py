"""Trains for $LENGTH epochs as SpeechBrain's recipes do, and keeps the best checkpoint and the newest one."""

import os
import time
from pathlib import Path

import speechbrain
import torch
from speechbrain.utils import checkpoints
from speechbrain.utils.epoch_loop import EpochCounter
from speechbrain.utils.train_logger import FileTrainLogger

PAUSE = float(os.environ["PAUSE"])


class Regression(speechbrain.Brain):
    def compute_forward(self, batch, stage):
        time.sleep(PAUSE)
        return self.modules.model(batch[0])

    def compute_objectives(self, predictions, batch, stage):
        return torch.nn.functional.mse_loss(predictions, batch[1])

    def on_stage_end(self, stage, stage_loss, epoch=None):
        if stage == speechbrain.Stage.VALID:
            logger.log_stats({"epoch": epoch}, valid_stats={"loss": repr(stage_loss)})
            self.checkpointer.save_and_keep_only(meta={"loss": stage_loss}, min_keys=["loss"])


def save_like_a_large_model(module, path):
    with open(path, "wb") as file:
        time.sleep(5 * PAUSE)
        torch.save(module.state_dict(), file)


def examples(count):
    return torch.utils.data.TensorDataset(torch.randn(count, 8), torch.randn(count, 1))


torch.manual_seed(0)
speechbrain.create_experiment_directory("results", save_env_desc=False)
logger = FileTrainLogger("results/train_log.txt")
model = torch.nn.Linear(8, 1)
counter = EpochCounter(int(os.environ["LENGTH"]))
checkpointer = checkpoints.Checkpointer(
    "results/save", {"counter": counter, "model": model}, custom_save_hooks={"model": save_like_a_large_model}
)
options = {"device": "cpu", "noprogressbar": True}
brain = Regression({"model": model}, torch.optim.Adam, run_opts=options, checkpointer=checkpointer)
brain.fit(counter, examples(32), examples(4))
last = model.weight.tolist()
brain.evaluate(examples(4), min_key="loss")
Path("results/weights.txt").write_text(f"last: {last}\nbest: {model.weight.tolist()}\n")
