"""`spore leave`: take this node out of its cluster."""

from pathlib import Path

import click

from node.cli.cmd.drain import DRAIN_SECONDS, copies_option, request_drain
from node.cli.options import SECONDS, command, folder_argument
from node.ipc.errors import CommandError
from node.workflows.errors import row_code
from protocol.errors import Code


@command("spore leave")
@folder_argument
@copies_option
@click.option("--deadline", metavar="S", type=SECONDS, default=DRAIN_SECONDS, help="Give up after S (default: 1h).")
@click.option("--ignore", metavar="PATTERN", multiple=True, help="Leave despite matching unprotected files.")
def leave(folder: Path | None, copies: int | None, deadline: float, ignore: tuple[str, ...], directory: Path) -> None:
    """Take this node out of the cluster permanently.

    Moves its data to other nodes, checks that nothing would be lost, stops the agent, removes its systemd unit, has an
    issuer remove the node, and deletes the node's keys. Your files stay where they are. If data would be lost, the node
    remains a member.
    """
    from node.workflows.leaving import leave_cluster

    place = folder or directory

    def drain() -> None:
        if not (facts := request_drain(place, copies, deadline))["safe"]:
            remedy = "raise --deadline" if facts["draining"] else "add a node, or accept fewer copies with --copies"
            raise CommandError(f"this node has not left: {facts['why']}; {remedy}", code=row_code(facts, Code.TIMEOUT))

    node = leave_cluster(place, drain, deadline, list(ignore))
    print(f"{node} has left the cluster, and no data depends on it; you may delete {place}")
