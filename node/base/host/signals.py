"""Changes the signal mask of one thread for the duration of a `with` block."""

import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager


@contextmanager
def masked(numbers: Iterable[int], how: int = signal.SIG_BLOCK) -> Iterator[None]:
    """Block some signals, or unblock them with `SIG_UNBLOCK`. New threads and processes inherit the mask."""
    before = signal.pthread_sigmask(how, numbers)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
