"""Commands that take their time: wait, flush, verify."""

from __future__ import annotations

import fcntl
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import click

from node.cli.options import SECONDS, folder_option, json_option
from node.ipc.client import Client
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, CommandError
from node.render.text import LISTED_MAX, counted, in_bytes, in_time, plain, print_json, print_table, short
from node.workflows.errors import row_code
from node.workflows.progress import Position, ProgressLine, watching
from protocol.errors import Code

WHY_MAX = 300  # characters in the error line, because the reason may list a thousand open files
FLUSH_SECONDS = 60.0  # for interactive use; on a signal the agent applies its own, shorter limit
LAST_SECONDS = 0.5  # for one bucket query, if waiting for copies used up the timeout
MANIFEST_NAME, LOCK_NAME = "manifest.db", "lock"


@click.command()
@click.argument("name")
@click.option("--copies", metavar="K", type=click.IntRange(min=1), help="Wait for K remote copies.")
@click.option("--outside", is_flag=True, help="Wait for a verified backup in each of its buckets.")
@click.option(
    "--domains", metavar="D", type=click.IntRange(min=0), default=0, help="With --copies: across D failure domains."
)
@click.option("--timeout", metavar="S", type=SECONDS, default=0.0, help="Give up after S (default: never).")
@folder_option
@json_option
def wait(
    name: str, copies: int | None, outside: bool, domains: int, timeout: float, directory: Path, as_json: bool
) -> None:
    """Wait until an artifact is replicated or backed up.

    Pass --copies, --outside or both. Exits 1 on timeout.
    """
    if not copies and (domains or not outside):
        raise click.UsageError("Missing option '--copies'" + " or '--outside'" * (not domains) + ".")
    began = time.monotonic()
    facts = _wait_for_copies(name, copies, domains, timeout, directory) if copies else {}
    durable = facts.get("durable", True)
    if outside and durable:
        left = timeout and max(LAST_SECONDS, began + timeout - time.monotonic())
        with Client(directory) as client, watching(directory, ProgressLine(f"wait {name}"), uploading):
            facts |= client.ask("outside", name=name, timeout_seconds=left)
    if as_json:
        print_json(facts)
    if not durable:
        raise CommandError(f"{name} has {facts['copies']} of {copies} copies; `spore risk` says why", code=Code.TIMEOUT)
    if not as_json:
        said = [f"{facts['copies']} copies on other stores"] if copies else []
        said += [f"verified at {url}" for url in facts.get("outside", ())]
        print(plain(f"{facts['name']}: {', '.join(said)}"))


def _wait_for_copies(name: str, copies: int, domains: int, timeout: float, directory: Path) -> dict[str, Any]:
    def look(client: Client) -> Position:
        facts = client.ask("progress", name=name)
        return Position(facts["copies"], copies, "copies", facts["why"])

    with Client(directory) as client, watching(directory, ProgressLine(f"wait {name}"), look):
        return dict(client.ask("wait", name=name, copies=copies, domains=domains, timeout_seconds=timeout))


def uploading(client: Client) -> Position:
    """Return the bytes that this node has uploaded to its buckets, and what is still pending."""
    buckets = [place for place in client.ask("status")["external"] if "url" in place]
    left = {key: sum(place["waiting"][key] for place in buckets) for key in ("artifacts", "bytes")}
    why = next((place["why"] for place in buckets if place["why"]), "")
    waiting = f"{counted(left['artifacts'], 'artifact')}, {in_bytes(left['bytes'])}, not backed up yet"
    return Position(sum(place["sent_bytes"] for place in buckets), why=why or waiting)


def at_risk() -> Callable[[Client], Position]:
    """How much of what is at risk has been pushed: the first look says what the whole of it is."""
    sizes: list[int] = []

    def look(client: Client) -> Position:
        left = client.ask("risk")
        sizes.append(sum(row["size"] for row in left))
        why = f"{counted(len(left), 'artifact')} at risk" + (f" ({left[0]['why']})" if left else "")
        return Position(max(0, sizes[0] - sizes[-1]), sizes[0], why=why)

    return look


