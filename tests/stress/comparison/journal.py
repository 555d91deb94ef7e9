"""Records a history, waits for differences to end, and explains those that last."""

import time
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime
from pathlib import Path

from tests.stress.comparison.reference import Difference

POLL_SECONDS = 0.5
LISTED_MAX = 20


class DifferenceError(Exception):
    """Some differences have outlasted the timeout."""


class Journal:
    def __init__(self, file: Path, timeout_seconds: float) -> None:
        self._file = file
        self._timeout_seconds = timeout_seconds
        self._entries: list[tuple[str, Sequence[str]]] = []

    def note(self, text: str, *paths: str) -> None:
        """Record an action on these paths. An action without paths, such as a restart, concerns all."""
        line = f"{datetime.now(UTC).time().isoformat('milliseconds')} {text}"
        self._entries.append((line, paths))
        with self._file.open("a") as file:
            print(line, file=file)

    def expect_none(self, find: Callable[[], Iterable[Difference]], steady_seconds: float = 0.0) -> None:
        """Wait until `find` has returned nothing for `steady_seconds`. Raises DifferenceError."""
        deadline = time.monotonic() + self._timeout_seconds
        equal_since: float | None = None
        while True:
            now = time.monotonic()
            differences = list(find())
            if differences and now > deadline:
                raise DifferenceError(self._explain(differences))
            equal_since = None if differences else equal_since or now
            if equal_since and now - equal_since >= steady_seconds:
                return
            time.sleep(POLL_SECONDS)

    def _explain(self, differences: Sequence[Difference]) -> str:
        listed = differences[:LISTED_MAX]
        known = {path for _, paths in self._entries for path in paths}
        related = {path for path in known if any(path.partition(".")[0] in each.path for each in listed)}
        for _, paths in reversed(self._entries):  # follows moves back to the first name
            if related.intersection(paths):
                related.update(paths)
        history = [line for line, paths in self._entries if not paths or related.intersection(paths)]
        return "\n  ".join([f"{len(differences)} differences", *map(str, listed), "related history:", *history])
