"""Patches the `Trainer` of PyTorch Lightning, whether imported as `lightning` or as `pytorch_lightning`.

The patch wraps the method that loads the checkpoint, and not `fit`. By then the ranks are connected, the model has its
layers, and the library has resolved the script's own choice, such as "last" (`Trainer._run` in trainer/trainer.py).

The label is one string in the checkpoint's dictionary. Lightning calls a callback's `on_save_checkpoint` only for full
checkpoints (`dump_checkpoint` in trainer/connectors/checkpoint_connector.py), so weights-only files have no label.
"""

from __future__ import annotations

import inspect
import os
import re
import zipfile
from contextlib import suppress
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import Any

from .attempt import say, warn_unsupported
from .ranks import Ranks, meet
from .resumption import Call, Checkpoint, Resumption, begin, paths_named

MAJOR_VERSIONS = ("2",)
LABEL = "spore"
METRICS = "spore_metrics"  # the key of the scalar `callback_metrics` in a checkpoint
PREEMPTED = "preempted-step="  # begins the name of the checkpoint that is saved after SIGTERM
LOCAL_LOGGERS = ("CSVLogger", "TensorBoardLogger")  # their version is a count, or the script's name for a model
DICTIONARY_FILES = ("meta.pt", "*/*mp_rank_00_model_states.pt")  # in the directories that FSDP and DeepSpeed save


def patch(module: Any) -> None:
    """Wrap the method that loads a checkpoint, so that a `fit` without one resumes from its own newest one.

    Raises an exception if the library is not as expected.
    """
    package = module.__name__.removesuffix(".trainer.trainer")
    library = package.partition(".")[0]
    if import_module(library).__version__.partition(".")[0] not in MAJOR_VERSIONS:
        raise RuntimeError("unknown version")
    connector = module._CheckpointConnector
    original = connector._restore_modules_and_callbacks
    signature = inspect.signature(original)
    if "checkpoint_path" not in signature.parameters:
        raise RuntimeError("it loads checkpoints in an unknown way")
    callback_class = type("SporeResume", (_Callback, import_module(f"{package}.callbacks").Callback), {})

    @wraps(original)
    def restore(self: Any, *positional: Any, **named: Any) -> Any:
        """Load a checkpoint as Lightning would, but pass it the call's own one if the script has chosen none.

        A script that calls a bare `fit` then continues after a preemption instead of starting over.
        """
        arguments = signature.bind(self, *positional, **named).arguments
        checkpoint = _prepare(self.trainer, library, bool(arguments.get("checkpoint_path")), callback_class)
        if checkpoint is not None:
            arguments["checkpoint_path"] = checkpoint.path
            if "weights_only" in signature.parameters and arguments.get("weights_only") is None:
                arguments["weights_only"] = False  # the script's own hyperparameters may be objects of any class
        return original(**arguments)

    connector._restore_modules_and_callbacks = restore


def _prepare(trainer: Any, library: str, has_chosen: bool, callback_class: type[_Callback]) -> Checkpoint | None:
    """Add the callback to a trainer that is about to fit, and return the checkpoint from which it continues.

    The callback labels the checkpoints, so that the next attempt finds this call's own. With None, Lightning does what
    the script asked for. An error is only a warning, because spore must not make the script fail.
    """
    try:
        _remove_callback(trainer)  # of an earlier fit that raised
        is_tuning = any(getattr(each, "_early_exit", False) for each in trainer.callbacks)  # tuner/tuning.py
        if trainer.state.fn != "fit" or trainer.fast_dev_run or is_tuning:
            return None
        # Wait for the other ranks, because all must resume from the checkpoint that the first one chooses.
        ranks = meet(trainer.world_size)
        savers = [each for each in trainer.checkpoint_callbacks if not getattr(each, "save_weights_only", False)]
        if trainer.checkpoint_callbacks and not savers:
            if ranks.rank == 0:
                say("warning: the trainer saves only weights, from which it cannot resume; add a full ModelCheckpoint")
            return None
        output = str(next((each.dirpath for each in savers if getattr(each, "dirpath", None)), ""))
        model = trainer.lightning_module
        settings = {
            "model": model.hparams,
            "data": getattr(trainer.datamodule, "hparams", None),
            "seed": os.environ.get("PL_GLOBAL_SEED"),
        }
        directory = output or trainer.default_root_dir
        root = _without_run_id(directory, trainer.loggers)
        resumption = begin(Call(library, model, directory, root, settings, has_chosen, find), ranks)
    except Exception as error:
        warn_unsupported(library, error)
        return None
    if resumption is None:
        return None
    trainer.callbacks = [*trainer.callbacks, callback_class(resumption, ranks, output)]
    return resumption.checkpoint


def _without_run_id(directory: str, loggers: list[Any]) -> str:
    """Remove the random id that an experiment tracker draws at each start (`ModelCheckpoint.__resolve_ckpt_dir`)."""
    path = Path(directory)
    is_tracked = bool(loggers) and type(loggers[0]).__name__ not in LOCAL_LOGGERS
    if is_tracked and path.name == "checkpoints" and path.parent.name == str(loggers[0].version):
        return str(path.parent.parent)
    return directory


def _remove_callback(trainer: Any) -> None:
    """Remove spore's callback from a trainer, so that a later `fit` does not use this one's label."""
    trainer.callbacks = [each for each in trainer.callbacks if not isinstance(each, _Callback)]


def find(label: str) -> list[Checkpoint]:
    """List the whole `.ckpt` checkpoints in the run's directories that the training call with this label wrote."""
    checkpoints = []
    for path in paths_named(lambda name: name.endswith(".ckpt")):
        step = _labeled_step(path, label)
        if step is not None:
            checkpoints.append(Checkpoint(str(path), step))
    return _without_superseded(checkpoints)


