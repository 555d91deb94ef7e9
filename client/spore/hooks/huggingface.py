"""The callback for the `Trainer` of Hugging Face's transformers."""

from __future__ import annotations

import os
from typing import Any

from transformers import TrainerCallback

from spore.hooks.runs import Run


class SporeCallback(Run, TrainerCallback):  # type: ignore[misc]  # checked without the library
    """Replicates each checkpoint of a `Trainer`. Takes the arguments of `Run`.

    The trainer calls `on_save` on every rank after `_save_checkpoint` has written `checkpoint-<step>` and deleted older
    ones (transformers/trainer.py). Other ranks may still be writing at that point, so `Run` waits for them.
    """

    pattern = "checkpoint-*/"

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.check()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.after_save(os.path.join(args.output_dir, f"checkpoint-{state.global_step}"))
