"""Writes the events of an attempt as lines of JSON, for `spore run --events`."""

import json
import time
from contextlib import suppress
from pathlib import Path

from node.run.checkpoint.inventory import Checkpoint


class Events:
    """Appends to a file, or discards the events if there is none. Any thread may write."""

    def __init__(self, path: Path | None) -> None:
        self._path = path

    def create(self) -> None:
        """Create the file, so that a wrong path fails before the run begins. Raises OSError."""
        if self._path is not None:
            self._path.open("ab").close()

    def write(self, event: str, **fields: object) -> None:
        """Append one event with the current time. A failure to write is ignored."""
        if self._path is not None:
            line = json.dumps({"event": event, "time": time.time(), **fields})
            with suppress(OSError), self._path.open("ab") as file:  # a full disk must not stop the training
                file.write(f"{line}\n".encode())

    def write_about(self, event: str, checkpoint: Checkpoint | None, **fields: object) -> None:
        """Append an event that has a checkpoint's path and step. Both are null if there is no checkpoint."""
        if checkpoint is None:
            self.write(event, checkpoint=None, step=None, **fields)
        else:
            self.write(event, checkpoint=str(checkpoint.absolute), step=checkpoint.step, **fields)
