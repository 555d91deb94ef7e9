"""`spore rotate`: replace the certificate authority."""

from pathlib import Path

import click

from node.base.render.text import print_json, print_to_stderr
from node.cli.options import command
lazy from node.commands.workflows.certificates import nodes_behind, other_issuers, rotate_authority
lazy from node.peers.pki.rotation import state


# JSON: RotationState
@command("spore rotate begin")
@click.argument("step", type=click.Choice(["begin", "switch", "end"]), required=False)
def rotate(step: str | None, directory: Path, as_json: bool) -> None:
    """Replace the certificate authority, one step at a time.

    Run this on an issuer. Without a step, it shows the state of the rotation. After each step, run `spore renew` on
    this node and then on every other node.

    `begin` creates a second CA, which the nodes then trust too. After `switch`, the second CA signs, and existing
    tokens are invalid. After `end`, only the second CA is trusted.
    """
    late = nodes_behind(directory)
    identity = rotate_authority(directory, step)
    if as_json:
        print_json(state(identity))
        return
    if step and (others := other_issuers(directory, identity.node)):
        print_to_stderr(
            f"{', '.join(others)} would keep signing with the old key and split the cluster: remove their "
            "`issuer: true` with `spore config set hosts.NODE.issuer false` before any node renews; after `end`, "
            "restore it and run `spore issuer NODE`"
        )
    if late:
        then = "rejected nodes must rejoin" if step else "run it on them before the next step, or they must rejoin"
        print_to_stderr(f"{', '.join(late)} did not run `spore renew` after the last step: {then}")
    print(f"signing CA: {identity.ca_pin[:16]}…; trusted CAs: {len(identity.authorities)}")
    if step:
        following = {"begin": "; then run `spore rotate switch`", "switch": "; then run `spore rotate end`"}
        print(f"run `spore renew` here, then on every other node{following.get(step, '')}")
