"""Checks that the running agent is of release 0.9.0 or later, so that callers can rely on its responses.

The Python client ships this file too, so it must run on Python 3.9 with the standard library alone.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

# This request exists since 0.9.0. Without its argument, the agent refuses it as invalid and does no work.
PROBE = "on_players"
# Starting, stopping and restarting need only `limit` and `events`, so they can replace an agent of any release.
UNCHECKED_REQUESTS = (PROBE, "limit", "events")

_supported: set[Path] = set()  # the data directories whose agent has passed the check in this process


def is_too_old(agent: Any, directory: Path, command: str) -> bool:
    """Return whether the agent's release is too old for `command`. Raises the errors of the connection `agent`."""
    if command in UNCHECKED_REQUESTS or directory in _supported:
        return False
    agent.request(PROBE, {})
    line = agent.read_line()
    code = line.get("code")
    if code in (None, "unsupported_request"):
        return True
    if code != "invalid_request":
        agent.checked(line)  # an error of the whole connection, such as `agent_busy`
    _supported.add(directory)
    return False


def too_old_message(directory: Path) -> str:
    return f"the agent at {directory} is older than 0.9.0; upgrade spore there, and run `spore restart`"
