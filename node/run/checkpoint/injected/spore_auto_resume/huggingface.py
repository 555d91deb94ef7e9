"""Patches `Trainer.train` of Transformers, from which the trainers of TRL and others inherit.

The label is an entry of `TrainerState.stateful_callbacks`. The trainer writes that into trainer_state.json, the last
file of a checkpoint, and ignores entries that name no callback (`_save_checkpoint` and `_load_callback_state` in
transformers/trainer.py).
"""

from __future__ import annotations

import inspect
import json
import os
import re
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Any

from .attempt import say, warn_unsupported
from .ranks import Ranks, meet
from .resumption import Call, Checkpoint, Resumption, begin, paths_named

LIBRARY = "transformers"
MAJOR_VERSIONS = ("4", "5")
LABEL = "spore"
INCOMPLETE = "checkpoint-is-incomplete.txt"  # transformers/trainer_jit_checkpoint.py
OPTIMIZER_STATES = ("*optimizer*", "global_step*")  # the second is DeepSpeed's
SETTINGS = ("seed", "data_seed", "learning_rate", "weight_decay", "warmup_steps", "lr_scheduler_type")


def patch(module: Any) -> None:
    """Wrap `Trainer.train`, so that a call without a checkpoint resumes from its own newest one.

    Raises an exception if the library is not as expected.
    """
    if import_module(LIBRARY).__version__.partition(".")[0] not in MAJOR_VERSIONS:
        raise RuntimeError("unknown version")
    if not hasattr(module.TrainerState(), "stateful_callbacks"):
        raise RuntimeError("it is older than 4.41")
    original = module.Trainer.train
    if list(inspect.signature(original).parameters)[1:3] != ["resume_from_checkpoint", "trial"]:
        raise RuntimeError("`train` has unknown parameters")
    callback_class = type("SporeResume", (_Callback, module.TrainerCallback), {})

    @wraps(original)
    def train(self: Any, resume_from_checkpoint: Any = None, trial: Any = None, *rest: Any, **named: Any) -> Any:
        """Train as the library would, with labeled checkpoints, and from the call's own one if none is given.

        The label lets a later attempt tell this call's checkpoints from those of the script's other models.
        """
        callback = None
        if trial is None:  # a hyperparameter search manages the checkpoints of its trials
            has_chosen = resume_from_checkpoint is not None or named.get("model_path") is not None
            callback = _prepare(self, has_chosen, callback_class)
        if callback is None:
            return original(self, resume_from_checkpoint, trial, *rest, **named)
        if callback.resumption.checkpoint is not None:
            resume_from_checkpoint = callback.resumption.checkpoint.path
        self.add_callback(callback)
        try:
            with _no_steps_after_the_last(self, callback):
                return original(self, resume_from_checkpoint, trial, *rest, **named)
        finally:
            self.pop_callback(callback_class)
            callback.restore_signal()

    module.Trainer.train = train


@contextmanager
def _no_steps_after_the_last(trainer: Any, callback: _Callback) -> Iterator[None]:
    """Keep a trainer that is resumed at its last step from making another, as it tests the count only after a step.

    Version 5 runs an epoch in `_run_epoch`. Version 4 stops if `get_batch_samples` returns no batches.
    """
    name = "_run_epoch" if hasattr(trainer, "_run_epoch") else "get_batch_samples"
    nothing: Any = None if name == "_run_epoch" else ([], None)
    if callback.resumption.checkpoint is None or not hasattr(trainer, name) or name in vars(trainer):
        yield
        return
    original = getattr(trainer, name)

    def unless_complete(*positional: Any, **named: Any) -> Any:
        """Call the library's method, unless the trainer has already made its last step."""
        return nothing if callback.is_complete(trainer.state) else original(*positional, **named)

    setattr(trainer, name, unless_complete)
    try:
        yield
    finally:
        delattr(trainer, name)


def _prepare(trainer: Any, script_has_chosen: bool, callback_class: type[_Callback]) -> _Callback | None:
    """Decide what a trainer resumes from, and return the callback for it. None leaves the trainer as it is.

    An error is only a warning, because spore must not make the script fail.
    """
    try:
        args = trainer.args
        # Wait for the other ranks, because all must resume from the checkpoint that the first one chooses.
        ranks = meet(args.world_size)
        if args.save_only_model and ranks.rank == 0:
            say("warning: with save_only_model, the trainer's checkpoints lack the state that it needs to resume")
        settings = {name: getattr(args, name, None) for name in SETTINGS}
        settings["base"] = getattr(trainer.model, "name_or_path", None)
        call = Call(LIBRARY, trainer.model, args.output_dir, args.output_dir, settings, script_has_chosen, find)
        resumption = begin(call, ranks)
    except Exception as error:
        warn_unsupported(LIBRARY, error)
        return None
    return None if resumption is None else callback_class(resumption, ranks, trainer.callback_handler.callbacks)


def find(label: str) -> Iterator[Checkpoint]:
    """Yield the resumable checkpoints in the run's directories that the training call with this label wrote."""
    for path in paths_named(re.compile(r"checkpoint-[0-9]+").fullmatch):
        with suppress(OSError, ValueError, TypeError, KeyError):
            state = json.loads((path / "trainer_state.json").read_bytes())
            if state["stateful_callbacks"][LABEL]["trainer"] == label and _is_resumable(path):
                yield Checkpoint(str(path), int(state["global_step"]))


