"""`spore safe`: ask the agent whether this machine can be destroyed without data loss, and print the answer."""

from pathlib import Path
from typing import Any

import click

from node.cli.cmd.flush import FLUSH_SECONDS
from node.cli.options import SECONDS, command
from node.cli.views.artifacts import print_reasons, print_unprotected
from node.ipc.address import SECOND_NODES
from node.ipc.client import Client
from node.ipc.errors import CommandError
from node.render.text import LISTED_MAX, counted, plain, print_json
from node.workflows.background import has_identity
from node.workflows.errors import row_code
from node.workflows.progress import ProgressLine, ReplicationProgress, uploading, watching
from node.workflows.safety import request_verdict
from protocol.errors import Code, Reason

GRACE_SECONDS = 10.0  # extra wait after the deadline, in case the agent is paused or hung


# JSON: Safe
@command("spore safe", "spore safe --with 'gpu-*' --ignore 'logs/*'", wide=True)
@click.option(
    "--deadline", "--timeout", metavar="S", type=SECONDS, default=FLUSH_SECONDS, help="Give up after S (default: 60)."
)
@click.option(
    "--ignore",
    metavar="PATTERN",
    multiple=True,
    help="Accept the loss of matching unprotected files, such as 'logs/*'.",
)
@click.option(
    "--with", "ending", metavar="NODES", multiple=True, help="Nodes that will be destroyed too, such as 'gpu-*'."
)
@click.option("--local", is_flag=True, help="With --with: check only this node's data.")
@click.option("--outside", is_flag=True, help="Also require verified backups in the configured buckets.")
def safe(
    deadline: float,
    ignore: tuple[str, ...],
    ending: tuple[str, ...],
    local: bool,
    outside: bool,
    directory: Path,
    as_json: bool,
) -> None:
    """Check whether this machine can be destroyed without data loss.

    Ingests new files, replicates them, and has other nodes confirm their copies. Exits 0 only if nothing would be lost.
    """
    given = {"ignore": list(ignore), "ending": list(ending), "local": local, "outside": outside}
    arguments = {"deadline_seconds": deadline, **{name: value for name, value in given.items() if value}}
    for node in [*_other_nodes(directory), directory]:
        facts = _verdict(node, deadline, outside, arguments)
        if not facts["safe"]:
            break
    if as_json:
        print_json(facts)
    elif facts["safe"]:
        print("\n".join(map(plain, _describe_safe(facts))))
    else:
        _print_unsafe(facts)
    if not facts["safe"]:
        why = _failure(facts)
        raise CommandError(f"not safe to destroy this machine: {plain(why)}", code=why.code)


def _other_nodes(directory: Path) -> list[Path]:
    """Return the data directories of this machine's other nodes, whether `directory` is its first or a second one."""
    above = directory.parent.parent
    first = above if directory.parent.name == SECOND_NODES and has_identity(above) else directory
    return [node for node in (first, *first.glob(f"{SECOND_NODES}/*")) if node != directory and has_identity(node)]


def _verdict(directory: Path, deadline: float, outside: bool, arguments: dict[str, Any]) -> dict[str, Any]:
    try:
        with (
            Client(directory, deadline + GRACE_SECONDS) as client,
            watching(directory, ProgressLine("safe"), uploading if outside else ReplicationProgress()),
        ):
            return request_verdict(client, arguments)
    except TimeoutError:
        message = "not safe to destroy this machine: its agent did not answer in time; see its log"
        raise CommandError(message, code=Code.TIMEOUT) from None


def _describe_safe(facts: dict[str, Any]) -> list[str]:
    """Return the lines that say this machine is safe to destroy. An older agent omits the optional details."""
    where = "on other nodes" + " or in a bucket" * ("buckets" in facts)
    directories = " and ".join(facts.get("directories", ["its root"]))
    lines = [f"safe to destroy this machine: every file in {directories} has a copy {where}, or is ignored"]
    if "outside" in facts:
        lines.append(_in_buckets(facts["outside"]))
    if group := facts.get("group"):
        lines.append(f"these nodes were checked too, and can be destroyed with it: {', '.join(group)}")
    if facts.get("two_nodes"):
        lines.append("only one other node stores copies, so one other copy is enough; set min_copies to require more")
    if count := facts.get("ephemeral_only"):
        lines.append(
            f"warning: the copies of {counted(count, 'artifact')} are on ephemeral nodes only; add a persistent "
            "node or a bucket, or use --with to name the nodes that will be destroyed too"
        )
    return lines


def _in_buckets(there: dict[str, Any]) -> str:
    buckets = ", ".join(there["buckets"])
    if not there["artifacts"]:
        return f"no artifact written here is configured for backup to {buckets}"
    said = f"{counted(there['artifacts'], 'artifact')} written here, verified in {buckets}"
    if replaced := there["replaced"]:
        named = replaced[0] + f" and {len(replaced) - 1:,} more" * (len(replaced) > 1)
        said += f"; another run overwrote {named}, and this node's version is under .spore/versions/"
    return said


def _failure(facts: dict[str, Any]) -> Reason:
    """Return the main reason why this machine is not safe to destroy."""
    if missing := facts.get("outside", {}).get("missing"):
        files, buckets = counted(facts["outside"]["missing_count"], "file"), ", ".join(facts["outside"]["buckets"])
        named = f"{missing[0]['name']}{', …' * (len(missing) > 1)}"
        return Reason(Code.BACKUP_PENDING, f"{files} missing in {buckets} ({named})")
    if general := [row for row in facts["lost"] if row.get("general")]:
        return Reason(row_code(general[0], Code.UNCONFIRMED), f"{general[0]['name']}: {general[0]['why']}")
    if count := len(facts["lost"]) + sum(group["files"] for group in facts["unprotected"]):
        code = row_code([*facts["lost"], *facts["unprotected"]][0], Code.UNDER_REPLICATED)
        return Reason(code, f"{counted(count, 'file')} would be lost with it")
    return Reason(Code.IN_PROGRESS, "the scan of the root is incomplete; try again later, or use --ignore '*'")


def _print_unsafe(facts: dict[str, Any]) -> None:
    missing = facts.get("outside", {}).get("missing", [])
    shown = {row["name"] for row in missing[:LISTED_MAX]}
    print_reasons("not in the bucket", missing)
    print_reasons("would be lost", [row for row in facts["lost"] if row["name"] not in shown])
    if groups := facts["unprotected"]:
        sums = {key: sum(group[key] for group in groups) for key in ("files", "bytes")}
        print_unprotected({**sums, "complete": True, "groups": groups})
