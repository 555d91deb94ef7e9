"""Decides whether the line of a finished run may be skipped: only if that run has stored the line's directories."""

from __future__ import annotations

from pathlib import Path

from node.run.agent.agent_link import AgentLink
from node.run.options import Options
from node.run.restoring.resume import Resumption
from protocol.streams.summary import shortened, stream_of


def why_not_skipped(options: Options, agent: AgentLink, resumption: Resumption, was_written_here: bool) -> str:
    """Return why the command must run although the run has finished, or "". Raises CommandError."""
    stream = stream_of(options.name)
    rows = [row for row in agent.watches(stream) if row["name"].partition("/")[0] == options.name]
    has_files = any(row["files"] for row in (*rows, *resumption.snapshots()))
    if not (has_files or agent.ask("saves", name=f"{stream}/")):
        return "it has no stored files"
    is_same_machine = was_written_here and options.launch.hosts == 1  # all hosts of a job must decide alike
    for folder in options.folders:
        ending = shortened(str(folder) if is_same_machine else f"/{_in_project(folder)}")
        if not any(row["path"].endswith(ending) for row in rows):
            return f"it did not store {folder}"
    return ""


def _in_project(folder: Path) -> str:
    """Return the part of a path that is the same on a machine which has the project in another place."""
    project = Path.cwd()
    return str(folder.relative_to(project)) if project in folder.parents else folder.name
