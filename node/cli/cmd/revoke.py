"""`spore revoke`: revoke a node's certificates."""

from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.render.text import print_result
from node.cli.options import command
from protocol.errors import SAME_TOKEN


# JSON: Revocation
@command("spore revoke gpu-3")
@click.argument("node")
def revoke(node: str, directory: Path, as_json: bool) -> None:
    """Revoke a node's certificates.

    Each node that learns of the revocation rejects all certificates issued to NODE so far. The token that NODE
    joined with stops working, for other machines too.
    """
    facts = ask(directory, "revoke", node=node)
    lines = [f"{facts['node']} is revoked, and needs a new token to rejoin"]
    if ended := ended_tokens(facts):
        lines.append(f"{ended}; for the other machines, make {SAME_TOKEN}")
    print_result(facts, as_json, "; ".join(lines))


def ended_tokens(facts: dict[str, Any]) -> str:
    """Say which tokens other machines can no longer use."""
    if (ids := facts["tokens_ended"]) is None:
        return "the token that it joined with no longer admits any machine"
    return f"the token that it joined with ({', '.join(ids)}) no longer admits any machine" if ids else ""
