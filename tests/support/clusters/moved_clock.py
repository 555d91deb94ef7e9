"""Lets days pass for running processes: for their timers, their TLS library and the times of their files.

tests/stress/blackbox/wrong_clock changes only Python's wall clock, so OpenSSL would reject each later certificate.
libfaketime either leaves file times alone, so that a new save looks weeks old, or changes those of all files with each
jump.
"""

import os
import struct
import subprocess
import time
from pathlib import Path

from tests.support.clusters.agents import tool

COUNT = struct.Struct("q")
JUMP = struct.Struct("qq")  # the real time in nanoseconds, and the sum of all jumps in seconds
JUMPS_MAX = 10_000  # the processes map the file once, so it cannot grow


class MovedClock:
    """The clock of all processes that have `env`. The test's own clock stays right."""

    def __init__(self, directory: Path) -> None:
        self.ahead_seconds = 0
        self._count = 0
        self._jumps = directory / "jumps"
        self._jumps.write_bytes(bytes(COUNT.size + JUMPS_MAX * JUMP.size))
        library = directory / "moved_clock.so"
        source = Path(__file__).with_suffix(".c")
        options = ["-shared", "-fPIC", f'-DJUMPS_PATH="{self._jumps}"']
        subprocess.run([tool("cc"), *options, "-o", library, source], check=True)
        self.env = {"LD_PRELOAD": str(library)}

    def advance(self, seconds: int) -> None:
        assert seconds > 0
        self._jump(seconds)

    def begin_at(self, unix_seconds: int) -> None:
        """Set the wall clock, also to the past. Call this before any process starts."""
        assert not self._count
        self._jump(unix_seconds - int(time.time()))

    def _jump(self, seconds: int) -> None:
        assert self._count < JUMPS_MAX
        self.ahead_seconds += seconds
        with self._jumps.open("r+b") as file:
            jump = JUMP.pack(time.time_ns(), self.ahead_seconds)
            os.pwrite(file.fileno(), jump, COUNT.size + self._count * JUMP.size)
            self._count += 1
            os.pwrite(file.fileno(), COUNT.pack(self._count), 0)
