"""`spore service`: the agent as a systemd unit on one machine, without Ansible."""

from __future__ import annotations

import os
import re
from pathlib import Path

import click

from node.cli.options import folder_option
from node.ipc.errors import EXIT_USAGE, CommandError


@click.command()
@click.argument("action", metavar="install|remove|show", type=click.Choice(["install", "remove", "show"]))
@click.option("--system/--user", default=None, help="Whose unit (default: the system's for root, else your own).")
@click.option("--name", metavar="NAME", default="spore", help="The unit's name, for a second node (default: spore).")
@folder_option
def service(action: str, system: bool | None, name: str, directory: Path) -> None:
    """Keep the agent running as a systemd unit.

    `install` starts it now, at every boot, and again when it ends. `remove` stops it, and leaves the node's folder as
    it is. `show` prints the unit and changes nothing.
    """
    from node.workflows import systemd
    from node.workflows.systemd_unit import Unit

    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", name):
        raise CommandError(f"--name {name!r} is no name of a unit; use letters, digits and '-'", EXIT_USAGE)
    unit = Unit(name.removesuffix(".service"), os.geteuid() == 0 if system is None else system)
    directory = Path(os.path.abspath(directory))
    try:
        if action == "remove":
            systemd.remove(unit)
        elif action == "install":
            systemd.install(unit, directory)
        else:
            print(systemd.text_of(unit, directory), end="")
    except OSError as error:
        raise CommandError(f"{error.filename} cannot be used: {error.strerror}") from error
