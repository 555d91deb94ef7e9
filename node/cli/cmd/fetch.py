"""`spore fetch`: copy a file or directory from another machine."""

from pathlib import Path

import click

from node.cli.cmd.mirror import dry_option, ssh_option
from node.cli.options import command


@command("spore fetch gpu-1:project/results results")
@click.argument("remote", metavar="NODE:PATH")
@click.argument("local", metavar="[LOCAL]", default=".")
@dry_option
@ssh_option
def fetch(remote: str, local: str, dry: bool, ssh: str, directory: Path, as_json: bool) -> None:
    """Copy a file or directory here from another machine.

    USER@HOST:PATH uses SSH. Running the command again resumes an interrupted copy and transfers only the changes.
    """
    from node.cli.views.mirror import finish
    from node.workflows.mirroring import run_fetch

    finish([run_fetch(remote, local, dry, ssh, directory)], dry, as_json)
