"""`spore restore`: recreate a watched directory from a snapshot."""

import time
from datetime import datetime
from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, UserPath, ask, command
from node.ipc.errors import EXIT_USAGE, CommandError
from node.render.text import counted, in_bytes, moment, plain, print_json, print_json_rows, print_table

NAMED_MAX = 3


@command("spore restore run7 outputs", "spore restore run7 old --at 2h", "spore restore run7 --list", wide=True)
@click.argument("watched", metavar="NAME")
@click.argument("path", metavar="[PATH]", required=False, type=UserPath(file_okay=False))
@click.option("--at", metavar="TIME", help="The state at a time, such as '2026-03-01 14:30', or 2h for two hours ago.")
@click.option("--from", "node", metavar="NODE", default="", help="Consider only the snapshots that this node took.")
@click.option("--keep-extra", is_flag=True, help="Leave local files that the snapshot does not have.")
@click.option("--list", "listing", is_flag=True, help="List the snapshots instead.")
def restore(
    watched: str,
    path: Path | None,
    at: str | None,
    node: str,
    keep_extra: bool,
    listing: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Recreate a watched directory from its newest snapshot.

    PATH defaults to NAME's last part. Only missing content is downloaded, and an interrupted restore resumes. Local
    files that differ are moved to PATH/.spore-aside.
    """
    if listing:
        _print_snapshots(ask(directory, "snapshots", name=watched), as_json)
        return
    from dataclasses import asdict

    from node.workflows.restore import restore as run

    target = path or Path(Path(watched).name)
    result = run(directory, watched, target, at=parse_moment(at), node=node, keep_extra=keep_extra, warn=_warn)
    if as_json:
        print_json(asdict(result) | {"path": str(target)})
        return
    amount = f"{counted(result.files, 'file')}, {in_bytes(result.bytes)}"
    source = f"as on {plain(result.node)} at {moment(result.time)}"
    print(f"{target}  {amount}, {source}; read {in_bytes(result.fetched_bytes)}")
    if moved := result.set_aside:
        more = f" and {len(moved) - NAMED_MAX:,} more" * (len(moved) > NAMED_MAX)
        print(f"moved to {result.aside}, which is not protected: {plain(', '.join(moved[:NAMED_MAX]))}{more}")


def _warn(message: str) -> None:
    click.echo(f"spore: warning: {plain(message)}", err=True)


def parse_moment(text: str | None) -> float | None:
    """Parse a time in ISO 8601 (local unless it has an offset), or a duration before now."""
    if text is None:
        return None
    try:
        stated = datetime.fromisoformat(text)
    except ValueError:
        try:
            return time.time() - SECONDS.convert(text.removesuffix("ago").strip(), None, None)
        except click.BadParameter:
            message = f"--at {text!r} is not a time; write '2026-03-01 14:30', or 2h for two hours ago"
            raise CommandError(message, EXIT_USAGE) from None
    return stated.timestamp() + (0 if stated.microsecond else 0.9999)  # --list shows whole seconds


def _print_snapshots(rows: list[dict[str, Any]], as_json: bool) -> None:
    if as_json:
        print_json_rows(rows)
        return
    cells = [
        (
            *(moment(row["time"]), row["node"], f"{row['files']:,}", in_bytes(row["bytes"]), row["checkpoint"]),
            row["copies"],
            "unavailable" if not row["available"] else "durable" if row["durable"] else "not durable",
        )
        for row in rows
    ]
    headings = ["time", "node", "files", "size", "checkpoint", "copies", "state"]
    print_table(headings, cells, right=["files", "size", "copies"], spare=["files", "node"])
