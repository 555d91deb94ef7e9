"""Commands about where data goes: plan, pin, unpin, age, recommend."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from node.cli.options import UserPath, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, CommandError
from node.render.text import counted, in_time, plain, print_json, print_json_rows, print_table, yes


@click.command()
@click.argument("name")
@click.option(
    "--hosts",
    "hosts_file",
    type=UserPath(),
    help="Plan for the cluster in this hosts file, assuming that every node is alive and has free space.",
)
@click.option("--origin", help="With --hosts: the node that writes the artifact.")
@folder_option
@json_option
def plan(name: str, hosts_file: Path | None, origin: str | None, directory: Path, as_json: bool) -> None:
    """Show where an artifact should be stored, and why.

    Lists the selected nodes in upload order, and why each other node was skipped. With --hosts, no agent is needed and
    the artifact need not exist.
    """
    if hosts_file is not None:
        facts = _plan_offline(name, hosts_file, origin)
    elif origin is not None:
        raise CommandError("--origin needs --hosts; a running cluster knows the artifact's origin", EXIT_USAGE)
    else:
        with Client(directory) as client:
            facts = client.ask("plan", name=name)
    if as_json:
        print_json(facts)
    else:
        _print_plan(facts)


def _plan_offline(name: str, hosts_file: Path, origin: str | None) -> dict[str, Any]:
    from node.cli.offline_plan import plan_offline  # YAML and pydantic are loaded where a hosts file is read

    return plan_offline(name, hosts_file, origin)


def _print_plan(facts: dict[str, Any]) -> None:
    promise = f"{counted(facts['copies'], 'receipt')} over {counted(facts['domains'], 'domain')} make it durable"
    short = "" if facts["enough"] else "; too few stores are eligible, so it stays at risk"
    print(f"{plain(facts['name'])}: kind {facts['kind']}, {facts['strategy']}; {promise}{short}")
    rows = [(h["node"], h["domain"], h["role"], yes(h["counts"]), yes(h["holds"]), h["why"]) for h in facts["holders"]]
    print_table(["holder", "domain", "role", "counts", "has it", "why"], rows, spare=["role", "domain"])
    if facts["others"]:
        print()
        print_table(["skipped", "why"], [(other["node"], other["why"]) for other in facts["others"]])


@click.command()
@click.argument("name")
@click.option("--node", default="", help="The node (default: this one).")
@folder_option
@json_option
def pin(name: str, node: str, directory: Path, as_json: bool) -> None:
    """Keep a copy of an artifact on a node.

    A pin overrides the placement strategy and the node's role. A pinned copy is never evicted.
    """
    _pin(name, node, directory, as_json, pinned=True)


@click.command()
@click.argument("name")
@click.option("--node", default="", help="The node (default: this one).")
@folder_option
@json_option
def unpin(name: str, node: str, directory: Path, as_json: bool) -> None:
    """Remove a pin, so that the placement policy applies again."""
    _pin(name, node, directory, as_json, pinned=False)


def _pin(name: str, node: str, directory: Path, as_json: bool, pinned: bool) -> None:
    with Client(directory) as client:
        facts = client.ask("pin", name=name, node=node, pinned=pinned)
    if as_json:
        print_json(facts)
    else:
        print(f"{plain(facts['name'])} is {'pinned to' if pinned else 'no longer pinned to'} {facts['node']}")


@click.command()
@click.argument("glob", required=False)
@click.option("--plot", metavar="FILE", type=UserPath(), help="Write a chart of the ages to this SVG file.")
@folder_option
@json_option
def age(glob: str | None, plot: Path | None, directory: Path, as_json: bool) -> None:
    """Show the age of the newest versions, and who lacks them.

    Prints a row for each kind, and for each directory or origin below it. GLOB (quote it) selects among these prefixes.
    """
    with Client(directory) as client:
        rows = client.ask("age", glob=glob)
    if plot is not None:
        from node.cli.views.age_plot import draw

        draw(rows, plot)
    if as_json:
        print_json_rows(rows)
        return
    cells = [(r["prefix"], in_time(r["age_seconds"]), f"{r['copies']}", r["name"], ", ".join(r["stale"])) for r in rows]
    print_table(["prefix", "age", "copies", "newest", "missing on"], cells, right=["copies"])


@click.command()
@folder_option
@json_option
def recommend(directory: Path, as_json: bool) -> None:
    """Suggest data moves and configuration changes."""
    with Client(directory) as client:
        rows = client.ask("recommend")
    if as_json:
        print_json_rows(rows)
        return
    if not rows:
        print("nothing to do: every artifact is placed correctly, and every disk has free space")
        return
    cells = [(r["action"], r["name"], r["from"], r["to"], yes(r["by_itself"]), r["why"]) for r in rows]
    print_table(["action", "artifact", "from", "to", "automatic", "why"], cells, spare=["from", "automatic"])
