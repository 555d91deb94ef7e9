"""The commands mirror, mirrors, fetch and send: their options. The work is imported when one of them is run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, UserPath, folder_option, json_option

_FILE = UserPath()
dry_option = click.option("--dry-run", "dry", is_flag=True, help="Change nothing; list what would change.")
ssh_option = click.option("--ssh", metavar="COMMAND", default="ssh", help="How SSH is run, as in 'ssh -p 2222'.")
limit_option = click.option("--limit", metavar="RATE", help="Send at most this: 50 (MB/s), or '400 Mbit/s'.")


@click.command()
@click.argument("places", metavar="SRC DEST…", nargs=-1, required=True)
@click.option("--once", is_flag=True, help="Make it equal now, and end.")
@click.option("--background", is_flag=True, help="Go on after this command has ended, until `spore mirrors stop`.")
@dry_option
@click.option("--delete/--no-delete", default=True, help="Delete over there what was mirrored and is gone (default).")
@click.option(
    "--exclude", "excludes", metavar="PATTERN", multiple=True, help="A line as in .gitignore (may be repeated)."
)
@click.option("--whole", is_flag=True, help="Switch the whole folder in one step, for jobs that start anew.")
@click.option("--take-over", is_flag=True, help="Use a place that is another mirror's; what differs there is kept.")
@click.option("--debounce", "debounce_seconds", metavar="S", type=SECONDS, help="Send after S without a write (0.05).")
@click.option(
    "--debounce-max", "debounce_seconds_max", metavar="S", type=SECONDS, help="But after S at the latest (1)."
)
@click.option("--reconcile", "reconcile_seconds", metavar="S", type=SECONDS, help="Compare both sides every S (60).")
@limit_option
@click.option("--task", metavar="FILE", type=_FILE, help="Mirror the folders of a SkyPilot task; name only machines.")
@click.option("--osmo", metavar="FILE", type=_FILE, help="Take timing and rate from OSMO's rsync settings.")
@ssh_option
@folder_option
@json_option
def mirror(**options: Any) -> None:
    """Keep a folder the same on other machines.

    DEST is NODE:PATH, 'GLOB:PATH' or USER@HOST:PATH. As with rsync, SRC/ means what is in the folder, and SRC the
    folder itself. What git ignores stays here.
    """
    from node.cli.cmd.mirror_impl import run_mirror

    run_mirror(**options)


@click.command()
@click.argument("action", metavar="[stop|pause|resume]", required=False, type=click.Choice(["stop", "pause", "resume"]))
@click.argument("names", metavar="[NAME…]", nargs=-1)
@folder_option
@json_option
def mirrors(action: str | None, names: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Show your mirrors, or stop, pause or resume them.

    Without a NAME all are paused or resumed; `stop` needs one if there are several.
    """
    from node.cli.cmd.mirror_impl import run_mirrors

    run_mirrors(action, names, directory, as_json)


@click.command()
@click.argument("remote", metavar="NODE:PATH")
@click.argument("local", metavar="[LOCAL]", default=".")
@dry_option
@ssh_option
@folder_option
@json_option
def fetch(remote: str, local: str, dry: bool, ssh: str, directory: Path, as_json: bool) -> None:
    """Bring a folder or a file here from another machine.

    USER@HOST:PATH goes over SSH. Run again, it goes on where it was cut off, and brings only what has changed.
    """
    from node.cli.cmd.mirror_impl import run_fetch

    run_fetch(remote, local, dry, ssh, directory, as_json)


@click.command()
@click.argument("runs", metavar="RUN…", nargs=-1, required=True)
@click.option("--to", metavar="TARGET", multiple=True, help="A target by its name, or NODE:PATH (may be repeated).")
@dry_option
@click.option("--newest-only/--all-versions", default=None, help="Of each series only the newest, or all (default).")
@click.option("--metadata-only", is_flag=True, help="Of a sweep only its configuration and logs.")
@click.option("--runs-only", is_flag=True, help="Of a sweep only its wandb runs.")
@limit_option
@ssh_option
@folder_option
@json_option
def send(**options: Any) -> None:
    """Bring finished runs to named places.

    RUN is a path, or the name of a sweep of the project in which you stand. Targets are named in the hosts file, or in
    .hsm/sync_config.yaml. Nothing is deleted there, and of a replaced file the version before is kept.
    """
    from node.cli.cmd.mirror_impl import run_send

    run_send(**options)
