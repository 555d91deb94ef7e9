"""`spore mirrors`: list, stop, pause or resume mirrors."""

from pathlib import Path

import click

from node.cli.options import command
lazy from node.cli.views.mirror import print_mirrors
lazy from node.commands.workflows.mirroring import run_mirrors


# JSON: MirrorList
@command("spore mirrors", "spore mirrors pause", wide=True)
@click.argument("action", metavar="[stop|pause|resume]", required=False, type=click.Choice(["stop", "pause", "resume"]))
@click.argument("names", metavar="[NAME…]", nargs=-1)
def mirrors(action: str | None, names: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """List, stop, pause or resume your mirrors.

    Without NAME, `pause` and `resume` apply to all mirrors. `stop` needs a NAME if there are several.
    """
    print_mirrors(*run_mirrors(action, names, directory), as_json)
