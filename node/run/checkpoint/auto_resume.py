"""Adds the code in `injected` to a command's environment, so that its Transformers and Lightning trainers resume."""

from __future__ import annotations

import os
import secrets
from binascii import crc32
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from node.run.checkpoint.injected.spore_auto_resume import (
    ATTEMPT_VARIABLE,
    DECLINED,
    EDITED,
    EXPECTED,
    RESUMING,
    UNCHECKED,
    UNRESUMABLE,
    UNSEEDED,
)

SWITCH_VARIABLE = "SPORE_AUTO_RESUME"
INJECTED = str(Path(__file__).resolve().with_name("injected"))


def environment(env: Mapping[str, str], run: str) -> dict[str, str]:
    """Return the variables to add to `env`, which is the command's whole environment so far.

    They make each Python process of the command import spore's `sitecustomize`, which patches the trainers. The random
    word lets that code tell this attempt's training calls from those of earlier attempts. The run's hash seed
    gives a set of labels or tokens the same order in every attempt.
    """
    if env.get(SWITCH_VARIABLE) == "0":
        return {}
    search_path = [INJECTED]
    if env.get("PYTHONPATH"):  # an empty entry would add the current directory
        search_path.append(env["PYTHONPATH"])
    return {
        "PYTHONPATH": os.pathsep.join(search_path),
        "PYTHONHASHSEED": env.get("PYTHONHASHSEED") or str(crc32(run.encode())),
        ATTEMPT_VARIABLE: f"{run}/{secrets.token_hex(8)}",
    }


def has_declined(command_files: Path | None) -> bool:
    """Whether a training call of the command has started over, and spore has told the user why."""
    return command_files is not None and any((command_files / name).exists() for name in (DECLINED, EXPECTED))


def has_lost_progress(command_files: Path | None) -> bool:
    """Whether such a call repeats the run's earlier work, unlike the script's next model or a start with `--again`."""
    return command_files is not None and (command_files / DECLINED).exists()


def is_unresumable(command_files: Path | None) -> bool:
    """Whether a training call has found a reason why the next attempt may not resume it."""
    return command_files is not None and (command_files / UNRESUMABLE).exists()


def is_unseeded(command_files: Path | None) -> bool:
    """Whether the script has drawn unseeded random numbers that spore will not repeat in the next attempt."""
    return command_files is not None and (command_files / UNSEEDED).exists()


def edited_files(command_files: Path | None) -> list[str]:
    """Name the source files that were edited since the checkpoints which spore has passed to the command."""
    if command_files is not None:
        with suppress(OSError):
            return sorted(set((command_files / EDITED).read_text(errors="replace").splitlines()))
    return []


def is_resuming(command_files: Path | None) -> bool:
    """Whether the command's latest training call was passed its own checkpoint.

    Its saves then do not mean that the command started over, even if the run's newest checkpoint is a later model's.
    """
    return command_files is not None and (command_files / RESUMING).exists()


def is_unchecked(command_files: Path | None) -> bool:
    """Whether the model that spore has had the command load still awaits its check, or has failed it."""
    return command_files is not None and (command_files / UNCHECKED).exists()
