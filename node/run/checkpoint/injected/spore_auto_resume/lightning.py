"""Patches the `Trainer` of PyTorch Lightning, whether imported as `lightning` or as `pytorch_lightning`.

`Trainer._run` in trainer/trainer.py builds the model, lets the strategy shard it and create the optimizers, and calls
`on_fit_start`. The patch describes the weights after the first of these steps, and loads a checkpoint after the second,
because only then does it know the settings that the checkpoint would override.
"""

from __future__ import annotations

import inspect
import math
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial, wraps
from importlib import import_module
from pathlib import Path
from typing import Any

from . import data, description, identity, randomness, replay, weights, workers
from .attempt import say, warn_unsupported
from .batches import Batch
from .check import Check
from .choice import Limit
from .labels import KEY, Label
from .ranks import Ranks, meet
from .resumption import Call, Resumption, begin
from .stoppers import Stoppers

MAJOR_VERSIONS = ("2",)
METRICS = "spore_metrics"  # the key of the scalar `callback_metrics` in a checkpoint
GENERATORS = "spore_generators"  # the key of each rank's random state at the save, and at the start of its epoch
LOCAL_LOGGERS = ("CSVLogger", "TensorBoardLogger")  # their version is a count, or the script's name for a model

_fits: dict[int, _Fit] = {}  # by the id of the trainer, which a script may copy or pickle


def patch(module: Any) -> None:
    """Wrap the steps of a `fit`, so that one without a checkpoint resumes from its own newest one.

    Raises an exception if the library is not as expected.
    """
    package = module.__name__.removesuffix(".trainer.trainer")
    if import_module(package.partition(".")[0]).__version__.partition(".")[0] not in MAJOR_VERSIONS:
        raise RuntimeError("unknown version")
    _route(module._LoggerConnector, "reset_results", _Fit.describe_model)
    _route(module.call, "_call_callback_hooks", _Fit.call_hooks)
    _route(module.call, "_call_strategy_hook", _Fit.check_model)
    _route(module._CheckpointConnector, "_restore_modules_and_callbacks", _Fit.load)
    _route(module._CheckpointConnector, "restore_callbacks", _Fit.restore_callbacks)
    _route(module._CheckpointConnector, "dump_checkpoint", _Fit.dump)
    _route(module._SignalConnector, "_sigterm_notifier_fn", _Fit.note_signal)
    _route(module._TrainingEpochLoop, "on_run_start", _Fit.begin_epoch)
    _route(module._TrainingEpochLoop, "on_advance_end", _Fit.end_step)
    _route(module._FitLoop, "on_advance_end", _Fit.end_epoch)
    module.isolate_rng = partial(randomness.isolated, module.isolate_rng)
    original = module.Trainer._run

    @wraps(original)
    def run(self: Any, model: Any, ckpt_path: Any = None, *rest: Any, **named: Any) -> Any:
        """Run as Lightning would. It has already resolved the script's own choice, such as "last"."""
        is_tuning = any(getattr(each, "_early_exit", False) for each in self.callbacks)  # tuner/tuning.py
        if self.state.fn != "fit" or self.fast_dev_run or is_tuning:
            return original(self, model, ckpt_path, *rest, **named)
        fit = _fits[id(self)] = _Fit(self, package, ckpt_path or None, bool(named.get("weights_only")))
        try:
            with workers.protected():
                return original(self, model, ckpt_path, *rest, **named)
        except Exception as error:
            fit.check.on_error(error, self.global_step)
            raise
        finally:
            _fits.pop(id(self), None)

    module.Trainer._run = run


def _route(owner: Any, name: str, handler: Callable[..., Any]) -> None:
    """During a fit, call `handler` instead of a function. It gets the original call, and decides when to make it."""
    original = getattr(owner, name)

    @wraps(original)
    def routed(first: Any, *rest: Any, **named: Any) -> Any:
        fit = _fits.get(id(getattr(first, "trainer", first)))
        proceed = partial(original, first, *rest, **named)
        return proceed() if fit is None else handler(fit, proceed)

    setattr(owner, name, routed)


def _output(trainer: Any) -> str:
    """Return the directory in which a trainer saves full checkpoints, or ""."""
    savers = [each for each in trainer.checkpoint_callbacks if not getattr(each, "save_weights_only", False)]
    return str(next((each.dirpath for each in savers if getattr(each, "dirpath", None)), ""))


