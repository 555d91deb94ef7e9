"""`spore revoke`: revoke a node's certificates."""

from pathlib import Path

import click

from node.cli.options import ask, command
from node.render.text import print_result


@command("spore revoke gpu-3")
@click.argument("node")
def revoke(node: str, directory: Path, as_json: bool) -> None:
    """Revoke a node's certificates.

    Each node that learns of the revocation rejects all certificates issued to NODE so far. The token that NODE
    joined with stops working, for other machines too.
    """
    facts = ask(directory, "revoke", node=node)
    print_result(
        facts,
        as_json,
        f"{facts['node']} is revoked; the token that it joined with no longer works, and it needs a new one to rejoin",
    )
