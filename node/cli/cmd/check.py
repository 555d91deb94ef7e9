"""`spore check`: validate a hosts file."""

import sys
from dataclasses import asdict
from pathlib import Path

import click

from node.base.ipc.errors import EXIT_USAGE
from node.base.render.text import print_json
from node.cli.options import UserPath, command


# JSON: ConfigCheck
@command("spore check distributed_hosts.yaml")
@click.argument("path", metavar="[DIR|FILE]", required=False, type=UserPath())
@click.option("--convert", is_flag=True, help="Print a legacy hosts file converted to spore's format.")
def check(path: Path | None, directory: Path, convert: bool, as_json: bool) -> int:
    """Validate a hosts file.

    Checks FILE, or the hosts file in DIR, and reports every error with its line number. Exits 2 if the file is invalid.
    """
    from node.config import converted, inspect_file

    found = inspect_file(path or directory)
    if convert and found.fleet:
        print(converted(Path(found.filename).read_bytes()), end="")
        return 0
    if as_json:
        facts = {
            "file": found.filename,
            "usable": found.fleet is not None,
            "cluster": found.fleet.cluster if found.fleet else None,
            "hosts": sorted(found.fleet.hosts) if found.fleet else [],
            "errors": [asdict(problem) for problem in found.errors],
            "warnings": [asdict(problem) for problem in found.warnings],
        }
        print_json(facts)
    else:
        print(found.report(), file=sys.stdout if found.fleet else sys.stderr)
    return 0 if found.fleet else EXIT_USAGE
