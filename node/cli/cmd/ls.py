"""Commands that look at artifacts, and at what happened: ls, where, risk, events."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from node.cli.options import folder_option, json_option
from node.ipc.address import CLUSTER_RISKS_MAX
from node.ipc.client import Client
from node.ipc.errors import EXIT_USAGE, AgentResponseError, CommandError
from node.render.text import counted, in_bytes, in_time, moment, plain, print_json, print_json_rows, print_table, short


@click.command()
@click.argument("glob", required=False)
@folder_option
@json_option
def ls(glob: str | None, directory: Path, as_json: bool) -> None:
    """List artifacts.

    Lists all artifacts, or those whose names match GLOB (quote it), with their conflict copies. If GLOB ends in "/",
    lists the contents of that directory.
    """
    with Client(directory) as client:
        if glob is not None and glob.endswith("/"):
            with suppress(AgentResponseError):  # not a directory artifact: list the names with this prefix
                _print_contents(client, glob, as_json)
                return
            glob += "*"
        if as_json:
            print_json_rows(client.rows("ls", glob=glob))
            return
        globs = [glob] if glob is None else [glob, f"{glob}~*"]
        # A file and a directory can have the same name.
        rows = {(row["name"], row.get("folder", False)): row for each in globs for row in client.rows("ls", glob=each)}
        cells = [
            (
                name + "/" * is_folder,
                in_bytes(r["size"]),
                r["copies"],
                r["state"],
                r["origin"],
                short(r["digest"]),
            )
            for (name, is_folder), r in sorted(rows.items())
        ]
    print_table(
        ["name", "size", "copies", "state", "origin", "digest"],
        cells,
        right=["size", "copies"],
        spare=["state", "digest", "origin"],
    )


def _print_contents(client: Client, name: str, as_json: bool) -> None:
    rows = client.rows("contents", name=name)
    if as_json:
        print_json_rows(rows)
        return
    print_table(
        ["path", "size"], [(r["path"] + "/" * (r["type"] == "folder"), in_bytes(r["size"])) for r in rows], ["size"]
    )


@click.command()
@click.argument("name")
@click.option("--transfers", is_flag=True, help="Also show its recent transfers, and why each transport was chosen.")
@folder_option
@json_option
def where(name: str, transfers: bool, directory: Path, as_json: bool) -> None:
    """Show which nodes store an artifact, and whether it is durable."""
    with Client(directory) as client:
        facts = client.ask("where", name=name)
    if as_json:
        print_json(facts)
        return
    safe = "durable" if facts["durable"] else "not durable yet"
    print(f"{plain(facts['name'])}  {in_bytes(facts['size'])}, {_copies(facts['copies'])}, {safe}")
    print(f"digest {facts['digest']}")
    rows = [(h["node"], short(h["store"]), h["domain"], h["state"], _ago(h["verified_at"])) for h in facts["holders"]]
    print_table(["node", "store", "domain", "state", "verified"], rows, spare=["store", "verified"])
    print_set_apart(facts.get("set_apart", ()))
    if transfers:
        print()
        _print_choices(facts["transfers"])


@click.command()
@click.argument("name")
@folder_option
@json_option
def versions(name: str, directory: Path, as_json: bool) -> None:
    """List the stored versions of an artifact.

    Lists the newest first, including conflict copies. `spore get NAME --version V` downloads one.
    """
    with Client(directory) as client:
        rows = client.ask("versions", name=name)
    if as_json:
        print_json_rows(rows)
        return
    cells = [
        (short(r["digest"]), moment(r["modified_at"]), in_bytes(r["size"]), r["copies"], r["origin"], r["name"])
        for r in rows
    ]
    print_table(
        ["version", "modified", "size", "copies", "origin", "name"], cells, right=["size", "copies"], spare=["origin"]
    )


def print_set_apart(siblings: Sequence[dict[str, Any]]) -> None:
    """Print the conflict copies of an artifact."""
    for sibling in siblings:
        size, origin, name = in_bytes(sibling["size"]), plain(sibling["origin"]), plain(sibling["name"])
        print(f"the version from {origin} is kept as the conflict copy {name}, {size}; `spore rm '{name}'` deletes it")


def _print_choices(choices: list[dict[str, Any]]) -> None:
    if not choices:
        print("this node knows of no recent transfer of this artifact")
        return
    rows = [(c["direction"], ", ".join(c["peers"]), c["transport"], c["why"], c["outcome"]) for c in choices]
    print_table(["transfer", "peers", "transport", "why", "outcome"], rows, spare=["transfer"])


@click.command()
@click.option("--cluster", is_flag=True, help="Show the lost and under-replicated artifacts of the whole cluster.")
@click.option("--unprotected", is_flag=True, help="Show only the files in the root that spore does not protect.")
@folder_option
@json_option
def risk(cluster: bool, unprotected: bool, directory: Path, as_json: bool) -> None:
    """Show what would be lost if this node died now, and why."""
    from node.cli.views.unprotected import print_unprotected

    if cluster and unprotected:
        raise CommandError("--unprotected covers only this node's root; omit --cluster", EXIT_USAGE)
    with Client(directory) as client:
        if unprotected:
            facts = client.ask("unprotected")
            print_json(facts) if as_json else print_unprotected(facts)
            return
        rows = client.ask("risk", cluster=cluster)
        if as_json:
            print_json_rows(rows)
        elif cluster:
            _print_cluster_risk(rows)
        else:
            _print_risk(rows, client.ask("status").get("survival", {}))
            with suppress(AgentResponseError):  # an older agent lacks this request
                print_unprotected(client.ask("unprotected"))


def _print_risk(rows: list[dict[str, Any]], survival: dict[str, Any]) -> None:
    if not rows:
        print("nothing is at risk: every artifact accepted here is durable on other nodes")
        return
    cells = [(r["name"], in_bytes(r["size"]), f"{r['copies']} of {r['needed']}", r["why"]) for r in rows]
    print_table(["name", "size", "receipts", "why"], cells, right=["size"], spare=["receipts"])
    accepted = [row for row in rows if row["digest"]]
    if databases := len(rows) - len(accepted):
        print(f"{counted(databases, 'database')} would lose the changes since the last snapshot")
    total = {"artifacts": len(accepted), "bytes": sum(row["size"] for row in accepted)}
    print(f"if this node died now you would lose {loss(total, survival)}")
    _print_unkept([row for row in accepted if not row["copies"]])


def _print_unkept(rows: list[dict[str, Any]]) -> None:
    """Warn about artifacts that changing the user's file would destroy. An older agent does not report `kept`."""
    linked = [row for row in rows if row.get("kept") == "link"]
    if linked:
        total = {"artifacts": len(linked), "bytes": sum(row["size"] for row in linked)}
        print(f"{amount(total)} kept as hard links: modifying such a file before it is replicated loses that version")
    for row in rows:
        if row.get("kept") == "file":
            print(f"{plain(row['name'])}: modifying or deleting the file before it is replicated loses that version")


