"""Measures one Python process for uncovered.py, which has each interpreter run this file at its start.

coverage.py saves only when a process exits, and tests kill most agents. Its `save` also drops the branches that other
threads take meanwhile. A thread therefore appends the tracer's new branches to a file, and never clears them.
"""

# Functions are imported by name, because tests patch these modules.
import _thread
import atexit
import marshal
import os
import signal
from contextlib import suppress
from io import FileIO
from os import getpid
from time import sleep, time_ns

from coverage import Coverage

SAVE_SECONDS = 0.25  # SIGKILL loses the branches that a process first took within this time


class Recorder:
    def __init__(self, folder, patterns):
        coverage = Coverage(data_file=None, config_file=False, branch=True, include=patterns)
        coverage.set_option("run:core", "ctrace")
        coverage.set_option("run:disable_warnings", ["already-imported", "trace-changed"])
        coverage.start()
        atexit.unregister(coverage._atexit)
        self._folder = folder
        self._taken = coverage._collector.data  # the packed branches of each file
        self._saved = {}

    def start_saving(self):
        """Start the thread. It is unknown to `threading` and receives no signals, so that the program is unaffected."""
        self._path = f"{self._folder}/{getpid()}-{time_ns()}.branches"
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        _thread.start_new_thread(self._keep_saving, ())
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _keep_saving(self):
        while True:
            sleep(SAVE_SECONDS)
            self.save()

    def save(self):
        files = self._taken.copy().items()
        grown = {file: taken.copy() for file, taken in files if len(taken) > len(self._saved.get(file, ()))}
        if not grown:
            return
        new = {file: taken.difference(self._saved.get(file, ())) for file, taken in grown.items()}
        with suppress(OSError), FileIO(self._path, "a") as output:  # the process may have dropped its privileges
            output.write(marshal.dumps(new))
            self._saved.update(grown)

    def saving_before(self, function):
        def call(*arguments):
            self.save()
            return function(*arguments)

        return call


def start(folder, *patterns):
    recorder = Recorder(folder, patterns)
    recorder.start_saving()
    os.register_at_fork(before=recorder.save, after_in_child=recorder.start_saving)
    atexit.register(recorder.save)
    for name in ("_exit", "execv", "execve"):
        setattr(os, name, recorder.saving_before(getattr(os, name)))


start(*os.environ["TEST_COVERAGE"].split(os.pathsep))
