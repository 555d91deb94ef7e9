"""Gives each training call of a run an id that stays the same across attempts.

A call labels its checkpoints with the id, and resumes only from checkpoints with that label. The records are files in
the run's directory, so they are replicated and restored with the checkpoints.
"""

from __future__ import annotations

import json
import os
import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path

from .attempt import attempt_id, runs_again
from .identity import Identity

RECORDS = ".spore-trainers"


@dataclass(frozen=True)
class Record:
    """A training call, and the attempt and process that last made it."""

    id: str
    model: str
    settings: str
    attempt: str
    pid: int
    finished: bool
    stop_step: int | None = None  # the step at which early stopping ended the call
    step_limit: int = 0  # the number of steps that the call would have made without early stopping


def claim(directory: Path, identity: Identity) -> tuple[Record, bool]:
    """Record a call that begins now. Return its record, and whether an earlier call had that record.

    A call that repeats an earlier one takes over its id, and with it the checkpoints that are labeled with that id.
    A call that early stopping has ended stays finished, unless its settings have changed or the user passed `--again`.
    """
    similar = [record for record in _read(directory) if record.model == identity.model]
    earlier = _earlier_call(similar, identity)
    record_id = secrets.token_hex(8) if earlier is None else earlier.id
    record = Record(record_id, identity.model, identity.settings, attempt_id(), os.getpid(), finished=False)
    is_unchanged = earlier is not None and earlier.settings == identity.settings and not runs_again()
    if earlier is not None and earlier.stop_step is not None and is_unchanged:
        record = replace(earlier, attempt=record.attempt, pid=record.pid)
    _write(directory, record)
    return record, earlier is not None


def finish(directory: Path, record: Record, stop_step: int | None = None, step_limit: int = 0) -> None:
    """Record that a call has trained to its end, so that a call with other settings does not take it over."""
    _write(directory, replace(record, finished=True, stop_step=stop_step, step_limit=step_limit))


def reopen(directory: Path, record: Record) -> None:
    """Record that a call trains again after early stopping, so that the next attempt continues it."""
    _write(directory, replace(record, finished=False, stop_step=None, step_limit=0))


def _earlier_call(similar: list[Record], identity: Identity) -> Record | None:
    """Return the call that this one repeats, or None if there is none or it is not certain which.

    Other settings are accepted only for a run's single unfinished call. After a finished call, they may mean that the
    script has skipped that model and begun its next one.
    """
    same = [record for record in similar if record.settings == identity.settings]
    if len(same) == 1:
        return None if _is_taken(same[0]) else same[0]
    if len(similar) == 1 and not similar[0].finished and similar[0].attempt != attempt_id():
        return similar[0]
    return None


def _is_taken(record: Record) -> bool:
    """Whether another call of this attempt has the record. A shell loop may repeat a process that has crashed."""
    return record.attempt == attempt_id() and (record.finished or os.path.exists(f"/proc/{record.pid}"))


def _read(directory: Path) -> list[Record]:
    """Return the records in a run's directory. A damaged one is skipped, and its call then counts as new.

    `claim` searches them for the call that a new one repeats, whose checkpoints the new one may then use.
    """
    records = []
    for path in (directory / RECORDS).glob("*.json"):
        with suppress(ValueError, TypeError, KeyError):
            stored = json.loads(path.read_bytes())
            names = [field.name for field in fields(Record) if field.name != "id"]
            values = {name: stored[name] for name in names if name in stored}
            records.append(Record(id=path.stem, **values))
    return records


def _write(directory: Path, record: Record) -> None:
    """Replace a record atomically, so that no snapshot has a part of it."""
    path = directory / RECORDS / f"{record.id}.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    temporary.write_text(json.dumps(asdict(record)))
    temporary.replace(path)
