"""Commands for nodes that go: drain, remove."""

from __future__ import annotations

from pathlib import Path

import click

from node.cli.cmd.ls import amount
from node.cli.options import SECONDS, folder_option, json_option
from node.ipc.client import Client, patient
from node.ipc.errors import CommandError
from node.render.text import in_time, plain, print_json
from node.workflows.progress import Position, ProgressLine, watching

DRAIN_SECONDS = 3600.0  # a node's only copies may be terabytes
LOGGED_SECONDS = 10.0  # between lines where stderr is a pipe or a file


@click.command()
@click.option(
    "--copies",
    metavar="K",
    type=click.IntRange(min=1),
    default=None,
    help="Copies elsewhere (default: as policy says).",
)
@click.option("--deadline", metavar="S", type=SECONDS, default=DRAIN_SECONDS, help="At most this long (default 1h).")
@click.option("--undo", is_flag=True, help="Accept again.")
@folder_option
@json_option
def drain(copies: int | None, deadline: float, undo: bool, directory: Path, as_json: bool) -> None:
    """Make it safe to stop this node.

    It takes no more copies for others, and pushes whatever would have too few without it. What is written here
    meanwhile is accepted and pushed too. Exit 0 when it may be stopped. Where the other nodes are too few for that, it
    says so at once.
    """

    def look(client: Client) -> Position:
        facts = client.ask("status")
        return Position(facts["at_risk"]["artifacts"], unit="artifacts at risk", why=facts["drain_why"])

    line = ProgressLine("drain", logged_seconds=0 if as_json else LOGGED_SECONDS)
    with patient(directory, deadline) as client, watching(directory, line, look):
        facts = client.ask("drain", copies=copies or 0, deadline_seconds=deadline, undo=undo)
    if as_json:
        print_json(facts)
    if undo:
        _say(as_json, "this node accepts again")
    elif facts["safe"]:
        _say(as_json, f"nothing depends on this node; it may be stopped{_news(facts['at_risk'])}")
    elif facts["draining"]:
        raise CommandError(f"not safe to stop after {in_time(deadline)}: {facts['why']}; it goes on meanwhile")
    else:
        raise CommandError(f"this node cannot be drained, and takes copies as before: {facts['why']}")


def _news(risk: dict[str, int]) -> str:
    """What was accepted in the last moment: it is being pushed like everything new, and the end waits for it."""
    if not risk["artifacts"]:
        return " (`spore drain --undo` takes it back)"
    return f", and then first sends what was written just now ({amount(risk)})"


def _say(as_json: bool, message: str) -> None:
    if not as_json:
        print(message)


@click.command()
@click.argument("node")
@folder_option
@json_option
def remove(node: str, directory: Path, as_json: bool) -> None:
    """Say that a node is gone for good.

    What it held is no copy any more, so that repair begins at once; it is shut out and comes back only by joining anew.
    """
    with Client(directory) as client:
        facts = client.ask("remove", node=node)
    if as_json:
        print_json(facts)
    else:
        print(f"{plain(facts['node'])} is gone for good; take it out of the hosts file too")