@click.command()
@click.option("--follow", is_flag=True, help="Keep printing new events until interrupted.")
@folder_option
@json_option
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


def loss(total: dict[str, int], survival: dict[str, Any]) -> str:
    """Describe the data with no remote copy, and how much of it a final flush could save after a preemption notice.

    An older agent sends no `survival`, so the result is `total`, the data that is not durable.
    """
    if not survival:
        return amount(total)
    lost = {"artifacts": survival["lost_artifacts"], "bytes": survival["lost_bytes"]}
    saved = {"artifacts": survival["savable_artifacts"], "bytes": survival["savable_bytes"]}
    kinds = f" ({plain(', '.join(survival['lost_kinds']))})" if survival["lost_kinds"] else ""
    notice = f"a notice of {survival['notice_seconds']:g} s could save" if survival["notice_seconds"] else "no notice:"
    return f"{amount(lost)}{kinds}; {notice} {amount(saved)}"


def _print_cluster_risk(rows: list[dict[str, Any]]) -> None:
    if not rows:
        print("nothing is at risk: every artifact in the cluster has enough copies")
        return
    cells = [(r["name"], in_bytes(r["size"]), r["origin"], f"{r['copies']} of {r['needed']}", r["why"]) for r in rows]
    print_table(["name", "size", "origin", "copies", "why"], cells, right=["size"], spare=["origin", "size"])
    lost = [row for row in rows if row["lost"]]
    total = {"artifacts": len(lost), "bytes": sum(row["size"] for row in lost)}
    print(f"{amount(total)} with no live copy, {counted(len(rows) - len(lost), 'artifact')} with too few copies")
    if len(rows) >= CLUSTER_RISKS_MAX:
        print("the list is truncated: these artifacts are most at risk")


def amount(facts: dict[str, Any]) -> str:
    return f"{counted(facts['artifacts'], 'artifact')}, {in_bytes(facts['bytes'])}"


def _copies(count: int) -> str:
    return "1 copy" if count == 1 else f"{count} copies"


def _ago(stamp_ms: int | None) -> str | None:
    return f"{in_time(max(0.0, time.time() - stamp_ms / 1000))} ago" if stamp_ms else None
