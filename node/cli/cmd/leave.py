"""`spore leave`: take this node out of its cluster."""

from pathlib import Path

import click

from node.base.ipc.errors import CommandError
from node.cli.cmd.drain import copies_option, deadline_option, request_drain
from node.cli.options import command, folder_argument
from node.commands.workflows.errors import row_code
from protocol.errors import Code
lazy from node.commands.workflows.leaving import abandon_node, leave_cluster


@command("spore leave")
@folder_argument
@copies_option
@deadline_option
@click.option("--ignore", metavar="PATTERN", multiple=True, help="Leave despite matching unprotected files.")
@click.option("--abandon", is_flag=True, help="Give up a node whose cluster is lost, without moving its data.")
def leave(
    folder: Path | None, copies: int | None, deadline: float, ignore: tuple[str, ...], abandon: bool, directory: Path
) -> None:
    """Take this node out of the cluster permanently.

    Moves its data to other nodes, checks that nothing would be lost, stops the agent, removes its systemd unit, has an
    issuer remove the node, and deletes the node's keys. Your files stay where they are. If data would be lost, the node
    remains a member.

    --abandon is for a machine that has since joined another cluster. It stops the old node and deletes nothing, but
    `spore safe` no longer checks that node's data. If the old node was the default one, the new node takes its place.
    """
    place = folder or directory
    if abandon:
        successor = abandon_node(place)
        print(f"the node at {place} is abandoned, and `spore safe` no longer checks it; {successor} replaces it")
        return

    def drain() -> None:
        if not (facts := request_drain(place, copies, deadline))["safe"]:
            remedy = "raise --deadline" if facts["draining"] else "add a node, or accept fewer copies with --copies"
            raise CommandError(f"this node has not left: {facts['why']}; {remedy}", code=row_code(facts, Code.TIMEOUT))

    node = leave_cluster(place, drain, deadline, list(ignore))
    print(f"{node} has left the cluster, and no data depends on it; you may delete {place}")
