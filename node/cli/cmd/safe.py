"""`spore safe`: prints the agent's verdict on whether this machine may be destroyed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from node.cli.cmd.wait import FLUSH_SECONDS, at_risk, uploading
from node.cli.options import SECONDS, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import AgentResponseError, CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, plain, print_json, print_table
from node.workflows.progress import ProgressLine, watching

PATIENCE_SECONDS = 10.0  # beyond the deadline, for an agent that is paused or hangs
OLDER_AGENT = "safe takes no '"  # how an agent of an older release refuses an argument


@click.command()
@click.option("--deadline", metavar="S", type=SECONDS, default=FLUSH_SECONDS, help="At most this long (default 60).")
@click.option("--ignore", metavar="PATTERN", multiple=True, help="Unprotected files that may be lost, as 'logs/*'.")
@click.option("--with", "ending", metavar="NODES", multiple=True, help="Nodes that end together with it, as 'gpu-*'.")
@click.option("--local", is_flag=True, help="Do not count those nodes, but check only this node's data.")
@click.option("--outside", is_flag=True, help="And only when all that the buckets take is verified there.")
@folder_option
@json_option
def safe(
    deadline: float,
    ignore: tuple[str, ...],
    ending: tuple[str, ...],
    local: bool,
    outside: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Say whether this machine may end now.

    Ingests what was written, replicates it, has other nodes confirm their copies, and exits 0 only if nothing would be
    lost.
    """
    given = {"ignore": list(ignore), "ending": list(ending), "local": local, "outside": outside}
    arguments = {"deadline_seconds": deadline, **{name: value for name, value in given.items() if value}}
    try:
        with (
            Client(directory, deadline + PATIENCE_SECONDS) as client,
            watching(directory, ProgressLine("safe"), uploading if outside else at_risk()),
        ):
            facts = _ask(client, arguments)
    except TimeoutError:
        raise CommandError("do not end this machine yet: its agent did not answer in time; see its log") from None
    if as_json:
        print_json(facts)
    elif facts["safe"]:
        print("\n".join(map(plain, _yes(facts))))
    else:
        _print_reasons(facts)
    if not facts["safe"]:
        raise CommandError(plain(_no(facts)))


def _ask(client: Client, arguments: dict[str, Any]) -> dict[str, Any]:
    """An agent of an older release, still running after an upgrade, leaves `--ignore` to its caller."""
    try:
        return dict(client.ask("safe", **arguments))
    except AgentResponseError as refusal:
        if not refusal.message.startswith(OLDER_AGENT):
            raise
        if "ending" in arguments or "local" in arguments:
            raise CommandError("the running agent is too old for --with; restart it to upgrade it") from None
    from protocol.verdict import CopyReport, Evidence, FileGroup, FileReport, decide

    ignore = arguments.pop("ignore", ())
    facts = dict(client.ask("safe", **arguments))
    groups = [(FileGroup(each["folder"], each["example"], each["files"]), each) for each in facts["unprotected"]]
    lost = {row["name"]: row["why"] for row in (*facts["lost"], *facts.get("outside", {}).get("missing", ()))}
    files = FileReport(facts["complete"], lost, [group for group, _ in groups])
    verdict = decide(Evidence(CopyReport(complete=True), files, store_trouble="", ignore=ignore))
    return facts | {"safe": verdict.safe, "unprotected": [each for key, each in groups if key in verdict.unprotected]}


def _yes(facts: dict[str, Any]) -> list[str]:
    """The agent of an older release reports none of the details."""
    where = "on other nodes" + " or in a bucket" * ("buckets" in facts)
    directories = " and ".join(facts.get("directories", ["its root"]))
    lines = [f"this machine may end: every file in {directories} has a copy {where}, or is ignored"]
    if "outside" in facts:
        lines.append(_in_buckets(facts["outside"]))
    if group := facts.get("group"):
        lines.append(f"these nodes were checked too, and may end with it: {', '.join(group)}")
    if facts.get("two_nodes"):
        lines.append("this fleet has two nodes, so one other copy is enough; set min_copies to require more")
    if count := facts.get("ephemeral_only"):
        lines.append(
            f"warning: the copies of {counted(count, 'artifact')} are on ephemeral nodes only; "
            "add a persistent node or a bucket, or name the nodes that end together with --with"
        )
    return lines


def _in_buckets(there: dict[str, Any]) -> str:
    buckets = ", ".join(there["buckets"])
    if not there["artifacts"]:
        return f"nothing was written here that goes to {buckets}"
    said = f"{counted(there['artifacts'], 'artifact')} written here, verified in {buckets}"
    if replaced := there["replaced"]:
        named = replaced[0] + f" and {len(replaced) - 1:,} more" * (len(replaced) > 1)
        said += f"; another run has written {named} later, and ours is below .spore/versions/"
    return said


def _no(facts: dict[str, Any]) -> str:
    if missing := facts.get("outside", {}).get("missing"):
        files, buckets = counted(facts["outside"]["missing_count"], "file"), ", ".join(facts["outside"]["buckets"])
        named = f"{missing[0]['name']}{', …' * (len(missing) > 1)}"
        return f"do not end this machine yet: {files} missing in {buckets} ({named})"
    if general := [row for row in facts["lost"] if row.get("general")]:
        return f"do not end this machine yet: {general[0]['name']}: {general[0]['why']}"
    if count := len(facts["lost"]) + sum(group["files"] for group in facts["unprotected"]):
        return f"do not end this machine yet: {counted(count, 'file')} would be lost with it"
    return "the root was not looked at completely: ask again in a while, or use --ignore '*'"


def _print_reasons(facts: dict[str, Any]) -> None:
    missing = facts.get("outside", {}).get("missing", [])
    shown = {row["name"] for row in missing[:LISTED_MAX]}
    _print_rows("not in the bucket", missing)
    _print_rows("would be lost", [row for row in facts["lost"] if row["name"] not in shown])
    if groups := facts["unprotected"]:
        from node.cli.views.unprotected import print_unprotected

        sums = {key: sum(group[key] for group in groups) for key in ("files", "bytes")}
        print_unprotected({**sums, "complete": True, "groups": groups})


def _print_rows(heading: str, rows: list[dict[str, Any]]) -> None:
    if rows:
        listed = [(row["name"], in_bytes(row["size"]), row["why"]) for row in rows[:LISTED_MAX]]
        print_table([heading, "size", "why"], listed, right=["size"])
    if len(rows) > LISTED_MAX:
        print(f"… and {len(rows) - LISTED_MAX:,} more; --json lists them")
