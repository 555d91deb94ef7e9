"""Restores what a checkpoint of Lightning lacks: the generators, the modules' modes, and the position in the epoch.

Lightning would begin the epoch's batches again, and so train twice on some and never on others (`reset` in
loops/training_epoch_loop.py).
"""

from __future__ import annotations

import random
import sys
import time
from contextlib import suppress
from itertools import zip_longest
from typing import Any

from .attempt import say
from .weights import WRAPPER

MODES = ("training", "track_running_stats")  # change with `requires_grad` in `freeze` and callbacks/finetuning.py
SKIP_SECONDS = 300.0  # to load the batches before the checkpoint; an attempt must have time left to train


def _loader_generators(trainer: Any) -> list[Any]:
    loaders = getattr(trainer.fit_loop._combined_loader, "flattened", [])
    generators = [getattr(each, "generator", None) for each in loaders]
    return [each for each in generators if isinstance(each, sys.modules["torch"].Generator)]


def random_state(trainer: Any) -> dict[str, Any]:
    """Return the state of the generators, in types that `torch.load` accepts with `weights_only=True`."""
    torch = sys.modules["torch"]
    state = {"python": random.getstate(), "torch": torch.get_rng_state().tolist()}
    state["loaders"] = [each.get_state().tolist() for each in _loader_generators(trainer)]
    if torch.cuda.is_initialized():
        state["cuda"] = torch.cuda.get_rng_state().tolist()
    with suppress(KeyError, AttributeError):
        name, keys, *rest = sys.modules["numpy"].random.get_state()
        state["numpy"] = (name, keys.tolist(), *rest)
    return state


def set_random_state(trainer: Any, state: dict[str, Any] | None) -> None:
    """Restore a result of `random_state`, as far as this machine has the same generators."""
    torch = sys.modules["torch"]
    if state is not None:
        with suppress(Exception):
            random.setstate(state["python"])
            torch.set_rng_state(torch.ByteTensor(state["torch"]))
            for generator, saved in zip_longest(_loader_generators(trainer), state.get("loaders", [])):
                if saved is None:  # the first epoch's state was noted before the loader existed
                    generator.manual_seed(generator.initial_seed())
                else:
                    generator.set_state(torch.ByteTensor(saved))
            sys.modules["numpy"].random.set_state(state["numpy"])
            torch.cuda.set_rng_state(torch.ByteTensor(state["cuda"]))


def modes(trainer: Any) -> dict[str, list[str]]:
    """List the modules in which each of `MODES` is off. A validation keeps the training's modes in `_module_mode`."""
    kept = getattr(trainer.fit_loop.epoch_loop.val_loop, "_module_mode", None)  # older versions train all afterwards
    off: dict[str, list[str]] = {mode: [] for mode in MODES}
    for name, module in trainer.lightning_module.named_modules():
        values = {mode: getattr(module, mode, True) for mode in MODES}
        if trainer.validating:
            values["training"] = getattr(kept, "mode", {}).get(name, True)
        for mode in MODES:
            if not values[mode]:
                off[mode].append(WRAPPER.sub("", f"{name}."))
    return off


def set_modes(model: Any, off: dict[str, list[str]], changed: list[str]) -> None:
    """Restore a result of `modes`. 0.6.0 saved none, so a batch norm that was unfrozen follows `make_trainable`."""
    for mode, listed in off.items():
        names = set(listed)
        for name, module in model.named_modules():
            if mode in vars(module):
                setattr(module, mode, WRAPPER.sub("", f"{name}.") not in names)
    for name in () if off else changed:
        module = model.get_submodule(name.rpartition(".")[0])
        if getattr(module, "running_mean", None) is not None and model.get_parameter(name).requires_grad:
            module.track_running_stats = True


def is_step_open(trainer: Any) -> bool:
    """Whether a save is in `on_train_batch_end`, before a validation or the epoch's end. A resumed fit omits those."""
    loop = trainer.fit_loop.epoch_loop
    progress = loop.batch_progress
    with suppress(Exception):  # version 2.0 has other parameters
        if progress.current.completed < progress.current.processed:
            return bool(loop._should_check_val_fx(trainer.fit_loop._data_fetcher) or progress.is_last_batch)
    return False


def reopen_step(trainer: Any, checkpoint: dict[str, Any]) -> bool:
    """Keep `reset` in loops/fit_loop.py from passing over the rest of an open step, or else warn and return False.

    A fit at its step limit runs no loop. A script's hook for an epoch's end may fail if it has seen no batch.
    """
    step = checkpoint["global_step"]
    progress = checkpoint["loops"]["fit_loop"]["epoch_loop.batch_progress"]
    hooks = [each.on_train_epoch_end for each in (trainer.lightning_module, *trainer.callbacks)]
    packages = {str(getattr(each, "__module__", "")).partition(".")[0] for each in hooks}
    if 0 <= trainer.max_steps <= step or (progress["is_last_batch"] and packages - {"lightning", "pytorch_lightning"}):
        if trainer.is_global_zero:
            say(f"warning: Lightning omits the validation and epoch-end hooks after its save at step {step}")
        return False
    progress["total"]["completed"] += 1
    progress["current"]["completed"] += 1
    return True


def complete_step(trainer: Any, metrics: dict[str, float], fetcher: Any) -> None:
    """Run the validation that was due after the save, and continue as a fit that was not interrupted."""
    loop = trainer.fit_loop
    loop._restarting = loop.epoch_loop.restarting = False
    _restore_metrics(trainer, metrics)
    loop.epoch_loop.on_advance_end(fetcher)


def _restore_metrics(trainer: Any, metrics: dict[str, float]) -> None:
    trainer.callback_metrics.update({name: sys.modules["torch"].tensor(metrics[name]) for name in metrics})


def complete_epoch(trainer: Any, metrics: dict[str, float], is_scheduler_due: bool) -> None:
    """After a checkpoint at an epoch's end, do the rest of `on_advance_end` in loops/fit_loop.py.

    Lightning saves before it steps a `ReduceLROnPlateau`, and with `max_steps` it would count an empty epoch.
    """
    loop = trainer.fit_loop
    progress = loop.epoch_progress
    if progress.current.processed != progress.current.started:
        return
    with suppress(Exception):  # the metric may be missing, and versions before 2.5 have no restart stages
        progress.current.completed = progress.current.processed
        progress.total.completed = progress.total.processed
        loop._restarting = loop.epoch_loop.restarting = False
        loop.reset_restart_stage()
        loop.epoch_loop.reset_restart_stage()
        if is_scheduler_due:
            _restore_metrics(trainer, metrics)
            loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=True)


def skip_batches(fetcher: Any, count: int) -> None:
    """Begin the epoch's batches, and drop the first ones (`_PrefetchDataFetcher` in loops/fetchers.py)."""
    iter(fetcher)
    deadline = time.monotonic() + SKIP_SECONDS
    for skipped in range(count):
        if time.monotonic() > deadline:
            say(
                f"warning: skipping is too slow, so this epoch repeats {count - skipped} batches; use a stateful loader"
            )
            fetcher.fetched += count - skipped
            return
        next(fetcher, None)
