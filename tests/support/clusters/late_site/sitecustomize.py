"""Delays some results of an agent's threads, as a busy machine does. See tests/support/clusters/late_threads.py.

The work is done on time, so a late result describes the past. Python imports this file at its start. The fork server
becomes an agent only later, so each result checks again whether this process is one.
"""

import os
import sys

VARIABLE = "LATE_THREADS"  # "SEED SHARE SECONDS"


def install(seed: str, share: float, seconds_max: float) -> None:
    import functools
    import random
    import threading
    import time
    from asyncio import BaseEventLoop, _get_running_loop
    from concurrent.futures import Future

    @functools.cache
    def generator_of(node: str) -> random.Random:
        return random.Random(f"{seed} {node}")

    def delay() -> None:
        is_worker = threading.current_thread() is not threading.main_thread() and _get_running_loop() is None
        if not is_worker or sys.argv[1:2] != ["agent"]:
            return
        generator = generator_of(os.path.basename(sys.argv[-1]))
        if generator.random() < share:
            time.sleep(generator.uniform(0, seconds_max))

    def delayed(hand_over):
        @functools.wraps(hand_over)
        def late(*arguments, **options):
            if getattr(handing_over, "is_active", False):  # a future's callback wakes the event loop
                return hand_over(*arguments, **options)
            delay()
            handing_over.is_active = True
            try:
                return hand_over(*arguments, **options)
            finally:
                handing_over.is_active = False

        return late

    handing_over = threading.local()
    Future.set_result = delayed(Future.set_result)
    Future.set_exception = delayed(Future.set_exception)
    BaseEventLoop.call_soon_threadsafe = delayed(BaseEventLoop.call_soon_threadsafe)


if VARIABLE in os.environ and {"agent", "tests.support.clusters.forkserver"} & {*getattr(sys, "orig_argv", ())}:
    _seed, _share, _seconds = os.environ[VARIABLE].split()
    install(_seed, float(_share), float(_seconds))
