"""Takes snapshots of a run's directory without an agent."""

import os
import time

from node.capture.watch.settings import Settings
from node.saves.unclosed import record_unclosed
from storage.blobstore.mappings import CLOCK_REALTIME_COARSE
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import write

OLD, NEW = b"\1" * 5000, b"\2" * 5000


class Run(Watched):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.snapshotter.rechecks.has_events = True

    def snapshot(self, *arguments, **options):
        """Begin in a later clock tick than the test's writes. A snapshot may postpone the new files of its own tick."""
        written_ns = time.time_ns()
        while time.clock_gettime_ns(CLOCK_REALTIME_COARSE) <= written_ns:
            time.sleep(0.001)
        return super().snapshot(*arguments, **options)

    def update(self, ended=False, globs=()):
        """Take a snapshot that nobody waits for while the command runs, in which open files are due once an hour.

        After the command has `ended`, it is that of a flush.
        """
        return self.snapshot(
            settings=Settings(
                0,
                3600,
                0,
                urgent=ended,
                is_supervised=not ended,
                checkpoint_globs=globs,
                is_attempt=True,
                unstored=[""] * ended,
            )
        )

    def saved_earlier(self, *paths):
        for path in paths:
            os.utime(write(self.top / path, OLD), (1000, 1000))
        assert not self.update().pending

    def mark(self, path, mark):
        record_unclosed(str(self.top), [path], mark)

    def files(self):
        target = self.top.with_name(f"back-{time.monotonic_ns()}")
        self.restore(target)
        return {str(path.relative_to(target)): path.read_bytes() for path in target.rglob("*") if path.is_file()}
