"""`spore mirror`: keep a directory synchronized to other machines."""

from pathlib import Path
from typing import Any

import click

from node.base.ipc.errors import CommandError
from node.base.render.text import counted
from node.cli.options import SECONDS, UserPath, command
from protocol.errors import Code
lazy from node.cli.views.mirror import finish, print_mirrors
lazy from node.commands.workflows.mirroring import run_mirror

_FILE = UserPath()
dry_option = click.option("--dry-run", "dry", is_flag=True, help="List the changes without making them.")
exclude_option = click.option(
    "--exclude", "excludes", metavar="PATTERN", multiple=True, help="Skip a .gitignore pattern (repeatable)."
)
ssh_option = click.option("--ssh", metavar="COMMAND", default="ssh", help="The SSH command, such as 'ssh -p 2222'.")
python_option = click.option(
    "--remote-python", "python", metavar="COMMAND", default="python3", help="The command that starts Python over SSH."
)
follow_option = click.option("--follow-links", is_flag=True, help="Copy the targets of symlinks that leave the source.")
limit_option = click.option("--limit", metavar="RATE", help="Upload rate limit, such as 50 (MB/s) or '400 Mbit/s'.")


# JSON with `--once`, `--dry-run`: MirrorResult
# JSON with `--background`: MirrorList
@command("spore mirror src gpu-1:project --background", "spore mirror . 'gpu-*:code' --once")
@click.argument("places", metavar="SRC DEST…", nargs=-1, required=True)
@click.option("--once", is_flag=True, help="Synchronize once and exit.")
@click.option("--background", is_flag=True, help="Run in the background until `spore mirrors stop`.")
@dry_option
@click.option("--delete/--no-delete", default=True, help="Propagate deletions of mirrored files (default: on).")
@exclude_option
@follow_option
@click.option("--whole", is_flag=True, help="Switch the whole destination atomically on each change.")
@click.option("--take-over", is_flag=True, help="Take over another mirror's destination. Differing files are kept.")
@click.option("--debounce", "debounce_seconds", metavar="S", type=SECONDS, help="Send after S without writes (0.05).")
@click.option(
    "--debounce-max", "debounce_seconds_max", metavar="S", type=SECONDS, help="Send after S at the latest (1)."
)
@click.option("--reconcile", "reconcile_seconds", metavar="S", type=SECONDS, help="Compare both sides every S (60).")
@limit_option
@click.option("--task", metavar="FILE", type=_FILE, help="Mirror a SkyPilot task's directories; pass only machines.")
@click.option("--env", "envs", metavar="NAME[=VALUE]", multiple=True, help="Set a variable of the task (repeatable).")
@click.option("--configure", is_flag=True, help="First allow the task's paths on the nodes, and create its buckets.")
@click.option("--osmo", metavar="FILE", type=_FILE, help="Read timing and rate limit from OSMO's rsync settings.")
@ssh_option
@python_option
def mirror(directory: Path, as_json: bool, **options: Any) -> None:
    """Keep a directory synchronized to other machines.

    DEST is NODE:PATH, 'GLOB:PATH' or USER@HOST:PATH. As with rsync, SRC/ means the contents of the directory, and SRC
    means the directory itself. Files that git ignores are not copied.

    With --once, exits 1 if a destination is down, a file was skipped or the source is empty, and 2 if all destinations
    refuse.
    """
    result = run_mirror(directory=directory, as_json=as_json, **options)
    if result.background is not None:
        print_mirrors([result.background], [], as_json)
    if result.destinations is not None:
        finish(result.destinations, options["dry"], as_json)
    if count := result.unsupported_mounts:
        raise CommandError(f"{counted(count, 'mount')} of the task cannot be mirrored", code=Code.UNSUPPORTED_FILE)
