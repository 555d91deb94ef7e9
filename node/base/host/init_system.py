"""Tells whether systemd manages this machine and this process, and what its shutdown does."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

from storage import presence

BOOTED = Path("/run/systemd/system")  # exists if the machine was booted with systemd: sd_booted(3)
CGROUPS = Path("/proc/self/cgroup")
ROOT_SLICE = "user-0"  # systemd stops the sessions of all other users before the network
STOP_SECONDS = 90.0  # systemd's default between SIGTERM and SIGKILL: systemd-system.conf(5)
ANSWER_SECONDS = 1.0  # the final flush waits for this answer


def is_online() -> bool:
    """Whether systemd runs, and may be contacted. https://systemd.io/ENVIRONMENT/ defines the variable."""
    return presence.is_dir(BOOTED) and os.environ.get("SYSTEMD_OFFLINE") != "1"


def is_in_login_session(user_slice: str = "") -> bool:
    """Whether this process is in a session's scope, all of whose processes get SIGTERM and SIGHUP at a shutdown."""
    with suppress(OSError):
        return f"{user_slice}.slice/session-".encode() in CGROUPS.read_bytes()
    return False


def is_rebooting() -> bool:
    """Whether systemd is certainly stopping its units for a reboot. logind says so only since version 255."""
    with suppress(OSError, subprocess.SubprocessError):
        return b"reboot.target" in subprocess.check_output(["systemctl", "list-jobs", "--full"], timeout=ANSWER_SECONDS)
    return False
