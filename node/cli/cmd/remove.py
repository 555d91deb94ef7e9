"""`spore remove`: declare a node permanently lost."""

from pathlib import Path

import click

from node.cli.options import ask, command
from node.render.text import print_result


@command("spore remove gpu-3")
@click.argument("node")
def remove(node: str, directory: Path, as_json: bool) -> None:
    """Declare a node permanently lost.

    Its copies no longer count, so repair starts immediately. Its certificates and the token that it joined with are
    revoked, and it can return only with a new token.
    """
    facts = ask(directory, "remove", node=node)
    lines = [f"{facts['node']} is removed permanently, and the token that it joined with no longer works"]
    if facts.get("listed", True):
        lines.append(f"delete it from the hosts file too: run `spore config unset hosts.{facts['node']}` on an issuer")
    print_result(facts, as_json, "\n".join(lines))
