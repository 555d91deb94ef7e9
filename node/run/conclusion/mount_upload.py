"""Waits until a mount that caches writes has uploaded the directory of `--to`."""

import time
from collections.abc import Callable
from pathlib import Path

from node.objectstore.volumes import WriteCache, unobserved
from node.run.conclusion.flush import PROGRESS_BYTES, STEP_SECONDS
from node.run.messages import say
from protocol.errors import Reason

POLL_SECONDS = 0.5
RETRY_FACTOR = 2  # beyond this multiple of the unsent bytes, rclone's writes are failing uploads or other programs'


def await_upload(root: Path, patience_seconds: float, seconds_left: Callable[[], float]) -> Reason:
    """Return NO_REASON once all that was written before this call is uploaded, and otherwise why it is not.

    The wait ends after `patience_seconds` without progress, or when no seconds are left. Later writes do not count,
    because a lease is renewed too often to be uploaded, and other runs may use the directory.
    """
    try:
        return _wait(WriteCache.find(root), patience_seconds, seconds_left)
    except OSError as error:
        return unobserved(root, error)


def _wait(cache: WriteCache, patience_seconds: float, seconds_left: Callable[[], float]) -> Reason:
    began = time.time()
    unsent = cache.unsent(began)
    if unsent:
        say(f"waiting, because {cache.why_unsafe(unsent)}")
    idle_bytes = PROGRESS_BYTES * patience_seconds / STEP_SECONDS  # rclone also writes the lease and its log
    counted_bytes = cache.written_bytes()
    counted_bytes_max = counted_bytes + RETRY_FACTOR * sum(unsent.values())
    give_up_at = time.monotonic() + patience_seconds
    while unsent and time.monotonic() < give_up_at and seconds_left() > POLL_SECONDS:
        time.sleep(POLL_SECONDS)
        files_before = len(unsent)
        unsent = cache.unsent(began)
        written_bytes = min(cache.written_bytes(), counted_bytes_max)
        if len(unsent) < files_before or written_bytes > counted_bytes + idle_bytes:
            counted_bytes = written_bytes
            give_up_at = time.monotonic() + patience_seconds
    return cache.why_unsafe(unsent)
