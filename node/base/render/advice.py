"""Remedies that several commands print."""

from collections.abc import Sequence

from protocol import shell

NAMED_MAX = 3  # nodes in one sentence


def about_down_nodes(nodes: Sequence[str], is_rental: bool) -> str:
    """Say what to do when data lacks copies because these persistent nodes are down.

    A rental cannot remove a node, and it cannot tell a lost node from a broken link or tunnel.
    """
    names = ", ".join(nodes[:NAMED_MAX]) + ", …" * (len(nodes) > NAMED_MAX)
    if is_rental:
        return f"this machine cannot reach {names}: check the agent there, and the network or tunnel"
    if len(nodes) == 1:
        remove = shell.command("spore", "remove", nodes[0])
        return f"{nodes[0]} is down: start it, add a node, or run `{remove}` if it is lost"
    return f"{names} are down: start them, add nodes, or run `spore remove NODE` for each that is lost"
