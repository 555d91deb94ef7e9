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

    All, or those whose names match GLOB (quote it: 'model/*'), with what others wrote under these names. With a "/" at
    its end GLOB is the name of a folder, and what is in it is listed.
    """
    with Client(directory) as client:
        if glob is not None and glob.endswith("/"):
            with suppress(AgentResponseError):  # no folder: what lies below the name is listed
                _print_contents(client, glob, as_json)
                return
            glob += "*"
        if as_json:
            print_json_rows(client.rows("ls", glob=glob))
            return
        globs = [glob] if glob is None else [glob, f"{glob}~*"]
        # A file and a folder can have one name.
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
@click.option("--transfers", is_flag=True, help="Also by which ways it was lately fetched, and why those.")
@folder_option
@json_option
def where(name: str, transfers: bool, directory: Path, as_json: bool) -> None:
    """Who holds an artifact, and whether it is durable."""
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
    """List the versions of an artifact that are kept.

    The newest first, with what others wrote under NAME. `spore get NAME --version V` fetches one.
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
    """What others wrote under a name, and this name went on without."""
    for sibling in siblings:
        size, origin, name = in_bytes(sibling["size"]), plain(sibling["origin"]), plain(sibling["name"])
        print(f"what {origin} wrote under it stays as {name}, {size}; `spore rm '{name}'` removes it")


def _print_choices(choices: list[dict[str, Any]]) -> None:
    if not choices:
        print("no transfer of it lately, as far as this node knows")
        return
    rows = [(c["direction"], ", ".join(c["peers"]), c["transport"], c["why"], c["outcome"]) for c in choices]
    print_table(["transfer", "peers", "by", "because", "outcome"], rows, spare=["transfer"])


@click.command()
@click.option("--cluster", is_flag=True, help="Of all nodes: what is held by nobody who is there, or by too few.")
@click.option("--unprotected", is_flag=True, help="Only what lies in the root and is not protected at all.")
@folder_option
@json_option
def risk(cluster: bool, unprotected: bool, directory: Path, as_json: bool) -> None:
    """What would be lost if this node died now, and why."""
    from node.cli.views.unprotected import print_unprotected

    if cluster and unprotected:
        raise CommandError("each node knows its own root alone; leave out --cluster", EXIT_USAGE)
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
            with suppress(AgentResponseError):  # an older agent does not know
                print_unprotected(client.ask("unprotected"))


def _print_risk(rows: list[dict[str, Any]], survival: dict[str, Any]) -> None:
    if not rows:
        print("nothing is at risk: all that was accepted here is durable on other nodes")
        return
    cells = [(r["name"], in_bytes(r["size"]), f"{r['copies']} of {r['needed']}", r["why"]) for r in rows]
    print_table(["name", "size", "receipts", "why"], cells, right=["size"], spare=["receipts"])
    accepted = [row for row in rows if row["digest"]]
    if databases := len(rows) - len(accepted):
        print(f"of {counted(databases, 'database')} you would lose what changed since the last snapshot")
    total = {"artifacts": len(accepted), "bytes": sum(row["size"] for row in accepted)}
    print(f"if this node died now you would lose {loss(total, survival)}")
    _print_unkept([row for row in accepted if not row["copies"]])


def _print_unkept(rows: list[dict[str, Any]]) -> None:
    """What a user can lose without the node dying: an older agent does not tell how it keeps what it has accepted."""
    linked = [row for row in rows if row.get("kept") == "link"]
    if linked:
        total = {"artifacts": len(linked), "bytes": sum(row["size"] for row in linked)}
        print(f"{amount(total)} held by a second name: a write to the file before it is sent is a loss")
    for row in rows:
        if row.get("kept") == "file":
            print(f"{plain(row['name'])}: a change or a removal before it is sent is a loss")


@click.command()
@click.option("--follow", is_flag=True, help="Go on with what happens next, until interrupted.")
@folder_option
@json_option
def events(follow: bool, directory: Path, as_json: bool) -> None:
    """What the agent reported lately: peers, refusals, losses."""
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
    """What nobody else has, and what of it the notice could save; an older agent tells only what is not durable."""
    if not survival:
        return amount(total)
    lost = {"artifacts": survival["lost_artifacts"], "bytes": survival["lost_bytes"]}
    saved = {"artifacts": survival["savable_artifacts"], "bytes": survival["savable_bytes"]}
    kinds = f" ({plain(', '.join(survival['lost_kinds']))})" if survival["lost_kinds"] else ""
    notice = f"a notice of {survival['notice_seconds']:g} s could save" if survival["notice_seconds"] else "no notice:"
    return f"{amount(lost)}{kinds}; {notice} {amount(saved)}"


def _print_cluster_risk(rows: list[dict[str, Any]]) -> None:
    if not rows:
        print("nothing is at risk: every artifact of the cluster has its copies")
        return
    cells = [(r["name"], in_bytes(r["size"]), r["origin"], f"{r['copies']} of {r['needed']}", r["why"]) for r in rows]
    print_table(["name", "size", "origin", "copies", "why"], cells, right=["size"], spare=["origin", "size"])
    lost = [row for row in rows if row["lost"]]
    total = {"artifacts": len(lost), "bytes": sum(row["size"] for row in lost)}
    print(f"{amount(total)} held by nobody who is there, {counted(len(rows) - len(lost), 'artifact')} by too few")
    if len(rows) >= CLUSTER_RISKS_MAX:
        print("there are more: these are the most endangered")


def amount(facts: dict[str, Any]) -> str:
    return f"{counted(facts['artifacts'], 'artifact')}, {in_bytes(facts['bytes'])}"


def _copies(count: int) -> str:
    return "1 copy" if count == 1 else f"{count} copies"


def _ago(stamp_ms: int | None) -> str | None:
    """How long ago a stamp in milliseconds since 1970 was."""
    return f"{in_time(max(0.0, time.time() - stamp_ms / 1000))} ago" if stamp_ms else None
