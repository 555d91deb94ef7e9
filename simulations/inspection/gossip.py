"""Bounds the lag of new rows in a healed cluster. Convergence alone would not: anti-entropy hides a skipped node."""

from collections.abc import Sequence

from simulations.fakes.node import SimNode

AUTHORS_MAX = 12  # all nodes of a usual run; each costs a walk through the cluster


def late_gossip(living: Sequence[SimNode]) -> list[str]:
    """Name the nodes that a new row would not reach within 2 log2 n hops, plus one to and one from a hub."""
    cores = {node.name: node.core for node in living}
    hops_max = 2 * len(cores).bit_length() + 2
    for author in list(cores)[:AUTHORS_MAX]:
        sources = {author: author}  # the first sender to each node
        reached = [author]
        for _ in range(hops_max):
            senders = reached
            reached = []
            for sender in filter(cores.__contains__, senders):
                core = cores[sender]
                for peer in core.members.neighbours():
                    if peer in sources:
                        continue
                    if core.rumors.subscriptions.forwards(sources[sender], peer):
                        sources[peer] = sender
                        reached.append(peer)
        if late := sorted(cores.keys() - sources.keys()):
            return [f"the rows of {author} do not reach {', '.join(late[:5])} within {hops_max} hops"]
    return []