def _without_superseded(checkpoints: list[Checkpoint]) -> list[Checkpoint]:
    """Drop the save after SIGTERM, and all earlier checkpoints, if a checkpoint has a higher step.

    No ModelCheckpoint rotates that save, so it would outrank a later checkpoint named `best` in every attempt.
    """
    preempted_steps = [each.step for each in checkpoints if Path(each.path).name.startswith(PREEMPTED)]
    if not preempted_steps:
        return checkpoints
    preempted_step = max(preempted_steps)
    later = [each for each in checkpoints if each.step > preempted_step]
    return later or checkpoints


def _labeled_step(path: Path, label: str) -> int | None:
    """Return the step of a whole checkpoint with this label, or None. Nothing is unpickled.

    A call may resume only from a checkpoint with its own label, because any other may belong to another model.
    `torch.save` writes a zip file, whose member data.pkl has the dictionary without the tensors' bytes.
    """
    files = [file for pattern in DICTIONARY_FILES for file in path.glob(pattern)] if path.is_dir() else [path]
    for file in files:
        with suppress(OSError, zipfile.BadZipFile), zipfile.ZipFile(file) as archive:
            for member in archive.namelist():
                if member.endswith("/data.pkl"):
                    found = re.search(rf"trainer {re.escape(label)} at step ([0-9]+)\.".encode(), archive.read(member))
                    return int(found[1]) if found else None
    return None


def _scalar_metrics(trainer: Any) -> dict[str, float]:
    """Return the scalar `callback_metrics` as plain numbers, which `torch.load` accepts with `weights_only=True`.

    The public property may reduce metrics across the ranks, so this reads the values that it has already computed
    (`callback_metrics` in trainer/connectors/logger_connector/logger_connector.py).
    """
    scalars = {}
    with suppress(AttributeError):
        for name, value in trainer._logger_connector._callback_metrics.items():
            with suppress(TypeError, ValueError, RuntimeError):  # the value is not a scalar
                scalars[str(name)] = float(value)
    return scalars


class _Callback:
    """Labels the checkpoints, and saves one in `output` when Lightning stops after SIGTERM."""

    def __init__(self, resumption: Resumption, ranks: Ranks, output: str) -> None:
        self._resumption = resumption
        self._ranks = ranks
        self._output = output
        self._saved_step = resumption.checkpoint.step if resumption.checkpoint else 0
        self._loaded_metrics: dict[str, float] = {}

    def on_load_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Keep the best scores, which `ModelCheckpoint.load_state_dict` drops if the directory has changed.

        Otherwise the first epoch of each attempt would count as the best so far. Also keep the checkpoint's metrics for
        `on_fit_end`.
        """
        if self._resumption.checkpoint is None:  # the script has chosen this checkpoint
            return
        self._loaded_metrics = checkpoint.get(METRICS, {})
        for saver in trainer.checkpoint_callbacks:
            state = checkpoint.get("callbacks", {}).get(saver.state_key, {})
            if "dirpath" in state and os.path.exists(state.get("best_model_path") or ""):
                state["dirpath"] = saver.dirpath

    def on_save_checkpoint(self, trainer: Any, _module: Any, checkpoint: dict[str, Any]) -> None:
        """Label a checkpoint with its training call and step, as plain text that can be found without unpickling."""
        checkpoint[LABEL] = f"trainer {self._resumption.label} at step {trainer.global_step}."
        checkpoint[METRICS] = self._loaded_metrics | _scalar_metrics(trainer)
        self._saved_step = trainer.global_step

    def on_fit_end(self, trainer: Any, _module: Any) -> None:
        """Restore the missing metrics, and record the call as finished unless SIGTERM ended it early.

        A `fit` that is resumed at its end runs no epoch and logs nothing (`skip` in loops/fit_loop.py), but the script
        may read `callback_metrics` afterwards.
        """
        _remove_callback(trainer)
        for name, value in self._loaded_metrics.items():
            trainer.callback_metrics.setdefault(name, import_module("torch").tensor(value))
        if self._ranks.rank == 0 and not trainer.received_sigterm:
            self._resumption.finish()

    def on_exception(self, trainer: Any, _module: Any, error: BaseException) -> None:
        """Save the unsaved steps when Lightning stops after SIGTERM.

        Several ranks may raise at different points, where a save would hang, so only a trainer with one process saves.
        """
        is_unsaved = trainer.global_step > self._saved_step
        if type(error).__name__ == "SIGTERMException" and self._ranks.size == 1 and self._output and is_unsaved:
            try:
                self._save(trainer)
            except Exception as failure:
                say(f"warning: the trainer could not save after SIGTERM: {failure}")

    def _save(self, trainer: Any) -> None:
        """Save, and delete this trainer's earlier such files, which no ModelCheckpoint rotates.

        The save keeps the steps since the last regular checkpoint. Without the deletion, each preemption would leave
        one more file.
        """
        path = Path(self._output, f"{PREEMPTED}{trainer.global_step}.ckpt")
        trainer.save_checkpoint(path, weights_only=False)
        say(f"the trainer saved step {trainer.global_step} after SIGTERM")
        label = self._resumption.label
        if _labeled_step(path, label) is None:  # an asynchronous save is not complete yet
            return
        for earlier in paths_named(lambda name: name.startswith(PREEMPTED)):
            step = _labeled_step(earlier, label)
            if step is not None and step < trainer.global_step and earlier.is_file():
                earlier.unlink()
