"""`spore remove`: declare a node permanently lost."""

from pathlib import Path

import click

from node.cli.options import ask, command
from node.render.text import print_result


@command("spore remove gpu-3")
@click.argument("node")
def remove(node: str, directory: Path, as_json: bool) -> None:
    """Declare a node permanently lost.

    Its copies no longer count, so repair starts immediately. Its certificates are revoked, and it can return only by
    joining again.
    """
    facts = ask(directory, "remove", node=node)
    print_result(facts, as_json, f"{facts['node']} is removed permanently; delete it from the hosts file too")
