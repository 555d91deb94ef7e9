"""Implements systemd's notification protocol, sd_notify(3), with the standard library.

Each message is one datagram of `KEY=value` lines to the socket in NOTIFY_SOCKET (a path, or `@name` in the abstract
namespace). Without that variable, all calls do nothing. A send failure is logged once and never stops the agent.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import time
from collections.abc import Callable, Mapping
from types import TracebackType

log = logging.getLogger(__name__)

STATUS_CHARACTERS_MAX = 512  # one line of `systemctl status`; systemd drops datagrams above 4 KiB
SEND_SECONDS_MAX = 1.0  # the longest that an unresponsive service manager may block the event loop


class Notifier:
    """Sends notifications to the service manager. Use it only from the event loop's thread."""

    def __init__(self, address: str = "", *, watchdog_seconds: float | None = None) -> None:
        self._address = _socket_address(address)
        self._socket: socket.socket | None = None
        self._complained = False
        self.watchdog_seconds = watchdog_seconds  # the limit that systemd enforces; None without a watchdog
        if self._address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.settimeout(SEND_SECONDS_MAX)

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> Notifier:
        """Build a notifier from systemd's variables. Without them, it sends nothing."""
        return cls(environment.get("NOTIFY_SOCKET", ""), watchdog_seconds=_watchdog_limit(environment))

    @property
    def enabled(self) -> bool:
        return self._socket is not None

    @property
    def watchdog_interval_seconds(self) -> float | None:
        """Half the enforced limit, as sd_watchdog_enabled(3) advises; None without a watchdog."""
        return None if self.watchdog_seconds is None else self.watchdog_seconds / 2

    def ready(self, status: str = "") -> bool:
        """Report that start-up or a reload has finished."""
        return self._send("READY=1", *_status_line(status))

    def stopping(self, status: str = "") -> bool:
        return self._send("STOPPING=1", *_status_line(status))

    def reloading(self) -> bool:
        """Report the start of a reload, which `ready` ends. systemd orders the two by their monotonic time."""
        now_usec = time.clock_gettime_ns(time.CLOCK_MONOTONIC) // 1000
        return self._send("RELOADING=1", f"MONOTONIC_USEC={now_usec}")

    def status(self, text: str) -> bool:
        """Set the line that `systemctl status` shows."""
        return self._send(*(_status_line(text) or ("STATUS=",)))

    def watchdog(self) -> bool:
        """Send a keep-alive, which is due at least every `watchdog_interval_seconds`."""
        return self._send("WATCHDOG=1")

    def extend_timeout(self, seconds: float) -> bool:
        """Ask for this much more time to start or stop, counted from now."""
        return self._send(f"EXTEND_TIMEOUT_USEC={max(0, round(seconds * 1_000_000))}")

    async def keep_watchdog(self, alive: Callable[[], bool]) -> None:
        """Send keep-alives while `alive()` is true. Returns at once without a watchdog.

        It runs on the agent's event loop on purpose: if the loop hangs, the keep-alives stop.
        """
        interval_seconds = self.watchdog_interval_seconds
        while self.enabled and interval_seconds is not None:
            if alive():
                self.watchdog()
            await asyncio.sleep(interval_seconds)

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def __enter__(self) -> Notifier:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _send(self, *lines: str) -> bool:
        """Send one datagram, and return whether that succeeded."""
        if self._socket is None:
            return False
        try:
            self._socket.sendto("\n".join(lines).encode(), self._address)
        except OSError as error:
            self._complain(error)
            return False
        self._complained = False
        return True

    def _complain(self, error: OSError) -> None:
        if not self._complained:
            log.warning("could not notify systemd: %s; check NOTIFY_SOCKET and NotifyAccess", error)
        self._complained = True


def _socket_address(address: str) -> str:
    """Return the address for `sendto`, or "" if it is missing or unsupported."""
    if not address:
        return ""
    if address.startswith("@"):
        return "\0" + address[1:]  # abstract addresses begin with NUL
    if address.startswith("/"):
        return address
    log.warning("NOTIFY_SOCKET=%.80r is neither a path nor @name; systemd notifications are disabled", address)
    return ""


def _watchdog_limit(environment: Mapping[str, str]) -> float | None:
    """Return WATCHDOG_USEC in seconds, if WATCHDOG_PID is absent or names this process."""
    watched, limit_usec = environment.get("WATCHDOG_PID", ""), environment.get("WATCHDOG_USEC", "")
    if watched and watched != str(os.getpid()):
        return None
    if not (limit_usec.isascii() and limit_usec.isdigit() and int(limit_usec) > 0):
        return None
    return int(limit_usec) / 1_000_000


def _status_line(text: str) -> tuple[str, ...]:
    """Format a status as one line, because a line break would begin a new assignment."""
    line = " ".join(text.split())[:STATUS_CHARACTERS_MAX]
    return (f"STATUS={line}",) if line else ()
