"""The health summary that `spore` prints when it is run without a command."""

from pathlib import Path

from node.base.ipc.client import ask_within
from node.base.ipc.errors import CommandError
from node.base.render.problems import problem_lines
from node.base.render.text import Fields, counted

ANSWER_SECONDS = 2.0  # short, because the user may only want the help
SHOWN_MAX = 4  # together with the help, this fills a 24-line terminal


def health_lines(directory: Path) -> list[str]:
    """Return the agent's health summary. A missing or hung agent is reported in a line, not by an exception."""
    try:
        facts = ask_within(directory, ANSWER_SECONDS, "status")
    except TimeoutError:
        return [f"the agent at {directory} does not answer: it is busy or hung; `spore status` waits for it"]
    except CommandError as error:
        return [error.message]
    except (OSError, ValueError) as error:
        return [f"the agent at {directory} cannot be queried: {error}"]
    return summarize(facts)


def summarize(facts: Fields) -> list[str]:
    """Summarize the response to `status`."""
    lines = [f"this machine is about to be terminated: {n['why']}" for n in facts["notices"]["coming"]]
    lines += problem_lines(facts["problems"], SHOWN_MAX)
    who = f"{facts['node']} of {facts['cluster']}"
    if not facts["well"]:
        headline = f"not all is well on {who}:"
    elif facts["only_copy"]:
        headline = f"all is well on {who}"
        lines.append(facts["only_copy"])
    else:
        headline = f"all is well on {who}: {counted(facts['members']['alive'], 'node')} up, {_progress(facts)}"
    return [headline, *(f"  {line}" for line in lines)]


def _progress(facts: Fields) -> str:
    unprotected = facts["unprotected"]
    if not unprotected["complete"]:
        return "the scan of the root is incomplete"
    is_busy = facts["at_risk"]["artifacts"] or facts["repair"]["waiting"] or facts["databases"] or unprotected["files"]
    return "`spore risk` lists the copies to come" if is_busy else "nothing here is at risk"