def _is_resumable(path: Path) -> bool:
    """Whether a checkpoint has optimizer state, and the Trainer has not marked it as incomplete."""
    has_optimizer = any(any(path.glob(pattern)) for pattern in OPTIMIZER_STATES)
    return has_optimizer and not (path / INCOMPLETE).exists()


def _has_lost_patience(callback: Any) -> bool:
    """Whether this is an `EarlyStoppingCallback` that stops the trainer (transformers/trainer_callback.py)."""
    patience = getattr(callback, "early_stopping_patience", None)
    counter = getattr(callback, "early_stopping_patience_counter", None)
    return isinstance(patience, int) and isinstance(counter, int) and counter >= patience


class _Callback:
    """Labels the checkpoints. After SIGTERM it saves at the end of the step, and then lets the signal take effect.

    Stopping the loop instead would make the script go on as if the model were trained.
    """

    def __init__(self, resumption: Resumption, ranks: Ranks, callbacks: list[Any]) -> None:
        self.resumption = resumption
        self._ranks = ranks
        self._callbacks = callbacks  # the trainer's
        self._pid = os.getpid()
        self._handles_signal = self._is_signalled = self._script_handles_signal = False
        self._stop_step: int | None = None  # the step at which early stopping ends the call

    def is_complete(self, state: Any) -> bool:
        """Whether the trainer has reached its step limit, or the step at which early stopping has ended the call."""
        return bool(state.global_step >= state.max_steps) or self._is_at_stop_step(state)

    def _is_at_stop_step(self, state: Any) -> bool:
        return self._stop_step is not None and state.global_step >= self._stop_step

    def _recall_early_stop(self, state: Any) -> None:
        """End a resumed call where early stopping ended it in an earlier attempt, unless its step limit was raised.

        The trainer forgets the stop (`CallbackHandler.on_train_begin` in transformers/trainer_callback.py). If the
        checkpoint is older than the stop, the trainer repeats the steps in between.
        """
        record = self.resumption.record
        if record.stop_step is None:
            return
        if self.resumption.checkpoint is not None and state.max_steps <= record.step_limit:
            self._stop_step = record.stop_step
            if self._ranks.rank == 0:
                say(f"the trainer ends at step {record.stop_step}, where it stopped early before; --again trains on")
        elif self._ranks.rank == 0:
            self.resumption.reopen()

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Label the checkpoints. Take over SIGTERM only if all ranks can save, and the script has no handler for it.

        The handler delays the signal until the trainer has saved, so that a preemption loses no steps. All ranks must
        agree, because they then check for the signal together at each step.
        """
        state.stateful_callbacks[LABEL] = {"trainer": self.resumption.label}
        self._recall_early_stop(state)
        if self._is_at_stop_step(state):
            control.should_training_stop = True
        self._script_handles_signal = signal.getsignal(signal.SIGTERM) != signal.SIG_DFL
        saves = args.save_strategy != "no" and not args.save_only_model
        can_handle = threading.current_thread() is threading.main_thread() and not self._script_handles_signal
        if not self._handles_signal and all(self._ranks.gather(saves and can_handle)):
            signal.signal(signal.SIGTERM, self._on_signal)
            self._handles_signal = True

    def _on_signal(self, _number: int, _frame: object) -> None:
        """Note a SIGTERM, so that the trainer saves after this step. A forked worker dies of it at once."""
        self._is_signalled = True
        if os.getpid() != self._pid:  # a forked worker has inherited the handler
            self.restore_signal()

    def _must_stop(self, args: Any) -> bool:
        """Whether any rank has got SIGTERM. All ranks must ask together, so that they save at the same step."""
        return self._handles_signal and self._ranks.any(self._is_signalled, args.device)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """After SIGTERM, make the trainer save now, whatever its schedule is. Also repeat an early stop."""
        if self._must_stop(args):
            control.should_save = True
        if self._is_at_stop_step(state):
            control.should_training_stop = True

    def on_evaluate(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Note a stop by `EarlyStoppingCallback`. The script's callbacks have run before this one.

        A script that stops for another reason, such as a time limit or a signal, expects the next attempt to continue.
        """
        if control.should_training_stop and any(map(_has_lost_patience, self._callbacks)):
            self._stop_step = state.global_step

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Once the save after SIGTERM is complete, deliver the signal, which ends the process.

        The signal was delayed only for this save. A script that went on would train on a machine that is about to be
        lost.
        """
        if self._must_stop(args):  # this also waits until all ranks have written their files
            if self._ranks.rank == 0:
                say(f"the trainer saved step {state.global_step} after SIGTERM")
            self._is_signalled = True
            self._handles_signal = False  # a later handler of the script may keep the process alive
            self.restore_signal()

    def on_train_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Record the call as finished, unless a signal may have ended it before its last step."""
        may_be_preempted = self._script_handles_signal and state.global_step < state.max_steps
        is_interrupted = (may_be_preempted or self._is_signalled) and not self._is_at_stop_step(state)
        if self._ranks.rank == 0 and not is_interrupted:
            self.resumption.finish(self._stop_step, state.max_steps)

    def restore_signal(self) -> None:
        """Remove the handler, unless the script has replaced it, and deliver a SIGTERM that it has caught."""
        if signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            if self._is_signalled:
                signal.raise_signal(signal.SIGTERM)
