"""The commands mirror, mirrors, fetch and send: their options. The work is imported when one of them is run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, UserPath, folder_option, json_option

_FILE = UserPath()
dry_option = click.option("--dry-run", "dry", is_flag=True, help="List the changes without making them.")
ssh_option = click.option("--ssh", metavar="COMMAND", default="ssh", help="The SSH command, such as 'ssh -p 2222'.")
limit_option = click.option("--limit", metavar="RATE", help="Upload rate limit, such as 50 (MB/s) or '400 Mbit/s'.")


@click.command()
@click.argument("places", metavar="SRC DEST…", nargs=-1, required=True)
@click.option("--once", is_flag=True, help="Synchronize once and exit.")
@click.option("--background", is_flag=True, help="Run in the background until `spore mirrors stop`.")
@dry_option
@click.option("--delete/--no-delete", default=True, help="Propagate deletions of mirrored files (default: on).")
@click.option("--exclude", "excludes", metavar="PATTERN", multiple=True, help="Skip a .gitignore pattern (repeatable).")
@click.option("--whole", is_flag=True, help="Switch the whole destination atomically on each change.")
@click.option("--take-over", is_flag=True, help="Take over another mirror's destination. Differing files are kept.")
@click.option("--debounce", "debounce_seconds", metavar="S", type=SECONDS, help="Send after S without writes (0.05).")
@click.option(
    "--debounce-max", "debounce_seconds_max", metavar="S", type=SECONDS, help="Send after S at the latest (1)."
)
@click.option("--reconcile", "reconcile_seconds", metavar="S", type=SECONDS, help="Compare both sides every S (60).")
@limit_option
@click.option("--task", metavar="FILE", type=_FILE, help="Mirror a SkyPilot task's directories; pass only machines.")
@click.option("--osmo", metavar="FILE", type=_FILE, help="Read timing and rate limit from OSMO's rsync settings.")
@ssh_option
@folder_option
@json_option
def mirror(**options: Any) -> None:
    """Keep a directory synchronized to other machines.

    DEST is NODE:PATH, 'GLOB:PATH' or USER@HOST:PATH. As with rsync, SRC/ means the contents of the directory, and SRC
    means the directory itself. Files that git ignores are not copied.
    """
    from node.cli.cmd.mirror_impl import run_mirror

    run_mirror(**options)


@click.command()
@click.argument("action", metavar="[stop|pause|resume]", required=False, type=click.Choice(["stop", "pause", "resume"]))
@click.argument("names", metavar="[NAME…]", nargs=-1)
@folder_option
@json_option
def mirrors(action: str | None, names: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """List, stop, pause or resume your mirrors.

    Without NAME, `pause` and `resume` apply to all mirrors. `stop` needs a NAME if there are several.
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
    """Copy a file or directory here from another machine.

    USER@HOST:PATH uses SSH. Running the command again resumes an interrupted copy and transfers only the changes.
    """
    from node.cli.cmd.mirror_impl import run_fetch

    run_fetch(remote, local, dry, ssh, directory, as_json)


@click.command()
@click.argument("runs", metavar="RUN…", nargs=-1, required=True)
@click.option("--to", metavar="TARGET", multiple=True, help="A target's name, or NODE:PATH (repeatable).")
@dry_option
@click.option("--newest-only/--all-versions", default=None, help="Send only the newest of each series (default: all).")
@click.option("--metadata-only", is_flag=True, help="Send only a sweep's configuration and logs.")
@click.option("--runs-only", is_flag=True, help="Send only a sweep's wandb runs.")
@limit_option
@ssh_option
@folder_option
@json_option
def send(**options: Any) -> None:
    """Copy finished runs to named targets.

    RUN is a path, or the name of a sweep in the current project. Targets are defined in the hosts file or in
    .hsm/sync_config.yaml. Nothing is deleted at a target, and the previous version of a replaced file is kept.
    """
    from node.cli.cmd.mirror_impl import run_send

    run_send(**options)
