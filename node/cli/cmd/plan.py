"""`spore plan`: explain the placement of an artifact."""

from pathlib import Path
from typing import Any

import click

from node.base.ipc.client import ask
from node.base.ipc.errors import EXIT_USAGE, CommandError
from node.base.render.text import counted, print_facts, print_plain, print_table, yes
from node.cli.options import UserPath, command
from node.commands.workflows.resolution import takes_short_names
lazy from node.commands.workflows.offline_plan import plan_offline


# JSON: Plan
@command("spore plan model/best.pth", wide=True)
@click.argument("name")
@click.option(
    "--hosts",
    "hosts_file",
    type=UserPath(),
    help="Plan for the cluster in this hosts file, assuming that every node is alive and has free space.",
)
@click.option("--origin", help="With --hosts: the node that writes the artifact.")
@takes_short_names()
def plan(name: str, hosts_file: Path | None, origin: str | None, directory: Path, as_json: bool) -> None:
    """Show where an artifact should be stored, and why.

    Lists the selected nodes in upload order, and why each other node was skipped. With --hosts, no agent is needed and
    the artifact need not exist.
    """
    if hosts_file is not None:
        facts = plan_offline(name, hosts_file, origin)
    elif origin is not None:
        raise CommandError("--origin needs --hosts; a running cluster knows the artifact's origin", EXIT_USAGE)
    else:
        facts = ask(directory, "plan", name=name)
    print_facts(facts, as_json, _print_plan)


def _print_plan(facts: dict[str, Any]) -> None:
    promise = f"{counted(facts['copies'], 'receipt')} over {counted(facts['domains'], 'domain')} make it durable"
    short = "" if facts["enough"] else "; too few stores are eligible, so it stays at risk"
    print_plain(f"{facts['name']}: kind {facts['kind']}, {facts['strategy']}; {promise}{short}")
    rows = [(h["node"], h["domain"], h["role"], yes(h["counts"]), yes(h["holds"]), h["why"]) for h in facts["holders"]]
    print_table(["holder", "domain", "role", "counts", "has it", "why"], rows, spare=["role", "domain"])
    if facts["others"]:
        print_table(["skipped", "why"], [(other["node"], other["why"]) for other in facts["others"]], separate=True)