@click.command()
@click.option("--deadline", metavar="S", type=SECONDS, default=FLUSH_SECONDS, help="Give up after S (default: 60).")
@folder_option
@json_option
def flush(deadline: float, directory: Path, as_json: bool) -> None:
    """Replicate all data at risk now, and wait for it.

    Exits 1 if any data is still at risk at the deadline.
    """

    with Client(directory) as client:
        with watching(directory, ProgressLine("flush"), at_risk()):
            facts = client.ask("flush", deadline_seconds=deadline)
        left = [] if facts["durable"] else client.ask("risk")
    if as_json:
        print_json(facts)
    elif facts["durable"]:
        print("every artifact accepted here is durable on other nodes")
    elif left:
        rows = [(row["name"], in_bytes(row["size"]), row["why"]) for row in left[:LISTED_MAX]]
        print_table(["at risk", "size", "why"], rows, right=["size"])
    if not (facts["durable"] or facts["at_risk"]["artifacts"]) and facts["why"]:
        why = plain(facts["why"])[:WHY_MAX]
        raise CommandError(
            f"some data is not durable ({why}); see `spore risk`", code=row_code(facts, Code.UNDER_REPLICATED)
        )
    if not facts["durable"]:
        left_text = f"{counted(facts['at_risk']['artifacts'], 'artifact')}, {in_bytes(facts['at_risk']['bytes'])}"
        raise CommandError(
            f"{left_text}, not durable after {in_time(deadline)}; `spore risk` says why", code=Code.TIMEOUT
        )


@click.command()
@click.option(
    "--rebuild", is_flag=True, help="Rebuild the manifest from the WAL, files and peers. Stop the agent first."
)
@folder_option
@json_option
def verify(rebuild: bool, directory: Path, as_json: bool) -> None:
    """Verify the checksums of all data on this node.

    Damaged files are quarantined and fetched again from a good copy. Exits 1 if any file was damaged.
    """
    if rebuild:
        _rebuild(directory, as_json)
        return
    result: dict[str, Any] = {}
    line = ProgressLine("verify")
    with Client(directory) as client:
        for row in client.rows("verify"):
            if row.get("result"):
                result = {key: value for key, value in row.items() if key != "result"}
            else:
                line.show(Position(row["bytes"], row["bytes_total"]))
    line.clear()
    if as_json:
        print_json(result)
    else:
        _print_verified(result)
    if result["damaged"]:
        found = counted(len(result["damaged"]), "damaged file")
        raise CommandError(f"{found} quarantined and being fetched again; see `spore risk`", code=Code.DATA_DAMAGED)


def _print_verified(result: dict[str, Any]) -> None:
    print(f"{counted(result['checked'], 'file')}, {in_bytes(result['bytes'])}, checked")
    if result["damaged"]:
        rows = [(found["path"], short(found["digest"]), found["problem"]) for found in result["damaged"]]
        print_table(["damaged", "digest", "problem"], rows)


def _rebuild(directory: Path, as_json: bool) -> None:
    """Move the manifest aside and create an empty one, which the agent fills at its next start."""
    from storage.manifest.file import rebuild

    with _agent_stopped(directory):
        try:
            aside = rebuild(directory / MANIFEST_NAME)
        except OSError as error:
            raise CommandError(
                f"the manifest of {directory} cannot be replaced ({error.strerror or error}); run this as the "
                "agent's user",
                EXIT_NOT_ACHIEVED,
            ) from error
    if as_json:
        print_json({"manifest": str(directory / MANIFEST_NAME), "aside": None if aside is None else str(aside)})
        return
    if aside is not None:
        print(f"the old manifest was moved to {aside}")
    print(f"start the agent: it fills the new manifest from WAL, files and peers (`spore agent {directory}`)")


@contextmanager
def _agent_stopped(directory: Path) -> Iterator[None]:
    """Hold the agent's lock, so that no agent can run in this data directory."""
    from node.host.atomic_files import open_lock

    if not (directory / "identity").is_dir():
        raise CommandError(f"there is no node at {directory}; pass its data directory with --dir", EXIT_USAGE)
    try:
        lock = open_lock(directory / LOCK_NAME)
    except OSError as error:
        raise CommandError(
            f"{directory} cannot be used ({error.strerror}); run this as the agent's user", EXIT_USAGE
        ) from error
    with lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandError(
                f"the agent at {directory} is running; stop it before `spore verify --rebuild`",
                EXIT_USAGE,
                code=Code.CONFLICT,
            ) from None
        yield
