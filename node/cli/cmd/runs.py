"""`spore runs`: list the runs of the cluster."""

import time
from pathlib import Path
from typing import Any

from node.cli.options import ask, command
from node.render.text import in_bytes, in_time, print_json_rows, print_table


@command("spore runs", wide=True)
def runs(directory: Path, as_json: bool) -> None:
    """List the runs of `spore run`, with their step and state.

    The age, size and copies are those of each run's newest snapshot.
    """
    rows = ask(directory, "runs")
    if as_json:
        print_json_rows(rows)
    elif rows:
        columns = ["run", "step", "age", "size", "copies", "state", "node"]
        print_table(columns, list(map(_cells, rows)), right=columns[1:5], spare=["node"])
    else:
        print("there are no runs; start one with `spore run --name NAME --dir DIR -- COMMAND`")


def _cells(row: dict[str, Any]) -> tuple[object, ...]:
    state = (
        row["state"] + f" (exit {row['exit_code']})" * (row["state"] == "failed") + ", at risk" * (not row["durable"])
    )
    step, age = "-" if row["step"] is None else row["step"], in_time(max(0, round(time.time() - row["time"])))
    return row["name"], step, age, in_bytes(row["bytes"]), row["copies"], state, row["node"]
