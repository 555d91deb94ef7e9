"""Recognizes directories that are named like a framework's checkpoints, but that other programs wrote.

The framework's rules would call them incomplete forever, so a run would start again without them.
"""

import os
import re
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from string import digits

from node.saves.frameworks import Checkpoint

SIBLINGS_MAX = 100  # directories listed to learn which program writes them; one program writes them all alike

MEDIA = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".svg", ".pdf", ".html", ".mp4", ".wav", ".mp3", ".flac")
_TEXT = (".json", ".jsonl", ".csv", ".tsv", ".txt", ".log", ".md", ".yaml", ".yml", ".parquet")
_RESULT = re.compile(r"result|metric|eval|score|pred|sample|rollout|generations|report")
_STATE = re.compile(r"state|model|weight|param|checkpoint|ckpt|config")

# The files of the Hugging Face Trainer (transformers/trainer.py, _save_checkpoint) and of Accelerate, which diffusers
# uses with the Trainer's names. `save_pretrained` writes the first ones too, but never the later ones.
_TRAINER_NAME = re.compile(r"checkpoint[-_]\d+")
_WEIGHTS = re.compile(r".*\.(?:safetensors|bin)")
_FIRST = re.compile(rf"{_WEIGHTS.pattern}|.*config.*\.json|README\.md|modules\.json|\.tmp.*")
_LATER = re.compile(
    r"training_args\.bin|trainer_state\.json|rng_state(?:_\d+)?\.pth|random_states_\d+\.pkl|global_step\d+"
    r"|pytorch_model(?:_fsdp.*)?"
)
# Files that a hand-written loop does not write: a framework's own records, and those of single ranks.
_OF_A_RANK = re.compile(
    r"(?:rng_state|random_states)_\d+\..*|.*rank_?\d+.*|.*\.distcp|global_step\d+|pytorch_model_fsdp.*"
)
_RECORD = re.compile(r"trainer_state\.json|common\.pt|model_and_optim|.*METADATA|\.metadata|manifest\.ocdbt")
_OTHER_WEIGHTS = re.compile(r"(?!(?:optimizer|scheduler|scaler)\.pt$).*\.(?:pt|pth|ckpt)")


def has_only_results(checkpoint: Checkpoint) -> bool:
    """Whether a directory such as `samples/step_500` has images or scores, and no file that may be a model's state."""
    names = [name.lower() for name in _all_names(checkpoint)]
    texts = [name for name in names if not name.endswith(MEDIA)]
    if any(not name.endswith(_TEXT) or (_STATE.search(name) and not _RESULT.search(name)) for name in texts):
        return False
    return len(texts) < len(names) or any(map(_RESULT.search, texts))


def is_foreign(checkpoint: Checkpoint) -> bool:
    """Whether a directory `checkpoint-N` or `checkpoint_N` is not a cut-off save of the Trainer or Accelerate.

    The Trainer writes `training_args.bin` right after `save_pretrained`, and finishes one save before the next begins.
    Only a first save that was killed between those two writes is mistaken for another program's.
    """
    if not _TRAINER_NAME.fullmatch(checkpoint.path.name) or not checkpoint.folders:
        return False
    everywhere = _all_names(checkpoint)
    beside = set[str]().union(*_siblings(checkpoint))
    if any(map(_LATER.fullmatch, checkpoint.names | beside)):
        return False
    if any(map(_OTHER_WEIGHTS.fullmatch, checkpoint.names)) or not any(map(_FIRST.fullmatch, everywhere)):
        return True
    weights = set(filter(_WEIGHTS.fullmatch, checkpoint.names))
    is_pretrained = bool(weights) and not checkpoint.names.isdisjoint(("config.json", "adapter_config.json"))
    return is_pretrained or "model_index.json" in checkpoint.names or not weights.isdisjoint(beside)


class Objection(Enum):
    """How far a framework's objection to a directory with intact files counts in a run."""

    CONFIRMED = auto()  # files show that the framework wrote it, or another save has more files
    UNCONFIRMED = auto()  # only its name suggests the framework
    OVERRULED = auto()  # the user has named it as a checkpoint, or the program has left another save like it


def weigh_objection(checkpoint: Checkpoint, is_selected: bool) -> Objection:
    """Compare a directory with the other saves of its series. `is_selected` says that `--checkpoints` names it."""
    siblings = _siblings(checkpoint)
    own = _all_names(checkpoint) | checkpoint.names
    only_beside = set[str]().union(*siblings) - own
    if any(map(_OF_A_RANK.fullmatch, own | only_beside)) or any(map(_RECORD.fullmatch, only_beside)):
        return Objection.CONFIRMED
    if is_selected:
        return Objection.OVERRULED
    if any(map(_RECORD.fullmatch, own)):
        return Objection.CONFIRMED
    return Objection.OVERRULED if set(checkpoint.names) in siblings else Objection.UNCONFIRMED


def _all_names(checkpoint: Checkpoint) -> set[str]:
    return {name for files in checkpoint.folders.values() for name in files}


def _siblings(checkpoint: Checkpoint) -> list[set[str]]:
    """List each directory beside a checkpoint whose name differs only in its last number."""
    name = checkpoint.path.name
    siblings = []
    with suppress(OSError), os.scandir(checkpoint.path.parent) as entries:
        others = (each for each in entries if each.name != name and each.name.rstrip(digits) == name.rstrip(digits))
        for other in islice(others, SIBLINGS_MAX):
            with suppress(OSError):
                siblings.append(set(os.listdir(other)))
    return siblings
