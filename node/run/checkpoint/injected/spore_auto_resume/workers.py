"""Keeps a data loader's workers alive after SIGTERM, until their trainer has saved.

torchrun signals each rank's whole process group, and Slurm every process. A worker would die at once, and the trainer
would raise in the middle of its step (torch/utils/data/_utils/signal_handling.py).
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from .attempt import attempt_file

POLL_SECONDS = 0.05


def _marker(pid: int | None) -> Path:
    return attempt_file(f"training-{pid}")


@contextmanager
def protected() -> Iterator[None]:
    """Delay SIGTERM in the workers that this process starts, until the end of the block or of this process."""
    with suppress(OSError):
        _marker(os.getpid()).touch()
    try:
        yield
    finally:
        with suppress(OSError):
            _marker(os.getpid()).unlink()


def patch(module: Any) -> None:
    """Wrap the function that a worker calls first, whether forked or spawned (`_worker_loop` in _utils/worker.py)."""
    original = module._set_worker_signal_handlers

    def set_handlers() -> None:
        original()
        parent = multiprocessing.parent_process()
        if parent is not None and os.path.exists(_marker(parent.pid)):
            _delay_sigterm(_marker(parent.pid))

    module._set_worker_signal_handlers = set_handlers


def _delay_sigterm(marker: Path) -> None:
    worker = os.getpid()
    parent = os.getppid()

    def exit_after_the_trainer() -> None:
        while os.getpid() == worker and os.getppid() == parent and marker.exists():
            time.sleep(POLL_SECONDS)
        os._exit(0)  # as torch's own handler does when the loader ends a worker

    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=exit_after_the_trainer, daemon=True).start())
