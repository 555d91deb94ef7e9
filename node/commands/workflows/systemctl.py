"""Finds the systemd unit of a data directory, and runs `systemctl` and `journalctl` for it."""

import os
import subprocess
from pathlib import Path

from node.base.host.init_system import BOOTED
from node.base.ipc.errors import CommandError
from node.commands.workflows.systemd_unit import Unit, units_of
from protocol import shell
from protocol.errors import Code
from storage import presence

LOG_LINES = 5
ERROR_PREFIX = "spore agent: "  # prefix of the error line of an agent that fails to start


def is_booted() -> bool:
    return presence.is_dir(BOOTED)


def installed_unit(directory: Path) -> Unit | None:
    """Return the unit that runs this data directory's agent, if there is one and systemd is running."""
    return next(units_of(directory), None) if is_booted() else None


def control(unit: Unit, verb: str, *options: str) -> None:
    """Start, stop, kill or reload the unit. Raises CommandError."""
    done = run("systemctl", *unit.scope, "--no-ask-password", verb, *options, unit.path.name)
    if not done.returncode:
        return
    if unit.system and os.geteuid():
        remedy = shell.command("sudo", "systemctl", verb, unit.name)
        message = f"the agent runs as the system unit {unit.path.name}; run `{remedy}`"
        raise CommandError(message, code=Code.PERMISSION_DENIED)
    if verb == "start" and (why := startup_error(unit)):
        raise CommandError(f"the agent does not start: {why}", code=Code.STARTUP_FAILED)
    message = f"systemd could not {verb} {unit.path.name}: {done.stderr.strip()}; see `{journal(unit)}`"
    raise CommandError(message, code=Code.PROGRAM_FAILED)


def startup_error(unit: Unit) -> str:
    """Return the error of an agent that just failed to start, or "" if the journal has none."""
    lines = run("journalctl", *unit.scope, "-u", unit.path.name, "-o", "cat", "-n", "20").stdout.splitlines()
    errors = [line.removeprefix(ERROR_PREFIX) for line in lines[-LOG_LINES:] if line.startswith(ERROR_PREFIX)]
    return errors[-1] if errors else ""


def journal(unit: Unit) -> str:
    return shell.command("journalctl", *unit.scope, "-u", unit.name)


def main_process(unit: Unit) -> int:
    """Return the PID of the unit's agent, or 0 if the unit is not running or cannot be queried."""
    value = run("systemctl", *unit.scope, "show", "--property=MainPID", "--value", unit.path.name).stdout.strip()
    return int(value) if value.isdecimal() else 0


def systemctl(unit: Unit, *words: str) -> str:
    done = run("systemctl", *unit.scope, *words)
    if done.returncode:
        message = f"`{shell.command('systemctl', *unit.scope, *words)}` failed: {done.stderr}"
        raise CommandError(message, code=Code.PROGRAM_FAILED)
    return done.stdout.strip()


def run(*command: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return subprocess.CompletedProcess(command, 127, "", f"there is no {command[0]}")
