"""Asks the agent whether this machine can be destroyed, with a fallback for older agents."""

from typing import Any

from node.base.ipc.client import Client, suppress_unsupported
from node.base.ipc.errors import CommandError
from protocol.errors import NO_REASON, Code


def request_verdict(client: Client, arguments: dict[str, Any], scope: dict[str, Any] | None = None) -> dict[str, Any]:
    """Ask the agent whether its node can be destroyed. If it is too old for `--ignore`, apply that option here.

    `scope` has the arguments about the machine's other nodes, which an agent of 0.5.0 does not know. One of 0.6.0
    lacks only `near` and `beside`.
    """
    scope = scope or {"elsewhere": []}
    released = {name: value for name, value in scope.items() if name not in ("near", "beside")}
    for newer in (scope, released, {}):
        with suppress_unsupported():
            return dict(client.ask("safe", **arguments, **newer))
    if "ending" in arguments or "local" in arguments:
        message = "the running agent is too old for --with; restart it to upgrade it"
        raise CommandError(message, code=Code.UNSUPPORTED_REQUEST)
    from protocol.verdict import CopyReport, Evidence, FileGroup, FileReport, decide

    ignore = arguments.pop("ignore", ())
    facts = dict(client.ask("safe", **arguments))
    groups = [(FileGroup(each["folder"], each["example"], each["files"]), each) for each in facts["unprotected"]]
    lost = {row["name"]: row["why"] for row in (*facts["lost"], *facts.get("outside", {}).get("missing", ()))}
    files = FileReport(facts["complete"], lost, [group for group, _ in groups])
    verdict = decide(Evidence(CopyReport(complete=True), files, store_trouble=NO_REASON, ignore=ignore))
    return facts | {"safe": verdict.safe, "unprotected": [each for key, each in groups if key in verdict.unprotected]}
