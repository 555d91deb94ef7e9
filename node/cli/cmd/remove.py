"""`spore remove`: declare a node permanently lost."""

from pathlib import Path

import click

from node.base.ipc.client import ask
from node.base.render.text import print_result
from node.cli.cmd.revoke import ended_tokens
from node.cli.options import command
from protocol import shell


# JSON: NodeRemoval
@command("spore remove gpu-3", "spore remove spot-17 --keep-token")
@click.argument("node")
@click.option("--keep-token", is_flag=True, help="Keep the token that it joined with, which other machines need.")
def remove(node: str, keep_token: bool, directory: Path, as_json: bool) -> None:
    """Declare a node permanently lost.

    Its copies no longer count, so repair starts immediately. Its certificates and the token that it joined with are
    revoked, and it can return only with a new token. If the machine was destroyed and an autoscaler uses the same
    token, add --keep-token; this also works after the removal.
    """
    facts = ask(directory, "remove", node=node, keep_token=keep_token)
    lines = [f"{facts['node']} is removed permanently"]
    if not keep_token and (ended := ended_tokens(facts)):
        remedy = shell.command("spore", "remove", facts["node"], "--keep-token")
        lines.append(f"{ended} (if no stranger has it, `{remedy}` restores it)")
    if facts["listed"]:
        configure = shell.command("spore", "config", "unset", f"hosts.{facts['node']}")
        lines.append(f"delete it from the hosts file too: run `{configure}` on an issuer")
    print_result(facts, as_json, "; ".join(lines))
