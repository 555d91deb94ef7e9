"""`spore send`: copy finished runs to named targets."""

from pathlib import Path
from typing import Any

import click

from node.cli.cmd.mirror import dry_option, follow_option, limit_option, python_option, ssh_option
from node.cli.options import command
lazy from node.cli.views.mirror import finish
lazy from node.commands.workflows.mirroring import run_send


# JSON: MirrorResult
@command("spore send runs/run7 --to laptop:results")
@click.argument("runs", metavar="RUN…", nargs=-1, required=True)
@click.option("--to", metavar="TARGET", multiple=True, help="A target's name, or NODE:PATH (repeatable).")
@dry_option
@click.option("--newest-only/--all-versions", default=None, help="Send only the newest of each series (default: all).")
@click.option("--metadata-only", is_flag=True, help="Send only a sweep's configuration and logs.")
@click.option("--runs-only", is_flag=True, help="Send only a sweep's wandb runs.")
@follow_option
@limit_option
@ssh_option
@python_option
def send(directory: Path, as_json: bool, **options: Any) -> None:
    """Copy finished runs to named targets.

    RUN is a path, or the name of a sweep in the current project. Targets are defined in the hosts file or in
    .hsm/sync_config.yaml. Nothing is deleted at a target, and the previous version of a replaced file is kept.
    """
    finish(run_send(directory=directory, **options), options["dry"], as_json)