def _describe(trainer: Any, library: str, script_choice: object) -> Call:
    """Describe a fit, except for its optimizers."""
    model = trainer.lightning_module
    directory = _output(trainer) or trainer.default_root_dir
    root = _without_run_id(directory, trainer.loggers)
    data_settings = getattr(trainer.datamodule, "hparams", None)
    identity.step_limit.set(trainer.max_steps)

    label = description.describe(model, root, [trainer.datamodule])
    label.essentials.update(_essential_settings(trainer))
    validation = _data_digest(trainer.fit_loop.epoch_loop.val_loop._data_source)
    is_monitored = any(getattr(each, "monitor", None) for each in trainer.callbacks)
    section = label.essentials if is_monitored else label.details  # a monitored metric depends on that data
    section["the validation data"] = description.text(validation)
    label.details.update(_detail_settings(trainer, data_settings or {}))
    label.batch.update(_batch(trainer)._asdict())

    # The labels of earlier releases identify a fit by these settings.
    old_settings = {"model": model.hparams, "data": data_settings, "seed": os.environ.get("PL_GLOBAL_SEED")}
    return Call(directory, label, _limit(trainer), identity.identify(library, model, root, old_settings), script_choice)


def _essential_settings(trainer: Any) -> dict[str, str]:
    """Return the settings that must be equal for a checkpoint to belong to this fit."""
    general = {
        description.DATA: _data_digest(trainer.fit_loop._data_source),
        "the monitored metric": [(each.monitor, getattr(each, "mode", "")) for each in _best_savers(trainer)],
        "the seed": weights.chosen_seed(),
    }
    settings = description.settings(general)
    settings |= description.settings(trainer.lightning_module.hparams, "the model's ")
    return settings | Stoppers(trainer.callbacks).settings()


def _detail_settings(trainer: Any, data_settings: Any) -> dict[str, str]:
    """Return the other settings of the trainer and its data module."""
    names = ("accumulate_grad_batches", "gradient_clip_val", "limit_train_batches", "precision", "min_epochs")
    details = {name: getattr(trainer, name) for name in names}
    details["batch_size"] = getattr(trainer.fit_loop._data_source.instance, "batch_size", None)
    return description.settings(details) | description.settings(data_settings, "the data's ")


def _batch(trainer: Any) -> Batch:
    """Describe the global batch. A module has no loader yet, so read its size as Lightning's `Tuner` does."""
    source = trainer.fit_loop._data_source.instance
    owners = (source, getattr(source, "hparams", None))
    declared = [getattr(each, "batch_size", None) for each in owners]
    sizes = [each for each in declared if isinstance(each, int)]
    sampling = getattr(trainer, "distributed_sampler_kwargs", None) or {}  # leaves out tensor parallelism
    return Batch(
        size=sizes[0] if sizes else 1,
        accumulation=int(trainer.accumulate_grad_batches),
        devices=sampling.get("num_replicas", trainer.world_size),
        counts_steps=math.isfinite(_limit(trainer).steps),
        counts_batches=isinstance(trainer.limit_train_batches, int),  # and not a fraction of the epoch
        size_name="batch_size" if sizes else "",
        accumulation_name="accumulate_grad_batches",
    )


def _limit(trainer: Any) -> Limit:
    return Limit(*(math.inf if each in (None, -1) else each for each in (trainer.max_steps, trainer.max_epochs)))


def _best_savers(trainer: Any) -> list[Any]:
    return [each for each in trainer.checkpoint_callbacks if getattr(each, "monitor", None)]


def _data_digest(source: Any) -> str:
    """Hash the loaders, or the method that makes them (`_DataLoaderSource` in connectors/data_connector.py)."""
    return data.digest_of(getattr(source.instance, source.name) if source.is_module() else source.instance)


def _without_run_id(directory: str, loggers: list[Any]) -> str:
    """Remove the random id that an experiment tracker draws at each start (`ModelCheckpoint.__resolve_ckpt_dir`)."""
    path = Path(directory)
    is_tracked = bool(loggers) and type(loggers[0]).__name__ not in LOCAL_LOGGERS
    if is_tracked and path.name == "checkpoints" and path.parent.name == str(loggers[0].version):
        return str(path.parent.parent)
    return directory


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


