"""`spore service`: install the agent as a systemd unit on one machine, without Ansible."""

import os
import re
from pathlib import Path

import click

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.cli.options import command
from protocol.errors import code_of
lazy from node.commands.workflows import shutdown_delay, systemd
lazy from node.commands.workflows.systemd_unit import Unit


@command("spore service install")
@click.argument(
    "action", metavar="install|remove|show|delay", type=click.Choice(["install", "remove", "show", "delay"])
)
@click.option("--system/--user", default=None, help="A system or a user unit (default: system for root, else user).")
@click.option("--name", metavar="NAME", default="spore", help="The unit's name, to run a second node (default: spore).")
def service(action: str, system: bool | None, name: str, directory: Path) -> None:
    """Run the agent as a systemd service.

    `install` starts the agent now, at every boot, and whenever it exits. `remove` stops the agent and keeps its data
    directory. `show` prints the unit file and changes nothing.

    As root, `install` also lets the agent delay a shutdown until new data is uploaded, and `remove` undoes that.
    `delay` changes only this setting of logind.
    """
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", name):
        raise CommandError(f"--name {name!r} is not a valid unit name; use letters, digits and '-'", EXIT_USAGE)
    unit = Unit(name.removesuffix(".service"), os.geteuid() == 0 if system is None else system)
    directory = Path(os.path.abspath(directory))
    try:
        if action == "remove":
            systemd.remove(unit)
            shutdown_delay.restore_limit()
        elif action == "delay":
            systemd.allow_delay()
        elif action == "install":
            systemd.install(unit, directory)
        else:
            print(systemd.text_of(unit, directory), end="")
    except OSError as error:
        raise CommandError(f"{error.filename} cannot be used: {error.strerror}", code=code_of(error)) from error
