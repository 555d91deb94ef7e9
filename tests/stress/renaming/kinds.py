"""The kinds of program, the vocabularies of their names, and what spore must do when a program starts over."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from random import Random
from string import ascii_lowercase

from tests.stress.renaming import programs

EXIT_CODES = {"preempted": 75, "killed": 137, "crashed": 1}  # of `spore run`, by the ending of its command
PAUSE_SECONDS = 0.3
LONG_PAUSE_SECONDS = 2.0  # the agent cannot count the writes into a new directory before it has noticed that directory


class Verdict(StrEnum):
    """The two permitted outcomes of an attempt."""

    STOPPED = "stopped"  # `spore run` exits with 1, and the run is as it was before the attempt
    COUNTED = "counted"  # `spore run` exits with the command's code, and the run equals the disk of a bare run


@dataclass(frozen=True, slots=True)
class Kind:
    """A program, and the points at which its attempts are interrupted.

    A command that has not read the newest save must be stopped if it writes the path of an older save again, or if it
    overwrites or deletes the newest save. A save under a new path stops nothing.
    """

    program: Callable[[programs.Job], None]
    extension: str
    first_steps: int  # the first attempt is interrupted after so many steps
    restart_steps: int  # likewise the attempt that starts over
    restart: Verdict
    pause_seconds: float = 0.0  # before each step
    looks_like_restart: bool = False  # the correct program may be stopped too


STOPPED = Verdict.STOPPED
COUNTED = Verdict.COUNTED
KINDS = {
    # The restart overwrites the newest save.
    "one_file": Kind(programs.one_file, ".pt", 5, 2, STOPPED),
    "renamed_file": Kind(programs.renamed_file, ".ckpt", 5, 1, STOPPED, PAUSE_SECONDS),
    "numbered_and_last": Kind(programs.numbered_and_last, ".pt", 7, 4, STOPPED),
    "several_overwritten": Kind(programs.several_overwritten, ".msgpack", 5, 2, STOPPED),
    "resumes_from_best": Kind(programs.resumes_from_best, ".ckpt", 6, 2, STOPPED, PAUSE_SECONDS),
    "cache_and_last": Kind(programs.cache_and_last, ".pt", 5, 2, STOPPED),
    "rewritten_settings": Kind(programs.rewritten_settings, ".pkl", 5, 2, STOPPED, PAUSE_SECONDS),
    "first_fold": Kind(programs.folds, ".pt", 2, 1, STOPPED, LONG_PAUSE_SECONDS, looks_like_restart=True),
    "study": Kind(programs.study, ".pt", 5, 2, STOPPED, PAUSE_SECONDS),
    "rotation_by_number": Kind(programs.rotation_by_number, ".msgpack", 6, 5, STOPPED, PAUSE_SECONDS),
    # The restart deletes the newest save.
    "rotation_by_age": Kind(programs.rotation_by_age, ".pt", 6, 2, STOPPED, PAUSE_SECONDS),
    "rotation_of_dated_files": Kind(programs.rotation_of_dated_files, ".pkl", 5, 2, STOPPED),
    # The restart writes the path of an older save again.
    "numbered_files": Kind(programs.numbered_files, ".pt", 5, 2, STOPPED),
    "numbered_directories": Kind(programs.directories, ".safetensors", 5, 2, STOPPED, PAUSE_SECONDS),
    "pointer": Kind(programs.pointer, ".msgpack", 5, 2, STOPPED),
    "several_numbered": Kind(programs.several_numbered, ".pt", 5, 2, STOPPED),
    "best_and_numbered": Kind(programs.best_and_numbered, ".ckpt", 6, 1, STOPPED),
    "cache_and_best": Kind(programs.cache_and_best, ".pt", 6, 1, STOPPED, PAUSE_SECONDS),
    "initial_model": Kind(programs.initial_model, ".pt", 5, 2, STOPPED, PAUSE_SECONDS),
    "later_fold": Kind(programs.folds, ".pt", 5, 2, STOPPED),
    "folds_with_epochs": Kind(programs.folds_with_epochs, ".ckpt", 5, 2, STOPPED, PAUSE_SECONDS),
    "folds_in_one_directory": Kind(programs.folds_in_one_directory, ".pkl", 8, 2, STOPPED, PAUSE_SECONDS),
    "sweep_between_models": Kind(programs.sweep, ".pt", 3, 2, STOPPED, PAUSE_SECONDS),
    "sweep_inside_model": Kind(programs.sweep, ".npz", 5, 2, STOPPED),
    "pipeline_between_stages": Kind(programs.pipeline, ".safetensors", 6, 2, STOPPED),
    "pipeline_inside_stage": Kind(programs.pipeline, ".pt", 5, 2, STOPPED, PAUSE_SECONDS),
    "batch_sorted": Kind(programs.batch_sorted, ".npz", 5, 3, STOPPED),
    "batch_unsorted": Kind(programs.batch_unsorted, ".pt", 5, 3, STOPPED, PAUSE_SECONDS),
    "batch_with_list": Kind(programs.batch_with_list, ".pkl", 5, 3, STOPPED),
    # The restart saves only under paths that the run never had.
    "dated_directories": Kind(programs.dated_directories, ".pt", 5, 2, COUNTED),
    "versions": Kind(programs.versions, ".ckpt", 5, 2, COUNTED, PAUSE_SECONDS),
    "start_up_only": Kind(programs.start_up_only, ".pt", 2, 1, COUNTED),
    "batch_with_new_names": Kind(programs.batch_with_new_names, ".npz", 3, 2, COUNTED),
}

# Each role has its common name, and another word that suggests a different role or none.
WORDS = {
    "outputs": ("outputs", "atari"),
    "saves": ("checkpoints", "nets"),
    "last": ("last", "resnet18"),
    "step": ("step", "dqn"),
    "best": ("best", "champion"),
    "model": ("model", "actor"),
    "optimizer": ("optimizer", "adam"),
    "average": ("ema", "teacher"),
    "pointer": ("latest", "head"),
    "cache": ("vocab", "norm_stats"),
    "config": ("config", "recipe"),
    "log": ("metrics", "curve"),
    "version": ("version", "try"),
    "fold": ("fold", "subject"),
    "score": ("score", "auc"),
    "small": ("small", "resnet18"),
    "medium": ("medium", "resnet50"),
    "large": ("large", "resnet101"),
    "study": ("study", "tpe"),
    "scratch": ("checkpoint", "candidate"),
    "first_stage": ("pretrain", "mlm"),
    "second_stage": ("finetune", "sft"),
    "third_stage": ("distill", "dpo"),
    "results": ("results", "imagenet"),
    "item": ("features", "state"),
    "done": ("done", "seen"),
}


def random_word(role: str) -> str:
    return "".join(Random(role).choices(ascii_lowercase, k=7))


VOCABULARIES = {
    "common": {role: common for role, (common, _) in WORDS.items()},
    "other": {role: other for role, (_, other) in WORDS.items()},
    "random": {role: random_word(role) for role in WORDS},
}
