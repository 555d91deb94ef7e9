"""A client of systemd-logind, which announces a shutdown and delays it while a program holds a lock.

See org.freedesktop.login1(5) and https://systemd.io/INHIBITOR_LOCKS/. Only this module imports jeepney.
"""

import os
from collections import deque
from contextlib import suppress
from typing import Any, BinaryIO

from jeepney import DBusAddress, DBusErrorResponse, MatchRule, MessageType, Properties, message_bus, new_method_call
from jeepney.io.blocking import open_dbus_connection

MANAGER = DBusAddress("/org/freedesktop/login1", "org.freedesktop.login1", "org.freedesktop.login1.Manager")
ANSWER_SECONDS = 25.0  # the usual timeout of D-Bus; a call may have to start logind and polkit
FAILURES = (OSError, ValueError, RuntimeError, DBusErrorResponse)  # jeepney raises the middle two while it connects


class Logind:
    """A connection for one thread, which outlasts a restart of logind. Methods raise one of `FAILURES`."""

    def __init__(self) -> None:
        self._bus = open_dbus_connection("SYSTEM", enable_fds=True, auth_timeout=ANSWER_SECONDS)
        self._announcements: deque[object] = deque(maxlen=1)
        rule = MatchRule(type="signal", interface=MANAGER.interface, member="PrepareForShutdown")
        self._bus.filter(rule, queue=self._announcements)
        self._call(message_bus.AddMatch(rule))

    def close(self) -> None:
        self._bus.close()

    def await_announcement(self, seconds: float) -> None:
        """Wait until a shutdown may have begun or failed. Any user can send that signal, so it proves nothing."""
        with suppress(TimeoutError):
            self._bus.recv_until_filtered(self._announcements, timeout=seconds)

    def is_shutting_down(self) -> bool:
        return bool(self._property("PreparingForShutdown"))

    def delay_seconds(self) -> float:
        """Return how long a lock can delay a shutdown."""
        return self._property("InhibitDelayMaxUSec") / 1e6

    def lock(self) -> BinaryIO | None:
        """Delay shutdowns until the returned file is closed or this process dies. Returns None if logind refuses."""
        request = new_method_call(MANAGER, "Inhibit", "ssss", ("shutdown", "spore", "uploading new data", "delay"))
        try:
            lock: BinaryIO = self._call(request)[0].to_file("wb")
        except DBusErrorResponse:
            return None
        os.set_inheritable(lock.fileno(), False)
        return lock

    def _property(self, name: str) -> int:
        _signature, value = self._call(Properties(MANAGER).get(name))[0]
        return int(value)

    def _call(self, message: object) -> Any:
        reply = self._bus.send_and_get_reply(message, timeout=ANSWER_SECONDS)
        if reply.header.message_type is MessageType.error:
            raise DBusErrorResponse(reply)
        return reply.body
