"""Lists the checkpoints that have failed their check, in the run's directory, where the next machine finds them."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import NamedTuple

from . import sources
from .attempt import run_directories
from .labels import Label

FILE = ".spore-rejected"


class Rejection(NamedTuple):
    reason: str = ""
    applies: bool = False  # or else the save gets another try


def key_of(saved: Label) -> str:
    """Identify one save."""
    return f"{saved.trainer}/{saved.attempt}/{saved.step}"


def add(saved: Label, reason: str, is_final: bool) -> None:
    """Reject a checkpoint. Unless that is final, an edit gives it one more try, as the script may be at fault."""
    entry = {"save": key_of(saved), "reason": reason, "sources": {} if is_final else sources.loaded()}
    with suppress(OSError), (run_directories()[0] / FILE).open("a") as file:
        file.write(f"\n{json.dumps(entry)}\n")  # an earlier line may be torn


def read() -> dict[str, Rejection]:
    """Return the last rejection of each save."""
    reasons = {}
    with suppress(OSError, IndexError):
        for line in (run_directories()[0] / FILE).read_bytes().splitlines():
            with suppress(Exception):  # the line may contain anything
                entry = json.loads(line)
                reasons[entry["save"]] = Rejection(str(entry["reason"]), not sources.edited(entry["sources"]))
    return reasons
