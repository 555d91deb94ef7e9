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


lightning.seed_everything(0)
model, batches = Model(), torch.utils.data.DataLoader(torch.randn(10, 4), batch_size=2)
newest = max(output.glob("**/*.ckpt"), key=lambda path: int(path.stem.rpartition("=")[2]), default=None)
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
lightning.Trainer(max_epochs=steps // 5, default_root_dir=output, **quiet).fit(model, batches, ckpt_path=newest)
print("weights", hashlib.sha256(b"".join(each.detach().numpy().tobytes() for each in model.parameters())).hexdigest())
