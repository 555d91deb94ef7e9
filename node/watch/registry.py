"""Persists the watches of a node in `watches.json`, with the directories that may continue a stream."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

from node.host.atomic_files import replace_file
from protocol.errors import Code, SporeError

FILE_NAME = "watches.json"
INACTIVE_MAX = 256  # the oldest is forgotten; watching it again then needs `spore restore` first


class RegistryError(SporeError):
    code = Code.DATA_DAMAGED


@dataclass(slots=True)
class Registration:
    """A directory that is watched, was watched, or was restored."""

    name: str
    path: str  # absolute, without symlinks
    user: int = 0  # whose rights limit what is read; 0 for root and the agent's user
    active: bool = False
    keep_last: int = 0
    id: str = field(default_factory=lambda: os.urandom(8).hex())  # in the record of each snapshot that it writes
    parent: str = ""  # the snapshot that was restored into it
    line: str = ""  # of that snapshot
    generation: int = 0
    restored_ns: int = 0
    identity: list[int] = field(default_factory=list)  # the directory's device and inode at the last snapshot
    job: dict[str, Any] | None = None  # see `protocol.shares.records.Job`; its checkpoints become shares
    series: str = ""  # the run below whose name they are stored
    job_ns: int = 0  # when the job began
    is_attempt: bool = False  # `spore run` began the watch
    command: str = ""  # of that attempt; see `protocol.streams.summary.command_of`
    awaits_read: bool = False  # that command has neither read the restored checkpoint nor saved
    named: list[str] = field(default_factory=list)  # the exclusions that were logged


def load(directory: Path) -> list[Registration]:
    """Read the registry of a data directory. Raises RegistryError."""
    path, known = directory / FILE_NAME, {each.name for each in fields(Registration)}
    try:
        rows = json.loads(path.read_bytes())["watches"]
        return [Registration(**{key: row[key] for key in row.keys() & known}) for row in rows]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError, KeyError, AttributeError) as error:
        raise RegistryError(f"cannot be read ({error}), so no directory is watched; repair or delete it") from error


def encode(registrations: Iterable[Registration]) -> bytes:
    return json.dumps({"watches": [asdict(each) for each in registrations]}, indent=1).encode()


def save(directory: Path, content: bytes) -> None:
    """Replace the registry durably. Raises OSError."""
    replace_file(directory / FILE_NAME, content)
