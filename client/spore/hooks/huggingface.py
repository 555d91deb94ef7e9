"""The callback for the `Trainer` of Hugging Face's transformers."""

from __future__ import annotations

import inspect
import json
import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from transformers import Trainer, TrainerCallback

from spore import api
from spore.hooks import shares
from spore.hooks.ranks import Ranks
from spore.hooks.runs import LOGGER, Run
from spore.portable.attributes import set_mode
from spore.portable.walk import ignore_error, walk

STATE, INCOMPLETE = "trainer_state.json", "checkpoint-is-incomplete.txt"
BEST, MODEL = "best", "model"  # artifact names below the run; without a number they belong to no series
# Directories that others may write during a `save_model`: hidden ones such as spore's, checkpoints, and logs.
NOT_MODEL = re.compile(r"\..*|(tmp-)?checkpoint-\d+|runs|logs|wandb|mlruns")


class SporeCallback(Run, TrainerCallback):  # type: ignore[misc]  # checked without the library
    """Replicates the checkpoints of a `Trainer`, and the result of its `save_model`. Takes the arguments of `Run`.

    The trainer calls `on_save` on every rank after `_save_checkpoint` has written `checkpoint-<step>` and deleted older
    ones (transformers/trainer.py). Other ranks may still be writing at that point, so `Run` waits for them.
    """

    pattern = "checkpoint-*/"

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.check()
        self._known = _saves(Path(args.output_dir))
        if (trainer := _calling_trainer()) is not None:
            self._wrap_save_model(trainer)
        if args.load_best_model_at_end and state.global_step:
            self._bring_best(Path(args.output_dir), state)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        path = Path(args.output_dir, f"checkpoint-{state.global_step}")
        saved, ranks = self.after_save(path), Ranks()
        self._known = _saves(path.parent)

        def is_spread_best() -> bool:
            with suppress(api.SporeError):
                return is_best and saved is not None and shares.save_of(saved, self.directory) is not None
            return False

        is_best = _best_step(state) == state.global_step
        if ranks.count > 1 and ranks.now(lambda: ranks.first(is_spread_best)):
            ranks.now(lambda: self._store(ranks, path.absolute(), BEST))
            self.saved = saved
        elif is_best and state.is_world_process_zero and (saved is not None or ranks.count == 1):
            self._store_files(BEST, path, os.listdir(path), path.parent)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Store the checkpoint that the trainer wrote after SIGTERM, which it saves without calling `on_save`.

        That save ends the epoch, and the step may advance first (transformers/trainer_jit_checkpoint.py).
        """
        if getattr(args, "enable_jit_checkpoint", False):
            ranks, output = Ranks(), Path(args.output_dir)
            for name, _time in ranks.now(lambda: ranks.first(lambda: sorted(_saves(output) - self._known))):
                self.after_save(output / name)
            self._known = _saves(output)

    on_train_end = on_epoch_end

    def _wrap_save_model(self, trainer: Any) -> None:
        """Store the files of each `save_model` call. Scripts may call it on one rank, so the ranks do not meet here."""
        save = trainer.save_model
        if getattr(save, "spore_callback", None) is self:
            return

        @wraps(save)
        def save_model(output_dir: Any = None, _internal_call: bool = False, **named: Any) -> Any:
            output = Path(os.path.abspath(trainer.args.output_dir))
            folder = Path(os.path.abspath(output_dir or output))
            before = _files(folder)
            result = save(output_dir, _internal_call=True, **named) if _internal_call else save(output_dir, **named)
            if not _internal_call and trainer.is_world_process_zero() and (written := _files(folder) - before):
                name = MODEL if folder == output else f"{MODEL}-{folder.name}"
                self._store_files(name, folder, [file for file, _time in written], output)
            return result

        save_model.spore_callback = self  # type: ignore[attr-defined]
        trainer.save_model = save_model

    def _store_files(self, name: str, folder: Path, entries: Iterable[str], output: Path) -> None:
        """Store some entries of a directory as the artifact `name`, which keeps all its copies.

        A put reads them through links at a fixed path, so that each version counts as the successor of the last.
        """
        links = output / f".spore-{name}.tmp"
        try:
            shutil.rmtree(links, ignore_errors=True)
            links.mkdir(parents=True)
            set_mode(links, folder.stat().st_mode)
            for entry in entries:
                source = folder.absolute() / entry
                link = links / entry
                link.parent.mkdir(parents=True, exist_ok=True)
                if source.is_dir():
                    shutil.copytree(source, link, copy_function=os.symlink)
                else:
                    os.symlink(source, link)
            saved = api.put(links, kind=self.kind, name=f"checkpoints/{self.run}/{name}", directory=self.directory)
            if self.wait:
                self._waited_for(saved)
        except (api.SporeError, OSError) as error:
            if self.required:
                raise
            LOGGER.error("spore: %s is not safe as %s: %s", folder, name, error)
        finally:
            shutil.rmtree(links, ignore_errors=True)

    def _bring_best(self, output: Path, state: Any) -> None:
        """Download the best checkpoint of an earlier machine on every host, and point the trainer's state at it."""
        step, ranks = _best_step(state), Ranks()
        if not step:
            return
        path = output / f"checkpoint-{step}"
        try:
            ranks.now(lambda: ranks.each(lambda: self._fetch_step(step, path)))
        except (api.SporeError, OSError) as error:
            if self.required:
                raise
            LOGGER.error("spore: load_best_model_at_end will not see step %d: %s", step, error)
            return
        state.best_model_checkpoint = str(path)
        self._known = _saves(output)
        if state.is_world_process_zero:  # the earlier machine may have died before it stored this name
            self._store_files(BEST, path, os.listdir(path), output)

    def _fetch_step(self, step: int, path: Path) -> None:
        """Download one step from its own name or from `best`. Ranks that share `path` may do so at the same time."""
        path.parent.mkdir(parents=True, exist_ok=True)
        for name in (BEST, path.name):
            if _step_in(path) == step:
                return
            with TemporaryDirectory(".tmp", ".spore-", path.parent) as temp, suppress(api.NotFound, api.OutOfReach):
                artifact = f"{self.kind}/checkpoints/{self.run}/{name}"
                fetched = api.get(artifact, Path(temp, name), directory=self.directory).path
                if _step_in(fetched) == step:
                    with suppress(OSError):  # another rank was first
                        fetched.rename(path)
        if _step_in(path) != step:
            raise api.NotFound(f"no reachable node has {path.name} of {self.run}; see `spore ls`")


