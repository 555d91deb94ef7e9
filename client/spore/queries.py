"""Read-only queries: artifacts, their holders and placement, and the status of this node."""

from __future__ import annotations

import time
from pathlib import Path

from spore.connection import Connection, Deadline, Location, ask, call
from spore.errors import NotFound
from spore.names import by_name
from spore.values import (
    Arrival,
    Artifact,
    Holder,
    JsonObject,
    Recommendation,
    Saved,
    Status,
    Target,
    Whereabouts,
    parse,
)

USABLE = 0.8  # the share of (notice period * upload bandwidth) that the agent counts on


def ls(glob: str | None = None, *, directory: Location | None = None) -> list[Artifact]:
    """List the cluster's artifacts whose names match `glob`. A `*` also matches slashes."""
    return call(directory, lambda agent: [parse(Artifact, row) for row in listed(agent, glob)])


def listed(agent: Connection, glob: str | None) -> list[JsonObject]:
    return [row for row in agent.rows("ls", glob=glob) if row["state"] == "live"]


def newest(glob: str, *, directory: Location | None = None) -> Artifact | None:
    """Return the most recently written, complete artifact that matches `glob` and is not lost, or None.

    Directories take precedence over files, and logs and metrics match only if `glob` ends in their extension. If `glob`
    ends in `/`, only directories match.
    """

    def work(agent: Connection) -> Artifact | None:
        try:
            return parse(Artifact, agent.ask("latest", glob=glob))
        except NotFound:
            return None

    return call(directory, work)


def arrival(
    glob: str, *, after: Arrival | None = None, timeout: float | None = None, directory: Location | None = None
) -> Arrival:
    """Wait until the newest artifact that matches `glob` is in this node's root, and is not `after`. Raises TimedOut.

    Pass each result to the next call, to learn of every change, including a rollback. Versions that were replaced
    between two calls are skipped.
    """
    limit = Deadline(timeout)
    known = after.version if after else None
    row = call(
        directory, lambda agent: agent.ask("arrival", glob=glob, after=known, timeout_seconds=limit.left()), limit
    )
    return parse(Arrival, row, path=Path(row["path"]))


def where(name: str | Artifact | Saved, *, directory: Location | None = None) -> Whereabouts:
    """Return the nodes that hold the newest version of an artifact."""
    facts = call(directory, by_name(name, lambda agent, full: agent.ask("where", name=full), vouches=True))
    return parse(Whereabouts, facts, holders=tuple(parse(Holder, row) for row in facts["holders"]))


def plan(name: str | Artifact | Saved, *, directory: Location | None = None) -> list[Target]:
    """Return the nodes that should hold an artifact, in order of preference."""
    facts = call(directory, by_name(name, lambda agent, full: agent.ask("plan", name=full)))
    return [parse(Target, row) for row in facts["holders"]]


def recommend(*, directory: Location | None = None) -> list[Recommendation]:
    """Return the recommended transfers and configuration changes, with their reasons."""
    rows = ask(directory, "recommend")
    return [parse(Recommendation, row, source=row["from"], target=row["to"], reason=row["why"]) for row in rows]


def status(*, directory: Location | None = None) -> Status:
    """Return the status of this node."""
    facts = ask(directory, "status")
    at_risk = {"at_risk_artifacts": facts["at_risk"]["artifacts"], "at_risk_bytes": facts["at_risk"]["bytes"]}
    return parse(Status, facts, **at_risk, nodes_alive=facts["members"]["alive"], fits_bytes=_fits(facts), facts=facts)


def _fits(facts: JsonObject) -> int | None:
    meter = facts["survival"]
    ends = [each["at"] - time.time() for each in facts["notices"]["coming"] if each["at"]]
    if not (ends or facts["ephemeral"]):
        return None
    seconds = min([*ends, meter["notice_seconds"]] if facts["ephemeral"] else ends)
    if seconds <= 0:
        return 0
    rate = meter["uplink_bytes_per_second"]
    return None if rate is None else max(0, int(seconds * rate * USABLE) - int(meter["lost_bytes"]))
