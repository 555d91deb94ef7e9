"""`spore events`: print the agent's recent events."""

import json
import time
from pathlib import Path

import click

from node.base.ipc.client import Client
from node.base.render.text import plain, print_json_rows
from node.cli.options import command


# JSON: list[EventRow]
# JSON with `--follow`: EventRow
@command("spore events --follow")
@click.option("--follow", is_flag=True, help="Keep printing new events until interrupted.")
def events(follow: bool, directory: Path, as_json: bool) -> None:
    """Show the agent's recent events."""
    with Client(directory) as client:
        rows = client.rows("events", follow=follow)
        if as_json and not follow:
            print_json_rows(rows)
            return
        for row in rows:
            when = time.strftime("%m-%d %H:%M:%S", time.localtime(row["at"]))
            message = f"{when}  {row['level']:7}  {plain(row['message'])}"
            print(json.dumps(row) if as_json else message, flush=True)
