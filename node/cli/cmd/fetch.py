"""`spore fetch`: copy a file or directory from another machine."""

from pathlib import Path
from typing import Any

import click

from node.cli.cmd.mirror import dry_option, exclude_option, follow_option, python_option, ssh_option
from node.cli.options import command
lazy from node.cli.views.mirror import finish
lazy from node.commands.workflows.mirroring import run_fetch


# JSON: MirrorResult
@command("spore fetch gpu-1:project/results results", "spore fetch 'gpu-1:project/runs/*/best.pt' best")
@click.argument("remote", metavar="NODE:PATH")
@click.argument("local", metavar="[LOCAL]", default=".")
@dry_option
@exclude_option
@follow_option
@ssh_option
@python_option
def fetch(directory: Path, as_json: bool, **options: Any) -> None:
    """Copy a file or directory here from another machine.

    USER@HOST:PATH uses SSH. PATH may have wildcards. Running the command again resumes an interrupted copy and
    transfers only the changes.
    """
    finish([run_fetch(directory=directory, **options)], options["dry"], as_json)
