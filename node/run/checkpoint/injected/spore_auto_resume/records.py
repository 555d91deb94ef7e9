"""Reads the records in which 0.4.0 described training calls, so that a run which it began continues."""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from .attempt import runs_again
from .identity import Identity
from .labels import Checkpoint, Label

RECORDS = ".spore-trainers"


def upgraded(checkpoints: list[Checkpoint], directory: Path, identity: Identity, call: Label) -> list[Checkpoint]:
    """Give a call's description to the checkpoints of the one record that has exactly the call's identity.

    A record says nothing about the data, so it does not count under `--again`, or once a newer label replaces it.
    """
    stop_steps = {}
    for path in (directory / RECORDS).glob("*.json"):
        with suppress(OSError, ValueError, TypeError, KeyError):
            record = json.loads(path.read_bytes())
            if Identity(record["model"], record["settings"]) == identity:
                stop_steps[path.stem] = record.get("stop_step")
    is_replaced = any(label.essentials and label.trainer in stop_steps for _, label in checkpoints)
    if len(stop_steps) != 1 or is_replaced or runs_again():
        return checkpoints
    result = []
    for path_text, label in checkpoints:
        described = replace(label, essentials=call.essentials, weights=call.weights, details=call.details)
        described = replace(described, has_stopped=label.step == stop_steps.get(label.trainer))
        result.append(Checkpoint(path_text, described if label.trainer in stop_steps else label))
    return result
