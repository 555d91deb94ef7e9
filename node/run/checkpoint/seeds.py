"""Hands the seeds of the restored checkpoints to the command, whose trainers take them (injected `seeds`)."""

import json
import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from node.run.checkpoint.injected.spore_auto_resume import SEEDS
from node.run.checkpoint.injected.spore_auto_resume.description import LIMIT
from node.run.checkpoint.injected.spore_auto_resume.labels import Label
from node.run.checkpoint.injected.spore_auto_resume.seeds import ANY_ARGUMENTS, COMMAND, offer

SCRIPT_BYTES_MAX = 1 << 20  # of a file on the command line
SCRIPT_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".toml", ".json")


def write_seeds(labels: Iterable[Label], command: Sequence[str], is_again: bool, folder: Path) -> None:
    """Describe the command in the attempt's temporary directory, and store the newest seed of each trainer there.

    `--again` with an unchanged command resumes nothing, so it gets fresh randomness. Nor is a finished call resumed by
    a process with other arguments. 0.6.0 also recorded the seed in the later calls of a process, which do not get it.
    """
    with suppress(OSError, TypeError, AttributeError):  # a checkpoint may contain anything
        digest = _digest(command)
        (folder / COMMAND).write_text(json.dumps({"words": command, "variables": [*os.environ], "digest": digest}))
        newest = {}
        first_calls: dict[tuple[str, str], str] = {}
        for label in sorted(labels, key=lambda each: (each.serial, each.step)):
            newest.update(dict.fromkeys(label.seeds, label))
            for seed in label.seeds.values():
                first_calls.setdefault((label.attempt, seed), label.trainer)
        for name, label in newest.items():
            is_repeated = is_again and label.command == digest
            is_too_loose = name.startswith(ANY_ARGUMENTS) and (is_again or _is_finished(label))
            is_first_call = first_calls[label.attempt, label.seeds[name]] == label.trainer
            if name.isalnum() and is_first_call and not (is_repeated or is_too_loose):
                offer(folder / SEEDS, name, label.seeds[name])


def _is_finished(label: Label) -> bool:
    limits = label.details.get(LIMIT, "").split(" or ")
    return label.has_stopped or f"{label.step:.12g}" in limits or f"{label.epoch:.12g}" in limits


def _digest(command: Sequence[str]) -> str:
    """Hash the command's words and the scripts that they name, where a user would raise the number of steps."""
    digest = sha256(ascii(command).encode())
    for word in command:
        if word.endswith(SCRIPT_SUFFIXES) and os.path.isfile(word):
            with suppress(OSError), open(word, "rb") as file:
                digest.update(file.read(SCRIPT_BYTES_MAX))
    return digest.hexdigest()[:16]
