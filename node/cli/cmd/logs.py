"""`spore logs`: print the output of a run, or the agent's log."""

import os
from pathlib import Path

import click

from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.cli.options import command
from node.cli.stores import locations, opened, store_option, to_option, typed
from protocol.errors import Code
lazy from node.commands.workflows.lifecycle import log_command
lazy from node.run.agent.bucket_reading import print_log_in
lazy from node.run.logs import print_log

NODE_ENTRIES = ("identity", "agent.log", "spot.log")  # one of these marks a data directory


@command("spore logs run7", "spore logs run7 --follow", "spore logs --follow")
@click.argument("subject", metavar="[RUN|DIR]", required=False)
@click.option("-n", "--lines", metavar="N", type=click.IntRange(min=0), default=50, help="Lines to show (default: 50).")
@click.option("--all", "everything", is_flag=True, help="Show all of a run's output that is kept.")
@click.option("--host", metavar="K", type=click.IntRange(0, 999_999), help="Show this host of a run (default: 0).")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines, until the run has finished.")
@to_option
@store_option
def logs(
    subject: str | None,
    lines: int,
    everything: bool,
    host: int | None,
    follow: bool,
    to: str | None,
    stores: tuple[Path, ...],
    directory: Path,
) -> None:
    """Show the output of a run's command, or the agent's log.

    A run's output is available on every node, and has all its recent attempts. Without RUN, or with a data directory,
    this reads the agent's journal if a systemd unit is installed, and otherwise its log file.
    """
    is_run = subject is not None and _is_run(subject)
    stores, to = locations(stores, to if is_run else typed(to))
    if subject is not None and (is_run or stores or to is not None):
        _show_run_log(directory, to, stores, subject, host or 0, -1 if everything else lines, follow)
        return
    if everything or stores or host is not None or to is not None:
        message = "--all, --host, --store and --to apply to a run; name one, as in `spore logs run7`"
        raise CommandError(message, EXIT_USAGE)
    _show_agent_log(directory if subject is None else Path(os.path.expanduser(subject)), lines, follow)


def _is_run(subject: str) -> bool:
    """A directory that merely has the run's name, such as that of its outputs, does not hide the run."""
    if "/" in subject or not subject[:1].isalnum():
        return False
    return not any(os.path.exists(os.path.join(subject, entry)) for entry in NODE_ENTRIES)


def _show_run_log(
    directory: Path, to: str | None, stores: tuple[Path, ...], run: str, host: int, lines: int, follow: bool
) -> None:
    if stores:
        with opened(stores, to) as (_, served):
            print_log(served, run, host, lines, follow=False)
    elif to is not None:
        print_log_in(directory, to, run, host, lines, follow)
    else:
        print_log(directory, run, host, lines, follow)


def _show_agent_log(directory: Path, lines: int, follow: bool) -> None:
    words = log_command(directory, lines, follow)
    try:
        os.execvp(words[0], words)  # noqa: S606
    except OSError as error:
        raise CommandError(f"`{words[0]}` cannot be run: {error.strerror}", code=Code.PROGRAM_FAILED) from error
