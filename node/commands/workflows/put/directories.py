"""Asks the agent to read a directory of many files itself, so that a repeated put costs only what has changed."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.commands.workflows.put.pipeline import Terms
from node.commands.workflows.put.sources import Source
from storage.portable.sources import snapshot_request


@dataclass(frozen=True, slots=True)
class MustSend:
    """A source must be sent to the agent. `why_archive` is the agent's reason, for a directory of many files."""

    why_archive: str = ""


def put_as_snapshot(directory: Path, terms: Terms, source: Source) -> dict[str, Any] | CommandError | MustSend:
    """Return the agent's response or error, unless the source must be sent to it. Raises NoAgentError."""
    if source.path is None or not os.path.isdir(source.path) or os.path.islink(source.path):
        return MustSend()
    if (request := snapshot_request(source.path, source.kind, source.name)) is None:
        return MustSend()
    with Client(directory) as client:
        try:
            answer: dict[str, Any] = client.ask("put_directory", **request, **terms.arguments(), explain=True)
        except CommandError as error:
            return error
    return answer if "digest" in answer else MustSend(answer.get("why_archive", ""))
