"""`spore unpin`: remove a pin."""

from pathlib import Path

import click

from node.cli.cmd.pin import set_pin
from node.cli.options import command
from node.commands.workflows.resolution import resolve


# JSON: PinState
@command("spore unpin model/best.pth --node gpu-2")
@click.argument("name")
@click.option("--node", default="", help="The node (default: this one).")
def unpin(name: str, node: str, directory: Path, as_json: bool) -> None:
    """Remove a pin, so that the placement policy applies again."""
    set_pin(resolve(directory, name).name or name, node, directory, as_json, pinned=False)
