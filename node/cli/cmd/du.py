"""`spore du`: show what uses this node's disk."""

from pathlib import Path

from node.base.render.text import Fields, counted, in_bytes, print_facts, print_plain, print_table
from node.cli.options import command, folder_argument
from node.cli.stores import to_option, typed
lazy from node.commands.workflows.disk_usage import PURPOSES, measure, run_rows
lazy from node.run.agent.stored_runs import stored_runs

RUN_COLUMNS = {"current": "current_bytes", "history": "history_bytes", "trash": "trash_bytes", "total": "bytes"}


# JSON: DiskUsage
# JSON with `--to`: BucketUsage
@command("spore du", wide=True)
@folder_argument
@to_option
def du(folder: Path | None, to: str | None, directory: Path, as_json: bool) -> None:
    """Show what uses this node's disk.

    Measures the root and the data directory by purpose, and lists the largest groups of artifacts that are stored here.
    Shows the current files, the history and the trash of each run. Works without a running agent.
    """
    to = to if folder is None else typed(to)
    if to is None:
        print_facts({**measure(folder or directory)}, as_json, _print_disk)
        return
    with stored_runs(directory, to) as stored:
        runs = run_rows(stored.usage())
    print_facts({"bytes": sum(row["bytes"] for row in runs), "runs": runs}, as_json, _print_bucket)


def _print_bucket(facts: Fields) -> None:
    print(f"{in_bytes(facts['bytes'])} in total")
    _print_runs(facts["runs"])


def _print_runs(runs: list[Fields]) -> None:
    if runs:
        cells = [[row["name"], *(in_bytes(row[key]) for key in RUN_COLUMNS.values())] for row in runs]
        print_table(["run", *RUN_COLUMNS], cells, right=[*RUN_COLUMNS], separate=True)
        print("`spore rm RUN --history --purge` frees a run's history and trash")


def _print_disk(facts: Fields) -> None:
    rows = [
        (PURPOSES[row["purpose"]][0], f"{row['files']:,}", in_bytes(row["bytes"]), PURPOSES[row["purpose"]][1])
        for row in sorted(facts["purposes"], key=lambda row: -row["bytes"])
    ]
    print_table(["used for", "files", "size", "to free it"], rows, right=["files", "size"], spare=["files"])
    disk = f"{in_bytes(facts['disk']['used_bytes'])} used and {in_bytes(facts['disk']['available_bytes'])} free"
    print_plain(f"{in_bytes(facts['bytes'])} in total; the disk of {facts['root']} has {disk}")
    if facts["unreadable"]:
        print(f"not counted: {counted(facts['unreadable'], 'path')} that this user cannot read")
    if facts["largest"]:
        largest = [(row["prefix"], f"{row['artifacts']:,}", in_bytes(row["bytes"])) for row in facts["largest"]]
        print_table(["largest here", "versions", "size"], largest, right=["versions", "size"], separate=True)
    _print_runs(facts["runs"])
