"""Installs and removes the agent's systemd unit, for `spore service`."""

import os
import sys
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.base.host.interpreter import python_running
from node.base.ipc.address import FOLDER_VARIABLE, user_name
from node.base.ipc.client import Client
from node.base.ipc.errors import EXIT_USAGE, AgentStartingError, CommandError, NoAgentError
from node.commands.workflows import shutdown_delay
from node.commands.workflows.background import ANSWER_SECONDS, process_of, started_here
from node.commands.workflows.lifecycle import AGENT_VARIABLES, stop_agent
from node.commands.workflows.systemctl import is_booted, journal, main_process, run, startup_error, systemctl
from node.commands.workflows.systemd_unit import Unit
from protocol import shell
from protocol.errors import Code
from storage import presence


def text_of(unit: Unit, directory: Path) -> str:
    if not presence.is_dir(directory / "identity"):
        message = f"there is no node at {directory}; pass --dir, or create one with `spore init` or `spore join`"
        raise CommandError(message, EXIT_USAGE)
    return unit.text(directory, _command())


def _command() -> list[str]:
    """Return the command that runs this installation: the `spore` script if that is running, else `python -m`."""
    program = Path(sys.argv[0])
    return (
        [os.path.abspath(program)]
        if program.name == "spore" and presence.is_file(program)
        else python_running("node.cli")
    )


def install(unit: Unit, directory: Path) -> None:
    """Write, enable and start the unit. An existing unit is rewritten and restarted, as an upgrade requires."""
    text = text_of(unit, directory)
    _require_manager(unit)
    if not unit.system and directory.stat().st_uid != os.geteuid():
        raise CommandError(f"{directory} belongs to another user; run this as that user, or use --system", EXIT_USAGE)
    if (other := unit.made_for()) not in (None, directory):
        raise CommandError(f"{unit.path} runs the node at {other}; remove it, or give another --name", EXIT_USAGE)
    running = _running_outside(unit, directory)
    unit.path.parent.mkdir(parents=True, exist_ok=True)
    replace_file(unit.path, text.encode(), mode=0o644)
    systemctl(unit, "daemon-reload")
    systemctl(unit, "enable", unit.path.name)
    shutdown_delay.raise_limit()
    if running:
        print(f"stopping the running agent, process {running}", flush=True)
        stop_agent(directory)
    if run("systemctl", *unit.scope, "restart", unit.path.name).returncode:
        why = f"{error}; then install it again" if (error := startup_error(unit)) else f"`{journal(unit)}` says why"
        raise CommandError(f"{unit.path} is written, but the agent does not start: {why}", code=Code.STARTUP_FAILED)
    print(f"the agent of {directory} runs as {unit.path}")
    print(_enable_linger(unit))
    print(f"to see its log: `{journal(unit)}`; to remove it: `{_removal(unit)}`")
    if stated := sorted(name for name in os.environ if name.startswith(AGENT_VARIABLES) and name != FOLDER_VARIABLE):
        print(f"the unit does not inherit {', '.join(stated)} from this shell: set them in {unit.environment}")


def allow_delay() -> None:
    """Let the agents of all users delay a shutdown, without installing a unit."""
    if os.geteuid() or not is_booted():
        raise CommandError("`service delay` needs root, on a machine that runs systemd", EXIT_USAGE)
    shutdown_delay.raise_limit()


def remove(unit: Unit) -> None:
    if (directory := unit.made_for()) is None:
        other = Unit(unit.name, not unit.system)
        there = f"; there is {other.path}: `{_removal(other)}`" if os.path.exists(other.path) else ""
        print(f"there is no {unit.path}{there}")
        return
    _require_manager(unit)
    systemctl(unit, "disable", "--now", unit.path.name)
    unsafe = systemctl(unit, "show", "--property=Result", "--value", unit.path.name) != "success"
    unit.path.unlink()
    systemctl(unit, "daemon-reload")
    run("systemctl", *unit.scope, "reset-failed", unit.path.name)  # fails harmlessly if the unit has no failed state
    print(f"the agent is stopped and {unit.path} removed; {directory} is unchanged")
    if unsafe:
        print(f"the agent did not exit cleanly, so some data may not be replicated: see `{journal(unit)}`")


def _require_manager(unit: Unit) -> None:
    if not is_booted():
        raise CommandError(
            "systemd is not running, as in most containers; use `spore start`, or `spore agent` as the entry point",
            EXIT_USAGE,
        )
    if unit.system and os.geteuid():
        raise CommandError("a system unit needs root; use sudo and --dir, or --user", EXIT_USAGE)
    if not unit.system and run("systemctl", "--user", "show-environment").returncode:
        raise CommandError(
            "this session has no systemd user manager, as after su or sudo; log in as this user, or use sudo "
            "with --system and --dir",
            EXIT_USAGE,
        )


def _running_outside(unit: Unit, directory: Path) -> int:
    """Return the PID of an agent that `--start` left running, or 0.

    Raises CommandError for any other agent outside this unit, because its supervisor might restart it.
    """
    try:
        with Client(directory, ANSWER_SECONDS) as client:
            process = process_of(client)
    except AgentStartingError:
        raise
    except NoAgentError:
        return 0
    if main_process(unit) == process:
        return 0
    if not started_here(directory, process):
        raise CommandError(f"an agent runs at {directory} already, as process {process}; stop it first", EXIT_USAGE)
    return process


def _enable_linger(unit: Unit) -> str:
    """Describe when the unit runs. A user unit stops at logout, so try to enable lingering (loginctl(1))."""
    user = user_name(os.geteuid())
    if unit.system or presence.exists(Path("/var/lib/systemd/linger", user)):
        return "it starts at every boot, and restarts if it exits"
    if not run("loginctl", "--no-ask-password", "enable-linger", user).returncode:
        return "it starts at every boot, and restarts if it exits: `loginctl enable-linger` is now on for you"
    remedy = shell.command("sudo", "loginctl", "enable-linger", user)
    return f"IT STOPS WHEN YOU LOG OUT, until you run `{remedy}`"


def _removal(unit: Unit) -> str:
    """Return the command with which the current user removes a unit."""
    words = ["spore", "service", "remove"]
    is_root = os.geteuid() == 0
    if unit.system != is_root:
        words += ["--system" if unit.system else "--user"]
    if unit.name != "spore":
        words += ["--name", unit.name]
    return shell.command(*words)
