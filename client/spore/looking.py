"""Questions: what there is, where it is and should be, and how this node is."""

from __future__ import annotations

import time

from spore.connection import Connection, Location, ask, call
from spore.errors import NotFound, OldAgent
from spore.getting import name_of
from spore.values import Artifact, Holder, JsonObject, Recommendation, Saved, Status, Target, Whereabouts, made

USABLE = 0.8  # of notice times uplink, as the agent reckons it (docs/spot.md)
COUNTER_BITS = 16  # of a stamp, below its milliseconds
SCANNED_MAX = 1 << 34  # stamps below this are seconds: those of files that a first scan found


def ls(glob: str | None = None, *, directory: Location | None = None) -> list[Artifact]:
    """The artifacts of the fleet whose names match; a `*` goes over slashes, too."""
    return call(directory, lambda agent: [artifact_of(row) for row in listed(agent, glob)])


def listed(agent: Connection, glob: str | None) -> list[JsonObject]:
    return [row for row in agent.rows("ls", glob=glob) if row["state"] == "live"]


def artifact_of(row: JsonObject) -> Artifact:
    return made(Artifact, row, set_apart_from=row.get("set_apart_from") or "")


def dated(agent: Connection, rows: list[JsonObject]) -> list[JsonObject]:
    """Rows of `ls` with `modified_at`, for which an older agent is asked name by name."""
    undated = [row for row in rows if "modified_at" not in row]
    for index, line in agent.several("where", [{"name": row["name"]} for row in undated]):
        if "answer" in line:  # else it was deleted just now
            stamp = line["answer"]["version"]
            undated[index]["modified_at"] = stamp if stamp < SCANNED_MAX else (stamp >> COUNTER_BITS) / 1000
            undated[index]["away"] = all(holder["state"] != "alive" for holder in line["answer"]["holders"])
    return [row for row in rows if "modified_at" in row]


def newest(glob: str, *, directory: Location | None = None) -> Artifact | None:
    """Of what matches, the one that was written last, is complete, and did not die with its machine; else None.

    Folders come before files, such as the logs beside them; with a `/` at the end only folders count.
    """

    def work(agent: Connection) -> Artifact | None:
        try:
            return artifact_of(agent.ask("latest", glob=glob))
        except NotFound:
            return None
        except OldAgent:
            rows = dated(agent, [row for row in listed(agent, glob.rstrip("/")) if _counts(row, glob)])
            ranked = sorted(rows, key=lambda row: (not row.get("away"), row.get("folder", False), row["modified_at"]))
            return artifact_of(ranked[-1]) if ranked else None

    return call(directory, work)


def _counts(row: JsonObject, glob: str) -> bool:
    whole = not (row.get("set_apart_from") or row["name"].endswith("~incomplete"))
    return whole and (row.get("folder", False) or not glob.endswith("/"))


def where(name: str | Artifact | Saved, *, directory: Location | None = None) -> Whereabouts:
    """Who holds the newest version of a name."""
    facts = ask(directory, "where", name=name_of(name))
    return made(Whereabouts, facts, holders=tuple(made(Holder, row) for row in facts["holders"]))


def plan(name: str | Artifact | Saved, *, directory: Location | None = None) -> list[Target]:
    """The nodes that should hold an artifact, in their order."""
    return [made(Target, row) for row in ask(directory, "plan", name=name_of(name))["holders"]]


def recommend(*, directory: Location | None = None) -> list[Recommendation]:
    """What should move from where to where, or be changed, and why."""
    rows = ask(directory, "recommend")
    return [made(Recommendation, row, source=row["from"], target=row["to"], reason=row["why"]) for row in rows]


def status(*, directory: Location | None = None) -> Status:
    """How this node is."""
    facts = ask(directory, "status")
    at_risk = {"at_risk_artifacts": facts["at_risk"]["artifacts"], "at_risk_bytes": facts["at_risk"]["bytes"]}
    return made(Status, facts, **at_risk, nodes_alive=facts["members"]["alive"], fits_bytes=_fits(facts), facts=facts)


def _fits(facts: JsonObject) -> int | None:
    meter = facts["survival"]
    ends = [each["at"] - time.time() for each in facts.get("notices", {}).get("coming", ()) if each.get("at")]
    if not (ends or facts["ephemeral"]):
        return None
    seconds = min([*ends, meter["notice_seconds"]] if facts["ephemeral"] else ends)
    if seconds <= 0:
        return 0
    rate = meter["uplink_bytes_per_second"]
    return None if rate is None else max(0, int(seconds * rate * USABLE) - int(meter["lost_bytes"]))
