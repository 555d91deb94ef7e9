"""Limits the unsent data of a TCP connection in proportion to its recent speed.

Otherwise a slow connection accepts minutes of data at once. It then seems first fast and later stalled, and keeps
sending after its writer has paused. Data in flight does not count (`tcp_notsent_lowat` in Linux's ip-sysctl.rst), so a
long link stays full.
"""

import math
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass

SECONDS = 0.125  # one write and the kernel's queue last this long, which covers a late wakeup on a busy machine
BYTES_MIN, BYTES_MAX = 16 << 10, 1 << 30  # one TLS record; the option is a C int
# conda-forge's Python, which the bundle has, is built with the headers of Linux 3.10. 25 is from linux/tcp.h.
NOTSENT_LOWAT = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else None)


@dataclass(slots=True)
class SendQueue:
    recent_bytes: float = 0.0  # the writer adds what it has sent; the count decays within about a second
    _limited_at: float = 0.0

    def limit(self, sock: socket.socket) -> int:
        """Adapt the kernel's queue, and return the most that the next write should have."""
        now = time.monotonic()
        self.recent_bytes *= math.exp(self._limited_at - now)
        self._limited_at = now
        size_bytes = min(BYTES_MAX, max(BYTES_MIN, int(self.recent_bytes * SECONDS)))
        if NOTSENT_LOWAT is not None:
            with suppress(OSError):
                sock.setsockopt(socket.IPPROTO_TCP, NOTSENT_LOWAT, size_bytes)
        return size_bytes
