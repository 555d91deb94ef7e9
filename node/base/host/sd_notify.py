"""Implements systemd's notification protocol, sd_notify(3).

Each message is one datagram of `KEY=value` lines to the socket in NOTIFY_SOCKET (a path, or `@name` in the abstract
namespace). Without that variable, all calls do nothing. A send failure is logged once and never stops the agent.
"""

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Mapping

log = logging.getLogger(__name__)

SEND_SECONDS_MAX = 1.0  # the longest that an unresponsive service manager may block the event loop


class Notifier:
    """Sends notifications to the service manager that the environment names. A status must be one line."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._environment = environment
        address = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + address[1:] if address.startswith("@") else address
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)  # now, because descriptors may run out
        self._socket.settimeout(SEND_SECONDS_MAX)
        self._has_failed = False

    def close(self) -> None:
        self._socket.close()

    def ready(self, status: str = "") -> None:
        """Report that start-up or a reload has finished."""
        self._send(f"READY=1\nSTATUS={status}" if status else "READY=1")

    def stopping(self, status: str) -> None:
        self._send(f"STOPPING=1\nSTATUS={status}")

    def reloading(self) -> None:
        """Report the start of a reload, which `ready` ends. systemd orders the two by their monotonic time."""
        self._send(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")

    def extend_timeout(self, seconds: float) -> None:
        """Ask for this much more time to start or stop, counted from now."""
        self._send(f"EXTEND_TIMEOUT_USEC={round(seconds * 1_000_000)}")

    async def keep_watchdog(self, alive: Callable[[], bool]) -> None:
        """Send keep-alives while `alive()` is true. Returns at once unless a watchdog watches this process.

        It runs on the agent's event loop on purpose: if the loop hangs, the keep-alives stop.
        """
        limit_usec = self._environment.get("WATCHDOG_USEC", "")
        is_watched = self._environment.get("WATCHDOG_PID", "") in ("", str(os.getpid()))
        if not (is_watched and limit_usec.isdecimal() and int(limit_usec)):
            return
        interval_seconds = int(limit_usec) / 1_000_000 / 2  # half the limit, as sd_watchdog_enabled(3) advises
        while True:
            if alive():
                self._send("WATCHDOG=1")
            await asyncio.sleep(interval_seconds)

    def _send(self, message: str) -> None:
        if not self._address:
            return
        try:
            self._socket.sendto(message.encode(), self._address)
            self._has_failed = False
        except OSError as error:
            if not self._has_failed:
                log.warning("could not notify systemd: %s; check NOTIFY_SOCKET and NotifyAccess", error)
            self._has_failed = True
