"""`spore issuer`: give another node the certificate authority's key."""

from pathlib import Path

import click

from node.base.render.text import print_result
from node.cli.options import command
lazy from node.commands.workflows.certificates import add_issuer


# JSON: NewIssuer
@command("spore issuer gpu-2")
@click.argument("node")
def issuer(node: str, directory: Path, as_json: bool) -> None:
    """Make another node a certificate issuer.

    Run this on an issuer. It sends the key of the certificate authority to NODE, which must be running and have
    `issuer: true` in the hosts file: `spore config set hosts.NODE.issuer true`.
    """
    add_issuer(directory, node)
    print_result({"node": node, "issuer": True}, as_json, f"{node} can issue certificates now")
