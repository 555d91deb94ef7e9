"""Asks all of this user's nodes on this machine whether it can be destroyed, and merges their answers."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from node.agent.safety.nodes import cluster_nodes, is_private, other_nodes, stands_for_machine, unrelated_places
from node.base.ipc.address import SOCKET_NAME, implied_folder
from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.commands.workflows.background import ensure_agent, has_identity
from node.commands.workflows.errors import usage_errors
from node.commands.workflows.progress import ProgressLine, ReplicationProgress, uploading, watching
from protocol import shell
from protocol.errors import Code
lazy from node.commands.workflows.lifecycle import stop_agent

GRACE_SECONDS = 10.0  # extra wait after the deadline, in case the agent is paused or hung
AGENT_GONE = (Code.NO_AGENT, Code.AGENT_STOPPING)

Answer = dict[str, Any]


def machine_verdict(directory: Path, arguments: dict[str, Any]) -> Answer:
    """Return the response to `safe` for the whole machine. Raises CommandError if a node cannot be asked.

    One node may store a directory that another one also knows. So each node learns the directories of those that have
    said yes, and one with unprotected files is asked again if there are more of those.
    """
    with usage_errors(OSError):
        nodes = _nodes(directory, arguments.get("ignore", []))
        unowned = _unowned_places(directory)
        unchecked = [*map(str, unrelated_places(directory))]
    members = {node for node in nodes if not is_private(node)}
    answers: dict[Path, Answer] = {}
    verified: list[str] = []
    told: dict[Path, int] = {}  # the length of `verified` when each node was asked
    started: set[Path] = set()
    interrupted: set[Path] = set()
    while waiting := [node for node in nodes if told.get(node, -1) < len(verified) and _may_change(answers.get(node))]:
        node = min(waiting, key=answers.__contains__)
        told[node] = len(verified)
        scope: dict[str, Any] = {"elsewhere": verified, **(unowned if node == nodes[-1] else {})}
        if len(members) > 1:
            scope["beside"] = [*cluster_nodes(node, members - {node}).values()]
        try:
            answers[node] = _ask(node, arguments, scope, started)
        except CommandError as error:
            if is_private(node) and error.code in AGENT_GONE and node not in interrupted:
                interrupted.add(node)  # its run was stopping it, so the next try starts another
                del told[node]
                continue
            if node == directory:
                raise
            advice = shell.command("--ignore", f"{node}/*") + " leaves that node out"
            raise CommandError(f"{error}; {advice}", error.exit_code, code=error.code) from error
        if answers[node]["safe"]:
            verified += answers[node]["verified"]
    return _merged([*reversed(answers.values())]) | {"unchecked": unchecked}


def _unowned_places(directory: Path) -> dict[str, Any]:
    """Return the arguments with which one node also checks the SSH mirrors and earlier runs. Raises OSError."""
    is_machine = stands_for_machine(directory)
    with suppress(FileNotFoundError):  # the current directory was deleted
        if is_machine or not directory_option(directory):
            return {"destinations": is_machine, "near": os.getcwd()}
    return {"destinations": is_machine}


def _nodes(directory: Path, ignore: list[str]) -> list[Path]:
    """List the nodes to ask, the addressed one last. A machine that has only used `--to` has no node there."""
    others = other_nodes(directory)
    others = [node for node in others if f"{node}/*" not in ignore]  # a wider pattern waives only unprotected files
    is_node = has_identity(directory) or os.path.exists(directory / SOCKET_NAME)
    return [*others, directory] if is_node or not others else others


def _may_change(answer: Answer | None) -> bool:
    return answer is None or bool(answer["unprotected"])


def _ask(node: Path, arguments: dict[str, Any], scope: dict[str, Any], started: set[Path]) -> Answer:
    """Ask one node. A private node of `--to` is started for this, and stays only if it has something to store."""
    if is_private(node):
        arguments = {name: value for name, value in arguments.items() if name not in ("ending", "local")}
        if ensure_agent(node).started:
            started.add(node)
    try:
        with (
            Client(node, arguments["deadline_seconds"] + GRACE_SECONDS) as client,
            watching(node, ProgressLine("safe"), uploading if "outside" in arguments else ReplicationProgress()),
        ):
            for row in client.ask("watches") if node in started else ():  # a run may have continued elsewhere
                client.ask("adopt_stream", name=f"watch/{row['name']}")
            answer: Answer = client.ask("safe", **arguments, **scope)
            has_work = answer["lost"] or any("watch" in group for group in answer["unprotected"])
            if node in started and not has_work and all(run["state"] != "running" for run in client.ask("runs")):
                stop_agent(node, now=True)
    except TimeoutError:
        message = f"not safe to destroy this machine: its agent did not answer in time; see its log in {node}"
        raise CommandError(message, code=Code.TIMEOUT) from None
    for row in (*answer["lost"], *answer["unprotected"]):
        for key in row.keys() & {"watch", "command"}:
            row[key] += directory_option(node)
    return answer


def directory_option(node: Path) -> str:
    """Return the option that a command in the user's shell needs to reach a node."""
    is_implied = node.resolve() == implied_folder().resolve()
    return "" if is_implied else " " + shell.command("--dir", node.absolute())


def _merged(answers: list[Answer]) -> Answer:
    """Return the first no, or else the first yes, with the findings and the counts of all answers."""
    merged, *others = sorted(answers, key=lambda answer: answer["safe"])
    for other in others:
        for key in merged.keys() & other.keys() & {"lost", "unprotected", "directories", "confirmed", "ephemeral_only"}:
            merged[key] += other[key]
        merged = other | merged
    return merged
