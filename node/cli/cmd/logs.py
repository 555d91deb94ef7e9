"""`spore logs`: print the agent's log."""

import os
from pathlib import Path

import click

from node.cli.options import command, folder_argument
from node.ipc.errors import CommandError
from protocol.errors import Code


@command("spore logs --follow")
@folder_argument
@click.option("-n", "--lines", metavar="N", type=click.IntRange(min=0), default=50, help="Lines to show (default: 50).")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until interrupted.")
def logs(folder: Path | None, lines: int, follow: bool, directory: Path) -> None:
    """Show the agent's log, also after it has stopped.

    Reads the journal if a systemd unit is installed, and otherwise the log file in the data directory.
    """
    from node.workflows.lifecycle import log_command

    words = log_command(folder or directory, lines, follow)
    try:
        os.execvp(words[0], words)  # noqa: S606
    except OSError as error:
        raise CommandError(f"`{words[0]}` cannot be run: {error.strerror}", code=Code.PROGRAM_FAILED) from error
