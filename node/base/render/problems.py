"""Formats the agent's list of problems."""

from collections.abc import Iterator, Sequence

from node.base.render.text import Fields, plain


def problems_in(status: Fields) -> list[Fields]:
    """Return the list in a status. An agent up to 0.6.0 has none, which must not pass for an empty one."""
    if "problems" in status:
        return list(status["problems"])
    disk = status["disk"]
    faults = (
        not status.get("healthy", True),
        not (disk["accepting"] or status.get("excluded") or status.get("draining")),
        disk.get("trouble"),
        status["members"]["down"],
        status.get("store", {}).get("lacks_data"),
        status.get("config", {}).get("differing"),
        status.get("delivery", {}).get("without_space"),
        *map(status.get, ("not_running", "shut_out", "runs")),
    )
    row = {
        "code": "agent_outdated",
        "severity": "error" if any(faults) else "warning",
        "node": status["node"],
        "subject": "",
        "message": "the agent is older than this command, and cannot list the problems",
        "remedy": "spore restart",
        "remedy_node": status["node"],
    }
    return [row]


def remedy_of(problem: Fields) -> str:
    return f"run `{problem['remedy']}` on {problem['remedy_node'] or 'any node'}"


def problem_lines(problems: Sequence[Fields], shown: int) -> Iterator[str]:
    for problem in problems[:shown]:
        level = "problem" if problem["severity"] == "error" else "warning"
        yield plain(f"{level}  {problem['message']} [{problem['code']}]")
        yield plain(f"         -> {remedy_of(problem)}")
    if problems[shown:]:
        yield f"         and {len(problems) - shown} more: see `spore doctor`"
