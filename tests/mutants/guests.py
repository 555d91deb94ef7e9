"""Mutants of guest uploads and of the history that members keep."""

from mutant import LOSING, Mutant

ROUTES = "tests/e2e/fleet/test_guest_routes.py"
HISTORY, DELETED = "tests/protocol/guests/test_guest_history.py", "tests/protocol/retention/test_deleted_runs.py"
GATEWAY = "protocol/guests/gateway.py"

GUEST_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "accepts a guest's record for content that it has not uploaded",
        GATEWAY,
        "        return access.may_read_content(sharer for sharer in sharers if sharer.size == record.size)",
        "        return bool(sharers)",
        ROUTES,
    ),
    Mutant(
        LOSING,
        "accepts a guest's retirement of a kept snapshot",
        "protocol/guests/custody.py",
        "drops_kept = any(stated.lists(number) for number in epoch.records if number in spared)",
        "drops_kept = False",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "lets a guest release any protection",
        "protocol/guests/custody.py",
        "return not any(is_about(protection, required) for required in guard.unreleasable())",
        "return True",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "lets a guest release the protections of a run that it has deleted",
        "protocol/guests/custody.py",
        "if index is None or self.view.trash.hides(index):",
        "if index is None:",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "lets forged steps displace the first protected snapshot",
        "protocol/guests/guard.py",
        "for index in self._first(regressions) if self._has_space_for(index)",
        "for index in self._first(regressions) if False",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "believes the age that a guest states",
        "protocol/guests/guard.py",
        "if self._is_timely(point.index)]",
        "if point]",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "lets a guest write into the epoch of another node",
        "protocol/guests/records.py",
        "_overwrite(view, record) or _intrusion(view, record)",
        "_overwrite(view, record)",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "retires the protected snapshots of a run that a guest has deleted",
        "protocol/retention/deleting.py",
        "ends_protections = not _is_by_guest(view, run.deletions)",
        "ends_protections = True",
        HISTORY,
    ),
    Mutant(
        LOSING,
        "retires a deleted run before its 24 hours are over",
        "protocol/retention/deleting.py",
        "view.ctx.now_ms - run.at_ms >= KEPT_MS",
        "view.ctx.now_ms - run.at_ms >= KEPT_MS // 2",
        DELETED,
    ),
    Mutant(
        LOSING,
        "deletes what an older release writes after a deletion",
        "protocol/streams/trash.py",
        "if index.hlc <= self.until or OBEYS_MARK in index.meta:",
        "if index.hlc:",
        DELETED,
    ),
    Mutant(
        LOSING,
        "accepts timestamps that outrank other writers for days",
        "protocol/guests/clocks.py",
        "LEAD_MS_MAX = 3_600_000",
        "LEAD_MS_MAX = 7 * 86_400_000",
        "tests/protocol/guests/test_guest_clocks.py",
    ),
    Mutant(
        LOSING,
        "lets a guest write as another node",
        GATEWAY,
        "        if record.origin != access.node:",
        "        if False:",
        ROUTES,
    ),
)
