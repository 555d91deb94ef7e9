"""Asks the agent to read a directory of many files itself, so that a repeated put costs only what has changed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from node.ipc.client import Client
from node.ipc.errors import AgentResponseError, CommandError
from node.workflows.put.pipeline import Terms
from node.workflows.put.sources import Source
from protocol.errors import Code
from storage.portable.sources import snapshot_request


def put_as_snapshot(directory: Path, terms: Terms, source: Source) -> dict[str, Any] | CommandError | None:
    """Return the agent's response or error, or None if the source must be sent to it. Raises NoAgentError."""
    if source.path is None or not os.path.isdir(source.path) or os.path.islink(source.path):
        return None
    if (request := snapshot_request(source.path, source.kind, source.name)) is None:
        return None
    with Client(directory) as client:
        try:
            answer: dict[str, Any] = client.ask("put_directory", **request, **terms.arguments())
        except CommandError as error:
            is_old = isinstance(error, AgentResponseError) and error.code is Code.UNSUPPORTED_REQUEST
            return None if is_old else error
    return answer or None
