"""`spore sync`: start pending transfers now."""

from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, command
from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, print_json, print_table
from node.workflows.errors import row_code
from node.workflows.progress import Position, ProgressLine
from protocol.errors import Code

PRIORITY_WORDS = ("low", "normal", "high", "critical")


@command("spore sync 'model/*' --to gpu-2", wide=True)
@click.argument("glob", required=False)
@click.option("--to", metavar="NODE", default="", help="Copy the artifacts to this node instead.")
@click.option(
    "--priority", metavar="P", type=click.Choice(PRIORITY_WORDS), default=None, help="low, normal, high or critical."
)
@click.option("--timeout", metavar="S", type=SECONDS, default=0.0, help="Give up after S (default: never).")
def sync(glob: str | None, to: str, priority: str | None, timeout: float, directory: Path, as_json: bool) -> None:
    """Start all pending uploads and downloads now.

    GLOB restricts the command to matching artifacts. Exits 1 if a transfer failed, and lists each such artifact with
    the reason.
    """
    result: dict[str, Any] = {}
    line = ProgressLine(f"sync {glob or 'everything'}" + (f" to {to}" if to else ""))
    with Client(directory) as client:
        for row in client.rows("sync", glob=glob, to=to, priority=priority or "", timeout_seconds=timeout):
            if row.get("result"):
                result = {key: value for key, value in row.items() if key != "result"}
            else:
                line.show(Position(row["bytes"], row["bytes_total"], why=row["why"]))
    line.clear()
    if as_json:
        print_json(result)
    else:
        _print_synced(result)
    if result["left_count"]:
        raise CommandError(
            f"{counted(result['left_count'], 'artifact')} could not be moved; the reasons are above",
            code=row_code(result["left"][0], Code.TRANSFER_FAILED),
        )


def _print_synced(result: dict[str, Any]) -> None:
    there = f"{counted(result['there'], 'artifact')} {'was' if result['there'] == 1 else 'were'} there already"
    moved = f"{counted(result['moved'], 'artifact')} moved, {in_bytes(result['moved_bytes'])}"
    print(f"{moved if result['moved'] else 'nothing moved'}; {there}")
    if result["left"]:
        rows = [(row["name"], in_bytes(row["size"]), row["why"]) for row in result["left"][:LISTED_MAX]]
        print_table(["not done", "size", "why"], rows, right=["size"])
