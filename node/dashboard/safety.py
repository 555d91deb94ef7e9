"""Whether this machine may end, as the page says it.

*Yes* is only ever an answer of `AgentApi.safe`, shown with its time. It is taken back after some seconds, and at
once when
anything changes that it rests on. *No* needs no such answer: one artifact at risk is enough. All else is *unknown*.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from node.ipc.interface import JsonObject

YES_SECONDS = 10.0  # a file that no kind takes is seen by nothing but the next check
ROWS_MAX = 20  # of each list; the sums are of all
BEING_WRITTEN = ("open", "waiting", "incomplete")
UNCHECKED: JsonObject = {"safe": False, "lost": [], "unprotected": [], "complete": True}


@dataclass(frozen=True, slots=True)
class Check:
    """An answer of `AgentApi.safe`, when it was given, and the `grounds` of the status that followed."""

    answer: JsonObject
    at: float
    grounds: tuple[object, ...]


@dataclass(slots=True)
class Evidence:
    """What the door said last: `status`, `risk`, the groups of `unprotected`, and a check that still stands."""

    status: JsonObject = field(default_factory=dict)
    risk: list[JsonObject] = field(default_factory=list)
    groups: list[JsonObject] = field(default_factory=list)
    check: Check | None = None

    def take_status(self, status: JsonObject) -> bool:
        """Returns whether something has changed that a check rests on."""
        changed = bool(self.status) and grounds(status) != grounds(self.status)
        self.status = status
        if self.check is not None and self.check.grounds != grounds(status):
            self.check = None
        return changed

    def is_quiet(self) -> bool:
        """Whether a check would only look. Otherwise it pushes, and copies databases and open files of any size: that
        is for a person to ask for."""
        writing = self._open_files() or any(group["reason"] in BEING_WRITTEN for group in self.groups)
        unnamed = self.status["unprotected"]["files"] and not self.groups
        return not (self._unreplicated()[0] or writing or unnamed)

    def _open_files(self) -> int:
        return int(self.status.get("watcher", {}).get("open", 0))

    def _unreplicated(self) -> tuple[int, int]:
        """How many artifacts are not safe elsewhere, and their bytes. What a bucket has is safe, as for
        `AgentApi.safe`."""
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
        was_safe = checked["safe"] and not status.get("watcher", {}).get("taking_in")
        if unreplicated or lost or files:
            state = "no"
        else:
            state = "yes" if check and was_safe and 0 <= now - check.at < YES_SECONDS else "unknown"
        return {
            "state": state,
            "checked_at": check.at if check else None,
            "was_safe": was_safe,
            "directories": checked.get("directories", []),
            "ephemeral_only": checked.get("ephemeral_only", 0),
            "open_files": self._open_files(),
            "holds_seconds": YES_SECONDS,
            "complete": checked["complete"] and status["unprotected"]["complete"],
            "lost": [{key: row[key] for key in ("name", "size", "why")} for row in lost[:ROWS_MAX]],
            "lost_count": max(unreplicated, len(lost)),
            "lost_bytes": max(unreplicated_bytes, sum(row["size"] for row in lost)),
            "groups": groups[:ROWS_MAX],
            "files": files,
            "bytes": max(status["unprotected"]["bytes"], sum(group["bytes"] for group in groups)),
        }

    def _unprotected(self, checked: list[JsonObject]) -> list[JsonObject]:
        """Those of the root, and those that only a check finds: what was made in mirrored folders."""
        in_root = self.groups if self.status["unprotected"]["files"] else []
        groups = {(group["folder"], group["whole"], group["reason"]): group for group in (*checked, *in_root)}
        return sorted(groups.values(), key=lambda group: -group["bytes"])


def grounds(status: JsonObject) -> tuple[object, ...]:
    """What of a status can make an earlier check wrong."""
    taking_in = [status.get("watcher", {}).get(key) for key in ("taking_in", "open")]
    return (status["at_risk"], sorted(status["databases"]), status["unprotected"], status["members"], taking_in)
