"""A Lightning script that knows nothing of spore: with_lightning.py OUTPUT STEPS PAUSE."""

import hashlib
import sys
import time
from pathlib import Path

import lightning
import torch

output, steps, pause = Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 4)

    def on_train_start(self):
        print("begins at", self.global_step, flush=True)

    def training_step(self, batch, _index):
        time.sleep(pause)
        return (self.layer(batch) - batch.sin()).square().mean()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.001)


class Batches:
    """A resumable loader. Lightning restarts any other from its first batch after a save in the middle of an epoch."""

    def __init__(self, data):
        self.data, self.position = data, 0

    def __len__(self):
        return len(self.data)

    def __iter__(self):
        for batch in self.data[self.position :]:
            self.position = (self.position + 1) % len(self.data)
            yield batch

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


lightning.seed_everything(0)
model, batches = Model(), Batches(torch.randn(5, 2, 4))
newest = max(output.glob("**/*.ckpt"), key=lambda path: int(path.stem.rpartition("=")[2]), default=None)
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
lightning.Trainer(max_epochs=steps // 5, default_root_dir=output, **quiet).fit(model, batches, ckpt_path=newest)
print("weights", hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest())
