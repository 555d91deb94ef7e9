"""Raises and restores the time for which logind lets the agent delay a shutdown (logind.conf(5)). Both need root."""

import os
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.base.host.init_system import STOP_SECONDS, is_online
from node.commands.workflows.systemctl import run
from storage import presence

# The drop-in with the last name wins. The Ansible role writes the same files.
DROP_IN = Path("/etc/systemd/logind.conf.d/00-spore.conf")  # yields to a later program, such as the kubelet
OVERRIDE = DROP_IN.with_name("zz-spore.conf")  # beats a lower limit, such as that of Ubuntu's unattended-upgrades
DEFAULT_MICROSECONDS = 5_000_000  # logind's limit if no file sets one
TEXT = f"# Lets spore upload new data before a shutdown.\n[Login]\nInhibitDelayMaxSec={STOP_SECONDS:g}\n"
LOGIND = ("org.freedesktop.login1", "/org/freedesktop/login1", "org.freedesktop.login1.Manager")
RELOAD = ("systemctl", "kill", "--signal=HUP", "systemd-logind.service")  # a restart can end a desktop session


def raise_limit() -> None:
    """Raise the limit unless it is high enough, and say so. Raises OSError."""
    if os.geteuid() or not is_online():
        return
    reply = run("busctl", "get-property", *LOGIND, "InhibitDelayMaxUSec").stdout
    microseconds = int(reply.removeprefix("t ") or 0)
    if microseconds >= STOP_SECONDS * 1e6:
        return
    is_set_by_others = microseconds != DEFAULT_MICROSECONDS or presence.exists(DROP_IN)
    file = OVERRIDE if is_set_by_others else DROP_IN
    file.parent.mkdir(exist_ok=True)
    replace_file(file, TEXT.encode(), mode=0o644)
    run(*RELOAD)
    print(f"{file} now lets spore delay a shutdown by up to {STOP_SECONDS:g} s; `spore service remove` undoes that")


def restore_limit() -> None:
    """Undo `raise_limit`, unless another agent has a lock. Raises OSError."""
    files = [file for file in (DROP_IN, OVERRIDE) if os.path.exists(file)]
    if os.geteuid() or not is_online() or not files:
        return
    if '"spore"' in run("busctl", "call", *LOGIND, "ListInhibitors").stdout:
        print(f"{files[-1]} stays, because an agent uses it; stop that agent, and run `spore service remove`")
        return
    for file in files:
        file.unlink()
        print(f"{file} is removed")
    run(*RELOAD)
