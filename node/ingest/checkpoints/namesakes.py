"""Recognizes directories that are named like a framework's checkpoints, but that other programs wrote.

The framework's rules would call them incomplete forever, so a run would start again without them.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from itertools import islice

from node.ingest.checkpoints.frameworks import Checkpoint

SIBLINGS_MAX = 100  # directories listed to learn which program writes them; one program writes them all alike

_MEDIA = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".svg", ".pdf", ".html", ".mp4", ".wav", ".mp3", ".flac")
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
_OTHER_WEIGHTS = re.compile(r"(?!(?:optimizer|scheduler|scaler)\.pt$).*\.(?:pt|pth|ckpt)")


def has_only_results(checkpoint: Checkpoint) -> bool:
    """Whether a directory such as `samples/step_500` has images or scores, and no file that may be a model's state."""
    names = [name.lower() for files in checkpoint.folders.values() for name in files]
    texts = [name for name in names if not name.endswith(_MEDIA)]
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
    everywhere, beside = {name for files in checkpoint.folders.values() for name in files}, _beside(checkpoint)
    if any(map(_LATER.fullmatch, checkpoint.names | beside)):
        return False
    if any(map(_OTHER_WEIGHTS.fullmatch, checkpoint.names)) or not any(map(_FIRST.fullmatch, everywhere)):
        return True
    weights = set(filter(_WEIGHTS.fullmatch, checkpoint.names))
    is_pretrained = bool(weights) and not checkpoint.names.isdisjoint(("config.json", "adapter_config.json"))
    return is_pretrained or "model_index.json" in checkpoint.names or not weights.isdisjoint(beside)


def _beside(checkpoint: Checkpoint) -> set[str]:
    """Return the names in the other `checkpoint-N` directories of the same parent."""
    names: set[str] = set()
    with suppress(OSError), os.scandir(checkpoint.path.parent) as entries:
        others = (each for each in entries if _TRAINER_NAME.fullmatch(each.name) and each.name != checkpoint.path.name)
        for other in islice(others, SIBLINGS_MAX):
            with suppress(OSError):
                names.update(os.listdir(other))
    return names
