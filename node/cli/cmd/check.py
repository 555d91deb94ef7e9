"""`spore check`: validate a hosts file, and show what its kinds take from a directory."""

import sys
from dataclasses import asdict
from pathlib import Path

import click

from node.base.ipc.errors import EXIT_USAGE
from node.base.render.text import LISTED_MAX, print_json, print_omitted, print_table
from node.cli.options import UserPath, command
lazy from node.config import converted, inspect_file
lazy from node.ingest.root.preview import Preview, preview

HOSTS_NAMED_MAX = 3  # in one cell of the table


# JSON: ConfigCheck
@command("spore check distributed_hosts.yaml", "spore check distributed_hosts.yaml .", wide=True)
@click.argument("path", metavar="[DIR|FILE]", required=False, type=UserPath())
@click.argument("root", required=False, type=click.Path(exists=True, file_okay=False))
@click.option("--unlisted", metavar="NAME", multiple=True, help="A role or node that only tokens add (repeatable).")
@click.option("--convert", is_flag=True, help="Print a legacy hosts file converted to spore's format.")
def check(
    path: Path | None, root: str | None, unlisted: tuple[str, ...], directory: Path, convert: bool, as_json: bool
) -> int:
    """Validate a hosts file, and preview its kinds.

    Checks FILE, or the hosts file in DIR, and reports every error with its line number. Exits 2 if the file is invalid,
    or if no host has a role that publishes a cluster-wide kind.

    With ROOT, a directory in which your programs have run, it shows which kind takes which files, their paths on other
    nodes, and the files that get no copy. It reads names for at most 10 s, and changes nothing.
    """
    found = inspect_file(path or directory, unlisted)
    if convert and found.fleet:
        print(converted(Path(found.filename).read_bytes()), end="")
        return 0
    files = preview(found.fleet, root) if found.fleet and root else None
    found = found.strict()
    if as_json:
        facts = {
            "file": found.filename,
            "usable": found.fleet is not None,
            "cluster": found.fleet.cluster if found.fleet else None,
            "hosts": sorted(found.fleet.hosts) if found.fleet else [],
            "errors": [asdict(problem) for problem in found.errors],
            "warnings": [asdict(problem) for problem in found.warnings],
            "preview": asdict(files) if files else None,
        }
        print_json(facts)
    else:
        if files:
            _print_preview(files)
        print(found.report(), file=sys.stdout if found.fleet else sys.stderr)
    return 0 if found.fleet else EXIT_USAGE


def _print_preview(files: Preview) -> None:
    taken = [(each.kind, each.count, each.example, each.replica, _hosts(each.wanted_by)) for each in files.taken]
    not_taken = [(each.count, each.example, each.why) for each in files.not_taken]
    for headings, rows, nothing in (
        (["kind", "count", "example", "on other nodes", "wanted by"], taken, "No kind takes a file."),
        (["no copy", "example", "why"], not_taken, "No file is left out, apart from ignored ones and those in git."),
    ):
        if rows:
            print_table(headings, rows[:LISTED_MAX], right=["count", "no copy"])
        else:
            print(nothing)
        print_omitted(rows, "… and {} more; --json lists all")
        print()
    if not files.complete:
        print("The directory is too large to read all of it now, so files are missing above.")


def _hosts(names: list[str]) -> str:
    return f"{len(names)} hosts" if len(names) > HOSTS_NAMED_MAX else ", ".join(names) or "no listed host"
