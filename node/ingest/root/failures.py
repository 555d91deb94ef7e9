"""Collects the files that fail to be ingested while spore checks whether this machine can be destroyed safely."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from protocol.errors import Reason

RECORDED_MAX = 1_000  # per check and table; one failure is enough to fail the check


@dataclass(slots=True, eq=False)
class Recorded:
    """The files and artifacts whose latest ingestion failed, with the reasons. A later success removes an entry."""

    files: dict[str, Reason] = field(default_factory=dict)  # by path: could not be read or copied
    puts: dict[str, Reason] = field(default_factory=dict)  # by artifact name: the core refused it, or its commit failed


class Failures:
    """Records ingestion failures only during a safety check, whose own scan retries every file that failed earlier."""

    def __init__(self) -> None:
        self._listeners: list[Recorded] = []

    @property
    def wanted(self) -> bool:
        return bool(self._listeners)

    @contextmanager
    def recording(self) -> Iterator[Recorded]:
        self._listeners.append(recorded := Recorded())
        try:
            yield recorded
        finally:
            self._listeners.remove(recorded)

    def file_read(self, path: str, error: Reason) -> None:
        for recorded in self._listeners:
            _note(recorded.files, path, error)

    def put_answered(self, name: str, error: Reason) -> None:
        for recorded in self._listeners:
            _note(recorded.puts, name, error)


def _note(table: dict[str, Reason], key: str, error: Reason) -> None:
    if len(table) >= RECORDED_MAX:  # a full table has missed failures, so it must never empty again
        return
    if error:
        table[key] = error
    else:
        table.pop(key, None)