class _Fit:
    """One call of `fit`. Each public method replaces a function of Lightning, which `proceed` calls.

    Lightning reaches them in this order:

    1. `describe_model`, before the strategy shards the model.
    2. `call_hooks` for `on_fit_start`, which chooses a checkpoint. `load` and `restore_callbacks` then read it.
    3. `call_hooks` and `check_model` for `on_train_start`, which finish the restore.
    4. For each epoch: `begin_epoch`, then `check_model` and `end_step` for each batch, and `end_epoch`.
    5. `call_hooks` for `on_fit_end`.

    `dump` runs at every save, and `note_signal` at any time. `proceed.args` are the arguments of Lightning's function.
    """

    def __init__(self, trainer: Any, package: str, script_choice: object, weights_only: bool) -> None:
        self._trainer = trainer
        self._package = package
        self._library = package.partition(".")[0]
        self._script_choice = script_choice
        self._weights_only = weights_only  # False by default, because hyperparameters may be objects of any class
        self._is_training = False  # between the hooks `on_fit_start` and `on_fit_end`

        # `describe_model` stores its result or its exception in `_call`. `_begin` sets the other fields.
        self._call: Call | Exception | None = None
        self._ranks = Ranks()
        self._resumption = Resumption(Label())
        self.check = Check(self._resumption, self._ranks)
        self._stoppers = Stoppers([])

        # `restore_callbacks` reads these fields from the checkpoint.
        self._metrics: dict[str, float] = {}
        self._to_replay: dict[str, Any] | None = None  # its generators, until training begins
        self._is_step_open = False  # it precedes the validation or the end of the epoch at its step

        # These fields determine the content of the next checkpoint, and whether SIGTERM causes one.
        self._epoch_generators: dict[str, Any] | None = None  # the random state at the start of this epoch
        self._saved_step = 0
        self._saved_epochs = 0
        self._is_signalled = False  # this rank has got SIGTERM
        self._is_extra = False  # spore itself is saving, after SIGTERM

    def describe_model(self, proceed: partial[Any]) -> None:
        """Describe the call just before the strategy shards the model, which depends on the number of GPUs."""
        if self._call is None and self._trainer.is_global_zero:
            try:
                self._call = _describe(self._trainer, self._library, self._script_choice)
            except Exception as error:
                self._call = error
        proceed()

    def _with_optimizers(self) -> Call:
        if not isinstance(self._call, Call):
            raise self._call or RuntimeError("it sets up a fit in an unknown way")
        schedulers = [each.scheduler for each in self._trainer.lr_scheduler_configs]
        self._call.label.essentials.update(description.optimization(self._trainer.optimizers, schedulers))
        self._call.label.essentials["the number of schedulers"] = str(len(schedulers))
        return self._call

    def call_hooks(self, proceed: partial[Any]) -> None:
        """Begin and end the call. A callback such as `BaseFinetuning` needs its state in `on_fit_start`."""
        _trainer, hook, *_ = proceed.args
        if hook == "on_fit_start":
            self._begin()
        elif hook == "on_fit_end":
            self._end()
        proceed()
        if hook == "on_fit_start":  # in which `LearningRateFinder` runs the loops for itself
            self._is_training = True
            self._epoch_generators = replay.random_state(self._trainer)
        elif hook == "on_train_start" and self._resumption.checkpoint is not None:
            saved = self._resumption.checkpoint.label
            self._stoppers.restore(saved.state.get("stoppers", []))
            replay.complete_epoch(self._trainer, self._metrics, is_scheduler_due=not saved.is_extra)

    def check_model(self, proceed: partial[Any]) -> Any:
        """Check a loaded model. The strategy's hooks follow the script's. A manual step may itself freeze tensors."""
        _trainer, hook, *_ = proceed.args
        model = self._trainer.lightning_module
        if self._is_training and hook == "on_train_start":
            changed = self.check.note_loaded(model, self._trainer.optimizers)
            if changed and self._resumption.checkpoint is not None:
                replay.set_modes(model, self._resumption.checkpoint.label.state.get("modes", {}), changed)
        elif self._is_training and hook in ("on_train_batch_start", "training_step"):
            self.check.conclude(model, self._trainer.optimizers, sets_trainable=not model.automatic_optimization)
        return proceed()

    def _begin(self) -> None:
        """Choose and load the checkpoint. An error in the choice is only a warning, as the script must not fail."""
        trainer = self._trainer
        resumption = None
        try:
            self._ranks = meet(trainer.world_size)
            self._stoppers = Stoppers(trainer.callbacks)
            savers = trainer.checkpoint_callbacks
            if not savers or not all(getattr(each, "save_weights_only", False) for each in savers):
                resumption = begin(self._library, self._with_optimizers, self._ranks)
            elif self._ranks.rank == 0:
                say("warning: the trainer saves only weights, from which it cannot resume; add a full ModelCheckpoint")
        except Exception as error:
            warn_unsupported(self._library, error)
        if resumption is None:
            del _fits[id(trainer)]
            return
        self._resumption = resumption
        self.check = Check(resumption, self._ranks)
        if resumption.checkpoint is not None and not trainer.strategy.restore_checkpoint_after_setup:
            trainer._checkpoint_connector._restore_modules_and_callbacks()

    def load(self, proceed: partial[Any]) -> None:
        """Load the call's own checkpoint, if it has one."""
        checkpoint = self._resumption.checkpoint
        if checkpoint is None:
            proceed()
            return
        has_option = "weights_only" in inspect.signature(proceed.func).parameters
        options = {"weights_only": self._weights_only} if has_option else {}
        connector, *_ = proceed.args
        proceed.func(connector, checkpoint.path, **options)
        self._saved_step = checkpoint.label.step
        self._trainer.should_stop = checkpoint.label.has_stopped

    def restore_callbacks(self, proceed: partial[Any]) -> None:
        """Keep the best scores, which `ModelCheckpoint.load_state_dict` drops if the directory has changed.

        Otherwise the first epoch of each attempt would count as the best so far.
        """
        if self._resumption.checkpoint is not None:
            connector, *_ = proceed.args
            loaded = connector._loaded_checkpoint
            self._metrics = loaded.get(METRICS, {})
            self._to_replay = loaded.get(GENERATORS, {}).get((self._ranks.rank, self._ranks.size), {})
            if self._resumption.checkpoint.label.state.get("is_step_open"):
                self._is_step_open = replay.reopen_step(self._trainer, loaded)
            for saver in self._trainer.checkpoint_callbacks:
                state = loaded.get("callbacks", {}).get(saver.state_key, {})
                if state.get("best_model_path"):
                    state["best_model_path"] = self._resumption.own_path(state["best_model_path"])
                if "dirpath" in state and os.path.exists(state.get("best_model_path") or ""):
                    state["dirpath"] = saver.dirpath
        proceed()

    def begin_epoch(self, proceed: partial[Any]) -> None:
        """Note the random state that orders an epoch's batches. After a resume, continue at the next batch."""
        loop, fetcher = proceed.args
        saved = self._to_replay
        if self._trainer.current_epoch > 0:
            self._epoch_generators = replay.random_state(self._trainer)
        proceed()
        if saved is not None and self._is_training:
            self._to_replay = None
            self._trainer._checkpoint_connector._ckpt_path = None  # or `ModelCheckpoint` would never rotate that file
            self._continue_epoch(saved, fetcher, batches_done=loop.batch_progress.current.ready)

    def _continue_epoch(self, generators: dict[str, Any], fetcher: Any, batches_done: int) -> None:
        """Shuffle with the random state of the epoch's start, skip the finished batches, and take that of the save."""
        trainer = self._trainer
        is_mid_epoch = batches_done > 0
        self._epoch_generators = generators.get("epoch" if is_mid_epoch else "save")
        replay.set_random_state(trainer, self._epoch_generators)

        loaders = fetcher.combined_loader.flattened
        has_own_position = any(hasattr(each, "load_state_dict") or hasattr(each, "__next__") for each in loaders)
        if batches_done < trainer.num_training_batches and not has_own_position:
            replay.skip_batches(fetcher, batches_done)

        if is_mid_epoch:
            replay.set_random_state(trainer, generators.get("save"))
        if self._is_step_open:
            replay.complete_step(trainer, self._metrics, fetcher)

    def dump(self, proceed: partial[Any]) -> Any:
        """Label a checkpoint. One without optimizer state gets only the call's id, which shows whose best it is."""
        trainer = self._trainer
        checkpoint = proceed()
        if not self._is_training:
            return checkpoint
        label = Label(self._resumption.label.trainer, is_full=False)
        if "optimizer_states" in checkpoint:
            label = self._full_label()
            checkpoint[METRICS] = self._metrics | _scalar_metrics(trainer)
            checkpoint[GENERATORS] = self._generators()
            self._saved_step = trainer.global_step
            self._saved_epochs = trainer.fit_loop.epoch_progress.current.processed
        checkpoint[KEY] = replace(label, step=trainer.global_step).text()
        return checkpoint

    def _full_label(self) -> Label:
        """Return the label of a checkpoint from which the fit can resume."""
        trainer = self._trainer
        label = self.check.label_for_save(trainer.lightning_module, trainer.optimizers)
        completed_epochs = trainer.fit_loop.epoch_progress.current.started
        batch = label.batch
        if not trainer.fit_loop.epoch_loop.batch_progress.is_last_batch:
            completed_epochs -= 1
            batch = batch | {"counts_batches": True}  # the position in the epoch is a number of batches

        best_paths = [getattr(each, "best_model_path", "") for each in _best_savers(trainer)]
        state = {
            "stoppers": self._stoppers.state(),
            "is_step_open": replay.is_step_open(trainer),
            "modes": replay.modes(trainer),
        }
        return replace(
            label,
            epoch=completed_epochs,
            batch=batch,
            needs=[os.path.basename(each) for each in best_paths if each.endswith(".ckpt")],
            has_stopped=bool(trainer.should_stop) and self._stoppers.have_lost_patience(),
            is_extra=self._is_extra,
            state=state,
        )

    def _generators(self) -> dict[tuple[int, int], Any]:
        """Return the random states by rank and number of ranks, if all ranks certainly take part in this save."""
        callers = {frame.f_code.co_name for frame in identity.callers()}
        is_scheduled = "_save_checkpoint" in callers and "on_exception" not in callers  # callbacks/model_checkpoint.py
        if not (is_scheduled or self._is_extra or self._ranks.size == 1):
            return {}
        states = self._ranks.gather({"save": replay.random_state(self._trainer), "epoch": self._epoch_generators})
        return {(rank, len(states)): state for rank, state in enumerate(states)}

    def note_signal(self, proceed: partial[Any]) -> None:
        """Delay SIGTERM. Lightning would stop its ranks at different points, where a save would hang."""
        self._is_signalled = True
        if not _output(self._trainer):
            proceed()

    def end_step(self, proceed: partial[Any]) -> None:
        """Stop between two batches, unless gradients are pending or the epoch's last hooks are about to run."""
        proceed()
        loop, *_ = proceed.args
        if not (loop._is_training_done or loop._should_accumulate() or self._trainer.should_stop):
            self._stop_if_signalled()

    def end_epoch(self, proceed: partial[Any]) -> None:
        """Stop between two epochs. Lightning omits a step of `ReduceLROnPlateau` if it has resumed in this one."""
        loop, *_ = proceed.args
        loaded = self._resumption.checkpoint
        if loaded is not None and self._trainer.global_step > loaded.label.step:
            loop._restarting = False
        proceed()
        self._stop_if_signalled()

    def _stop_if_signalled(self) -> None:
        """If any rank has got SIGTERM, save the unsaved steps, and then stop as Lightning does."""
        trainer = self._trainer
        output = _output(trainer)
        if not (output and self._is_training):
            return
        must_stop = self._ranks.any(self._is_signalled, trainer.strategy.root_device)
        position = (trainer.global_step, trainer.fit_loop.epoch_progress.current.processed)
        if must_stop and position > (self._saved_step, self._saved_epochs):
            self._save_extra(output)
        if self._ranks.rank == 0 and trainer.global_step == self._saved_step:
            self._resumption.delete_extra_saves()
        if must_stop:
            trainer._signal_connector.received_sigterm = True
            raise import_module(f"{self._package}.utilities.exceptions").SIGTERMException

    def _save_extra(self, output: str) -> None:
        """Save under a name that a script's search for its own checkpoints does not match."""
        step = self._trainer.global_step
        self._is_extra = True
        try:
            self._trainer.save_checkpoint(Path(output, f".preempted-step={step}.state"), weights_only=False)
            if self._ranks.rank == 0:
                say(f"the trainer saved step {step} after SIGTERM")
        except Exception as failure:
            say(f"warning: the trainer could not save after SIGTERM: {failure}")
        self._is_extra = False

    def _end(self) -> None:
        """Leave the metrics and the generators as the fit did, if it was resumed at its end and so ran no epoch."""
        trainer = self._trainer
        self.check.conclude(trainer.lightning_module, trainer.optimizers, sets_trainable=True)
        for name, value in self._metrics.items():
            trainer.callback_metrics.setdefault(name, import_module("torch").tensor(value))
        replay.set_random_state(self._trainer, (self._to_replay or {}).get("save"))
        self._resumption.finish(not trainer.should_stop or self._stoppers.have_lost_patience(), self._ranks)
        self._is_training = False
