"""Suppresses tracebacks from daemon threads while the process exits."""

import threading


def ignore_daemon_errors_at_exit() -> None:
    """Report a daemon thread's uncaught exception only while the main thread runs.

    Daemon threads keep running during the `atexit` handlers, which close what those threads use. The exit status is
    already set by then.
    """
    report = threading.excepthook

    def report_unless_exiting(failure: threading.ExceptHookArgs) -> None:
        if threading.main_thread().is_alive() or not threading.current_thread().daemon:
            report(failure)

    threading.excepthook = report_unless_exiting
