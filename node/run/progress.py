"""Shows the progress of a long restore or final upload: one updating line on a terminal, or one a minute in a log."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.commands.workflows.progress import POLL_SECONDS, Position, ProgressLine, ReplicationProgress, updating
from node.run.messages import erasing, say

DELAY_SECONDS = 3.0  # a shorter transfer shows nothing
LOGGED_SECONDS = 60.0
ANSWER_SECONDS = 1.0  # a hung agent delays the end of the display by no more than this


@contextmanager
def showing(label: str, poll: Callable[[], Position | None]) -> Iterator[None]:
    """Show the result of `poll` during the block, from a thread. Nothing is shown while it returns None."""
    line = ProgressLine(f"spore: {label}")

    def show(is_first: bool) -> None:
        position = poll()
        if position is None:
            line.clear()
        elif line.shown:
            line.show(position)
        else:
            text = line.describe(position)  # the first sample only starts the measurement of the rate
            if not is_first:
                say(f"{label}: {text}")

    def update(stop: threading.Event) -> None:
        is_first = True
        pause_seconds = POLL_SECONDS if line.shown else LOGGED_SECONDS
        while not stop.wait(DELAY_SECONDS if is_first else pause_seconds):
            with suppress(CommandError, OSError):  # the block reports a failing agent, and a terminal may be closed
                show(is_first)
            is_first = False

    with erasing(line), updating(line, update):
        yield


class UploadProgress:
    """Polls the agent at `directory` for the bytes that its peers or its bucket have received."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._backlog = ReplicationProgress()

    def __call__(self) -> Position:
        with Client(self._directory, ANSWER_SECONDS) as client:
            position = self._backlog(client)
        return position if position.done < position.total else replace(position, why="being checked")
