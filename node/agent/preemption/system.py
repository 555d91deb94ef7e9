"""Reports the system's shutdown as a notice, and holds the lock that delays it.

Until the lock is released, systemd stops nothing: login sessions, SSH tunnels and VPNs stay up.
"""

import shutil
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

from node.agent.preemption.notice import PollResult, PreemptionNotice
from node.base.host.init_system import ROOT_SLICE, STOP_SECONDS, is_in_login_session
from protocol import shell

if TYPE_CHECKING:
    from node.base.host.logind import Logind

SOURCE = "shutdown"
POWER_SECONDS = {"gcp": 30.0, "nebius": 60.0}  # these providers preempt with a shutdown, and then cut the power
WITH_EARLIER_NOTICE = ("aws", "azure")  # a preemption's flush ends before the shutdown begins
NEEDED_SECONDS_MIN = 25.0  # for a save and its upload; the default `flush_seconds` suits containers
WAIT_SECONDS = 2.0  # between readings of logind's settings; an announcement ends the wait
ROOT_SESSION = (
    "the agent is in root's login session, so a shutdown that bypasses logind can stop the network before the final "
    "flush; start spore as another user, or in a system unit as `spore service install` does"
)


@dataclass(slots=True)
class SystemShutdown:
    """A source of notices. Any thread may call the methods other than `poll`."""

    provider: str
    notice_seconds: Callable[[], float] = lambda: STOP_SECONDS
    interval_seconds: float = 0.05
    _delay_seconds: float | None = None  # None until the first poll, and 0 without a lock
    _logind: Logind | None = None
    _lock: BinaryIO | None = None
    _notice: PreemptionNotice | None = None

    def poll(self) -> PollResult:
        """Wait briefly for a change. A failure keeps the notice, because logind exits during the shutdown."""
        from node.base.host import logind

        try:
            if self._logind is None:
                self._logind = logind.Logind()
            else:
                self._logind.await_announcement(WAIT_SECONDS)
            self._read(self._logind)
        except logind.FAILURES:
            if self._logind is not None:
                self._logind.close()
            self._logind = None
            self._delay_seconds = 0.0
            self.release()  # nobody would release it at a shutdown
            time.sleep(WAIT_SECONDS)
        return PollResult(self._notice)

    def _read(self, logind: Logind) -> None:
        if not logind.is_shutting_down():
            self._notice = None
            self._lock = self._lock or logind.lock()
            self._delay_seconds = logind.delay_seconds() if self._lock else 0.0
        elif self._notice is None:
            # The end of the delay is not the deadline: the upload continues while systemd stops the units.
            self._notice = PreemptionNotice(time.time() + self.notice_seconds(), "the system is shutting down")

    def release(self) -> None:
        """Let the shutdown proceed. If it is cancelled, `poll` takes a new lock."""
        lock, self._lock = self._lock, None
        if lock is not None:
            lock.close()

    def has_not_begun(self) -> bool:
        """Whether logind confirms that no shutdown is in progress."""
        return self._logind is not None and self._notice is None

    def warning(self, flush_seconds: float) -> str:
        """Return "CAUSE; REMEDY" if a shutdown would cut the flush short, and otherwise ""."""
        needed = min(POWER_SECONDS.get(self.provider, STOP_SECONDS), max(NEEDED_SECONDS_MIN, flush_seconds))
        delay = self._delay_seconds
        if delay is None or self.provider in WITH_EARLIER_NOTICE:
            return ""
        if delay >= needed:
            return ROOT_SESSION if self.provider in POWER_SECONDS and is_in_login_session(ROOT_SLICE) else ""
        program = shutil.which(f"{sys.prefix}/bin/spore") or shutil.which("spore") or "spore"  # sudo resets the PATH
        remedy_command = shell.command("sudo", program, "service", "delay")
        remedy = f"run `{remedy_command}`"
        if not delay:
            remedy = f"logind grants no delay lock, so install D-Bus and polkit, and {remedy}"
        return f"a shutdown waits only {delay:g} s for the final flush, which may need {needed:g} s; {remedy}"
