"""Decides whether the line of a finished run may be skipped: only if that run has stored the line's directories."""

from pathlib import Path
from typing import Any

from node.run.agent.agent_link import AgentLink
from node.run.options import Options
from node.run.restoring.resume import Resumption
from protocol.streams.summary import shortened


def why_not_skipped(options: Options, agent: AgentLink, resumption: Resumption, was_written_here: bool) -> str:
    """Return why the command must run although the run has finished, or "". Raises CommandError."""
    if not has_stored_files(options, agent, resumption):
        return "it has no stored files"
    rows = _watches_of(options.name, agent)
    is_same_machine = was_written_here and options.launch.hosts == 1  # all hosts of a job must decide alike
    for folder in options.folders:
        ending = shortened(str(folder) if is_same_machine else f"/{_in_project(folder)}")
        if not any(row["path"].endswith(ending) for row in rows):
            return f"it did not store {folder}"
    return ""


def has_stored_files(options: Options, agent: AgentLink, resumption: Resumption) -> bool:
    """Whether any directory of a run has a snapshot with files, or a multi-host save."""
    rows = (*_watches_of(options.name, agent), *resumption.snapshots())
    return any(row["files"] for row in rows) or agent.ask("saves", name=f"watch/{options.name}/") != []


def _watches_of(run: str, agent: AgentLink) -> list[dict[str, Any]]:
    return [row for row in agent.ask("watches", only=f"watch/{run}") if row["name"].partition("/")[0] == run]


def _in_project(folder: Path) -> str:
    """Return the part of a path that is the same on a machine which has the project in another place."""
    project = Path.cwd()
    return str(folder.relative_to(project)) if project in folder.parents else folder.name
