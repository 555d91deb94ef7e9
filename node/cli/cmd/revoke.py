"""`spore revoke`: revoke a node's certificates."""

from pathlib import Path

import click

from node.cli.options import ask, command
from node.render.text import print_result


@command("spore revoke gpu-3")
@click.argument("node")
def revoke(node: str, directory: Path, as_json: bool) -> None:
    """Revoke a node's certificates.

    Each node that learns of the revocation rejects all certificates issued to NODE so far.
    """
    facts = ask(directory, "revoke", node=node)
    print_result(facts, as_json, f"{facts['node']} is revoked; it needs a new token to rejoin")
