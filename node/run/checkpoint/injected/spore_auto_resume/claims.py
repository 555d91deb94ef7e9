"""Lists the training calls of this attempt in its temporary directory, so that no two of them share checkpoints."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import asdict

from .attempt import attempt_file, attempt_id
from .labels import Label

_own: dict[str, Label] = {}  # this process's calls, in case the temporary directory is missing


def claim(label: Label, is_finished: bool = False) -> None:
    """Note that this process makes a call, or has finished it."""
    _own[label.trainer] = label
    with suppress(OSError):
        stored = {"label": asdict(label), "pid": os.getpid(), "is_finished": is_finished}
        attempt_file(f"call-{label.trainer}").write_text(json.dumps(stored))


def earlier_calls() -> list[Label]:
    """Return this attempt's calls, except for those whose process has crashed, which a shell loop may repeat."""
    calls = dict(_own)
    for path in attempt_file("").glob("call-*"):
        with suppress(OSError, ValueError):
            stored = json.loads(path.read_bytes())
            if stored["is_finished"] or os.path.exists(f"/proc/{stored['pid']}"):
                calls[stored["label"]["trainer"]] = Label(**stored["label"])
    return [each for each in calls.values() if each.attempt == attempt_id()]
