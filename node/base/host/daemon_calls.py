"""Runs blocking calls in daemon threads, which do not delay the exit."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def start_thread(name: str, work: Callable[..., object], *arguments: object) -> threading.Thread:
    """Call `work` in a new daemon thread. Raises RuntimeError at the host's limit of threads."""
    thread = threading.Thread(target=work, args=arguments, name=name, daemon=True)
    thread.start()
    return thread


def start_call[T](name: str, work: Callable[..., T], *arguments: object) -> Future[T]:
    """Call `work` in a new daemon thread. An executor would queue it behind hung calls, and delay the exit."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work(*arguments))
        except BaseException as error:  # `result` raises it again
            future.set_exception(error)

    start_thread(name, run)
    return future


def finishes_within(seconds: float, name: str, work: Callable[..., object], *arguments: object) -> bool:
    """Call `work` in a new daemon thread, and return whether it ends in time. Otherwise it keeps running."""
    thread = start_thread(name, work, *arguments)
    thread.join(seconds)
    return not thread.is_alive()
