"""Commands that move bytes and say how: sync, limit, and lend, which one agent runs on another's host."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, plain, print_json, print_json_rows, print_table
from node.workflows.errors import row_code
from node.workflows.progress import Position, ProgressLine
from protocol.errors import Code

PRIORITY_WORDS = ("low", "normal", "high", "critical")


@click.command()
@click.argument("words", nargs=-1, metavar="[NODE] [RATE]")
@folder_option
@json_option
def limit(words: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Show or set upload rate limits.

    RATE alone limits all uploads of this node. NODE RATE limits the uploads to NODE. RATE is a number of megabytes per
    second, a rate with a unit ('400 Mbit/s', '20 MB/s'), `none`, or `default` for the value in the hosts file. The
    limit lasts until the agent stops.
    """
    node, rate = _node_and_rate(words)
    with Client(directory) as client:
        rows = client.ask("limit", node=node, rate=rate)
    if as_json:
        print_json_rows(rows)
        return
    print_table(
        ["egress", "at most", "set by"], [(plain(r["egress"]), _rate(r), r["by"]) for r in rows], right=["at most"]
    )


@click.command()
@click.argument("glob", required=False)
@click.option("--to", metavar="NODE", default="", help="Copy the artifacts to this node instead.")
@click.option(
    "--priority", metavar="P", type=click.Choice(PRIORITY_WORDS), default=None, help="low, normal, high or critical."
)
@click.option("--timeout", metavar="S", type=SECONDS, default=0.0, help="Give up after S (default: never).")
@folder_option
@json_option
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


@click.command()
@click.argument("digest")
@click.option("--to", metavar="NODE", default="", help="The requesting node, for the log.")
@click.option("--priority", metavar="P", default="normal", help="Determines the share of the upload rate limit.")
@folder_option
@json_option
def lend(digest: str, to: str, priority: str, directory: Path, as_json: bool) -> None:
    """Export an artifact as a file for rsync (used by agents).

    Prints the path of a file with the content of DIGEST. An agent that cannot reach this agent's port runs this command
    over SSH, and then copies the file with rsync.
    """
    with Client(directory) as client:
        for row in client.rows("lend", digest=digest, to=to, priority=priority):
            if as_json:
                print(json.dumps(row))
            elif "path" in row:
                print(plain(row["path"]))


def _node_and_rate(words: tuple[str, ...]) -> tuple[str, str]:
    if len(words) > 2 or (len(words) == 2 and not all(words)):
        raise click.UsageError("give at most a node and a rate; quote a rate with a space in it, as in '400 Mbit/s'")
    return ("", words[0]) if len(words) == 1 else (words[0], words[1]) if words else ("", "")


def _rate(row: dict[str, Any]) -> str:
    rate = row["bytes_per_second"]
    return "unlimited" if rate is None else f"{rate / 1e6:g} MB/s"  # decimal units, as in the hosts file
