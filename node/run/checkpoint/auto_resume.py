"""Adds the code in `injected` to a command's environment, and reads the markers that this code leaves."""

import os
import secrets
from binascii import crc32
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from node.run.checkpoint.injected.spore_auto_resume import ATTEMPT_VARIABLE, EDITED, SWITCH_VARIABLE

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


def markers(command_files: Path | None) -> list[str]:
    """Name the markers that the command's training calls have set. The injected package explains each."""
    with suppress(OSError):
        return os.listdir(command_files or os.devnull)
    return []


def edited_files(command_files: Path | None) -> list[str]:
    """Name the source files that were edited since the checkpoints which spore has passed to the command."""
    with suppress(OSError):
        return sorted(set(Path(command_files or os.devnull, EDITED).read_text(errors="replace").splitlines()))
    return []
