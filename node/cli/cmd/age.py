"""`spore age`: show the age of the newest version under each prefix."""

import time
from pathlib import Path

import click

from node.base.ipc.client import ask
from node.base.render.text import Fields, in_time, print_listing, print_table
from node.cli.options import UserPath, command
from node.cli.views import write_plot
from protocol.clock import DATED_MS_MIN
lazy from node.base.render.charts import ages


# JSON: list[AgeRow]
@command("spore age 'game/*'", wide=True)
@click.argument("glob", required=False)
@click.option("--plot", metavar="FILE", type=UserPath(), help="Write a chart of the ages to this SVG file.")
def age(glob: str | None, plot: Path | None, directory: Path, as_json: bool) -> None:
    """Show the age of the newest versions, and where they are missing.

    Prints a row for each kind, and for each directory or origin below it. GLOB (quote it) selects among these prefixes.
    """
    rows = ask(directory, "age", glob=glob)
    if plot is not None:
        write_plot(plot, ages(rows, f"Age of the newest version, {time.strftime('%Y-%m-%d %H:%M %Z')}"))
    print_listing(rows, as_json, _print_ages)


def _print_ages(rows: list[Fields]) -> None:
    cells = [
        (r["prefix"], _age(r["version_at"], r["age_seconds"]), f"{r['copies']}", r["name"], ", ".join(r["stale"]))
        for r in rows
    ]
    print_table(["prefix", "age", "copies", "newest", "missing on"], cells, right=["copies"])


def _age(version_at: float, age_seconds: float) -> str:
    return in_time(age_seconds) if version_at * 1000 >= DATED_MS_MIN else "unknown"
