"""Notices on a job's first host that the job ignores the save which was restored for it."""

from __future__ import annotations

import os
from itertools import islice

from node.ingest.checkpoints.names import is_log
from node.watch.reads import Reads
from node.watch.registry import Registration
from protocol.holds import Cause
from storage.portable.walk import files_below, ignore_error
from storage.snapshots.entries import path_problem

FILES_MAX = 1_000  # of one checkpoint that are watched for reads


class JobStart:
    """The start of one job. `spore run` adds `resumes` and `again` to the job's fields. Use one thread at a time."""

    def __init__(self, registration: Registration) -> None:
        self._root = registration.path
        self._job = registration.job or {}
        self._reads: Reads | None = None
        self._has_saved = False
        # The regression that the job's shares record, so that the earlier saves are protected, or "".
        self.cause = Cause.STARTED_AGAIN.value if self._job.get("again") else ""

    def expect_read(self) -> None:
        """On the first host, begin to watch the reads of the restored save. Call it before the command starts.

        A job that saves without such a read has not resumed, so its earlier saves must then be protected.
        """
        checkpoint = self._checkpoint_to_read()
        if checkpoint is None:
            return
        inside = files_below(os.path.join(self._root, checkpoint), ignore_error)
        paths = (os.path.join(checkpoint, path) for path in inside)
        files = islice((path for path in paths if not is_log(path)), FILES_MAX)
        self._reads = Reads(self._root, dict.fromkeys(files, checkpoint))

    def _checkpoint_to_read(self) -> str | None:
        """Return the path of the restored save, if there is one and this is the job's first host."""
        checkpoint = self._job.get("resumes")
        is_first_host = not self._job.get("host")
        if not is_first_host or type(checkpoint) is not str or path_problem(checkpoint):
            return None
        return checkpoint

    def note_saving(self) -> None:
        """Note that the job has begun a save. Unless it was seen to read the restored one, that is a regression.

        Call it before the agent opens any of the new save's files, because that would count as a read. An agent that
        has restarted since the job began has seen no reads.
        """
        if self._has_saved or self._checkpoint_to_read() is None:
            return
        self._has_saved = True
        reads = self._reads
        if reads is not None:
            reads.poll()
        if reads is None or not reads.was_read:
            is_certain = reads is not None and not reads.is_blind
            self.cause = Cause.NOT_RESUMED.value if is_certain else self.cause or Cause.UNOBSERVED.value
        self.close()

    def close(self) -> None:
        """Stop watching for reads, without a conclusion."""
        reads = self._reads
        self._reads = None
        if reads is not None:
            reads.close()