def _calling_trainer() -> Any:
    """Return the `Trainer` on the call stack, or None. Callbacks do not receive it as an argument."""
    frame = inspect.currentframe()
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return frame and frame.f_locals["self"]


def _best_step(state: Any) -> int:
    """Return the step of the best checkpoint, or 0. Older releases of transformers record only its path."""
    found = re.search(r"checkpoint-(\d+)/*$", state.best_model_checkpoint or "")
    return getattr(state, "best_global_step", None) or (int(found[1]) if found else 0)


def _step_in(checkpoint: Path) -> int | None:
    with suppress(OSError, ValueError, KeyError):
        return int(json.loads((checkpoint / STATE).read_bytes())["global_step"])
    return None


def _saves(output: Path) -> set[tuple[str, int]]:
    """Return the name and save time of each complete checkpoint in the output directory."""
    states = (state for state in output.glob(f"checkpoint-*/{STATE}") if not state.with_name(INCOMPLETE).exists())
    return {(state.parent.name, mtime_ns) for state in states if (mtime_ns := _mtime_ns(state))}


def _files(folder: Path) -> set[tuple[str, int]]:
    """Return the relative path and modification time of each file below `folder` that may be part of a model.

    The caller stores only the files that change during `save_model`, which leaves out the script's other outputs.
    """
    files = set()
    for path, entry in walk(folder, ignore_error, enters=_may_hold_model):
        is_log = ".tfevents." in entry.name  # TensorBoard writes in the background, in any directory
        if os.path.isfile(entry.path) and not is_log:
            files.add((path, _mtime_ns(folder / path)))
    return files


def _may_hold_model(directory: str) -> bool:
    return NOT_MODEL.fullmatch(os.path.basename(directory)) is None


def _mtime_ns(path: Path) -> int:
    """Return 0 for a file that another rank has just deleted."""
    with suppress(FileNotFoundError):
        return path.stat().st_mtime_ns
    return 0
