"""The dashboard's verdict on whether this machine can be destroyed.

"yes" always comes from `AgentApi.safe` and is shown with its time. It expires after `YES_SECONDS`, or as soon as one of
its inputs changes. "no" needs no check: one artifact at risk is enough. Every other case is "unknown".
"""

from dataclasses import dataclass, field

from node.base.ipc.interface import JsonObject

YES_SECONDS = 10.0  # short, because only the next check can detect a new file that matches no kind
ROWS_MAX = 20  # per list; the totals include every row
LOST_MAX = 8  # the worst come first, and the alarms below them must stay in sight
BEING_WRITTEN = ("open", "waiting", "incomplete")
UNCHECKED: JsonObject = {
    "safe": False,
    "lost": [],
    "unprotected": [],
    "complete": True,
    "directories": [],
    "unchecked": [],
    "ephemeral_only": 0,
}


@dataclass(frozen=True, slots=True)
class Check:
    """The result of one check whether this machine can be destroyed, its time, and the status fields it depends on."""

    answer: JsonObject
    at: float
    check_inputs: tuple[object, ...]


@dataclass(slots=True)
class Evidence:
    """The latest API data from which the dashboard decides whether this machine can be destroyed."""

    status: JsonObject = field(default_factory=dict)
    risk: list[JsonObject] = field(default_factory=list)
    groups: list[JsonObject] = field(default_factory=list)
    check: Check | None = None

    def update_status(self, status: JsonObject) -> bool:
        """Store a node status and drop an outdated safety check. Return whether the check's inputs changed."""
        inputs = check_inputs(status)
        changed = bool(self.status) and inputs != check_inputs(self.status)
        self.status = status
        if self.check is not None and self.check.check_inputs != inputs:
            self.check = None
        return changed

    def is_quiet(self) -> bool:
        """Whether a safety check would only read, because nothing is unreplicated or being written.

        Otherwise it would replicate data and copy databases and open files of any size, so a user must request it.
        """
        writing = _watched(self.status, "open") or any(group["reason"] in BEING_WRITTEN for group in self.groups)
        unnamed = self.status["unprotected"]["files"] and not self.groups
        return not (self._unreplicated()[0] or writing or unnamed)

    def _unreplicated(self) -> tuple[int, int]:
        """Return the count and bytes of unreplicated artifacts. As in `AgentApi.safe`, a bucket backup is enough."""
        if self.status["only_copy"]:
            survival = self.status["survival"]
            return survival["lost_artifacts"] + len(self.status["databases"]), survival["lost_bytes"]
        at_risk, outside = self.status["at_risk"], [row["size"] for row in self.risk if row.get("outside")]
        count = max(0, at_risk["artifacts"] - len(outside)) + len(self.status["databases"])
        return count, max(0, at_risk["bytes"] - sum(outside))

    def verdict(self, now: float) -> JsonObject:
        status, check, (unreplicated, unreplicated_bytes) = self.status, self.check, self._unreplicated()
        checked = check.answer if check else UNCHECKED
        at_risk = [row for row in self.risk if unreplicated and not row.get("outside")]
        lost = list({row["name"]: row for row in (*checked["lost"], *at_risk)}.values())
        groups = self._unprotected(checked["unprotected"])
        files = max(status["unprotected"]["files"], sum(group["files"] for group in groups))
        was_safe = checked["safe"] and not _watched(status, "taking_in")
        if unreplicated or lost or files:
            state = "no"
        else:
            state = "yes" if check and was_safe and 0 <= now - check.at < YES_SECONDS else "unknown"
        return {
            "state": state,
            "checked_at": check.at if check else None,
            "was_safe": was_safe,
            "directories": checked["directories"],
            "unchecked": checked["unchecked"],
            "ephemeral_only": checked["ephemeral_only"],
            "open_files": _watched(status, "open"),
            "holds_seconds": YES_SECONDS,
            "complete": checked["complete"] and status["unprotected"]["complete"],
            "lost": [{"name": row["name"], "size": row["size"], "why": row["why"]} for row in lost[:LOST_MAX]],
            "lost_count": max(unreplicated, len(lost)),
            "lost_bytes": max(unreplicated_bytes, sum(row["size"] for row in lost)),
            "groups": groups[:ROWS_MAX],
            "files": files,
            "bytes": max(status["unprotected"]["bytes"], sum(group["bytes"] for group in groups)),
        }

    def _unprotected(self, checked: list[JsonObject]) -> list[JsonObject]:
        """Merge the storage root's unreplicated files with those a safety check found in mirrored directories."""
        in_root = self.groups if self.status["unprotected"]["files"] else []
        groups = {(group["folder"], group["whole"], group["reason"]): group for group in (*checked, *in_root)}
        return sorted(groups.values(), key=lambda group: -group["bytes"])


def _watched(status: JsonObject, key: str) -> int:
    """Return a count of the root's watcher. A node may have no watcher."""
    count: int = status.get("watcher", {}).get(key, 0)
    return count


def check_inputs(status: JsonObject) -> tuple[object, ...]:
    """Return the status fields whose change invalidates an earlier check that this machine can be destroyed."""
    ingesting = _watched(status, "taking_in"), _watched(status, "open")
    return (status["at_risk"], sorted(status["databases"]), status["unprotected"], status["members"], ingesting)
