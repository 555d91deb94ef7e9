"""`spore pin`: keep a copy of an artifact on a node."""

from pathlib import Path

import click

from node.base.ipc.client import ask
from node.base.render.text import print_result
from node.cli.options import command
from node.commands.workflows.resolution import takes_short_names


# JSON: PinState
@command("spore pin model/best.pth --node gpu-2")
@click.argument("name")
@click.option("--node", default="", help="The node (default: this one).")
@takes_short_names()
def pin(name: str, node: str, directory: Path, as_json: bool) -> None:
    """Keep a copy of an artifact on a node.

    A pin overrides the placement strategy and the node's role. A pinned copy is never evicted.
    """
    set_pin(name, node, directory, as_json, pinned=True)


def set_pin(name: str, node: str, directory: Path, as_json: bool, pinned: bool) -> None:
    facts = ask(directory, "pin", name=name, node=node, pinned=pinned)
    state = "is pinned" if pinned else "is no longer pinned" if facts["was_pinned"] else "was not pinned"
    print_result(facts, as_json, f"{facts['name']} {state} to {facts['node']}")
