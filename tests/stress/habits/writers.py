"""Runs a program in a thread, and records how far it has come."""

import threading
import time
from pathlib import Path

from tests.stress.habits.plans import WriterPlan

PAUSE_SECONDS_MAX = 1.0  # in the middle of a step


class Writer:
    def __init__(self, plan: WriterPlan, top: Path) -> None:
        self.plan = plan
        self.program = plan.program(top / plan.folder, plan.file_name, plan.size, plan.seed)
        self.step = 0  # the last one that is flushed
        self.required_step = 1  # the trainer must have this one, or a later one
        self.error: OSError | None = None
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        """Finish the current step at once, and leave the files open."""
        self._stopping.set()
        self._thread.join()

    def close(self) -> None:
        self.stop()
        self.program.resources.close()

    def write_step(self) -> None:
        pause_seconds = min(PAUSE_SECONDS_MAX, self.plan.step_seconds / 3)
        try:
            self.program.write(self.step + 1, lambda: self._stopping.wait(pause_seconds))
            self.step += 1
        except OSError as error:
            self.error = error

    def _run(self) -> None:
        self.program.open()
        while not self._stopping.is_set():
            next_step_at = time.monotonic() + self.plan.step_seconds
            self.write_step()
            self._stopping.wait(next_step_at - time.monotonic())
