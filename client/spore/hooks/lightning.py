"""The callback for PyTorch Lightning, whether imported as `lightning` or as `pytorch_lightning`."""

from __future__ import annotations

import sys
from functools import wraps
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from spore.hooks.runs import Run

# A trainer accepts only callbacks that derive from its own package's `Callback`.
_IN_USE = [name for name in ("lightning.pytorch", "pytorch_lightning") if name in sys.modules]
_PACKAGES = _IN_USE or ["lightning.pytorch" if find_spec("lightning") else "pytorch_lightning"]


class SporeCallback(Run, *(import_module(name).Callback for name in _PACKAGES)):  # type: ignore[misc]
    """Replicates each checkpoint that a `Trainer` saves during `fit`. Takes the arguments of `Run`.

    Lightning notifies callbacks before it writes a checkpoint, but not afterwards. Every save goes through
    `Trainer.save_checkpoint` on every rank (lightning/pytorch/trainer/trainer.py), so this callback wraps that method.
    """

    pattern = "*.ckpt"

    def on_fit_start(self, trainer: Any, module: Any) -> None:
        self.check()
        self.on_fit_end(trainer, module)  # remove the wrapper of an earlier fit that raised
        save = trainer.save_checkpoint

        @wraps(save)
        def save_checkpoint(filepath: Any, *arguments: Any, **named: Any) -> None:
            save(filepath, *arguments, **named)
            # `AsyncCheckpointIO` writes in a single thread (lightning/pytorch/plugins/io/async_plugin.py).
            plugin = trainer.strategy.checkpoint_io
            if getattr(plugin, "_executor", None) is None:
                self.after_save(filepath)
            else:  # block, because the next save may replace or delete the file
                self.after_async_save(plugin._executor.submit(_raise_failure, plugin), filepath).result()

        trainer.save_checkpoint = save_checkpoint

    def on_fit_end(self, trainer: Any, module: Any) -> None:
        vars(trainer).pop("save_checkpoint", None)


def _raise_failure(plugin: Any) -> None:
    if plugin._error is not None:
        raise plugin._error
