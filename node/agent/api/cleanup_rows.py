"""Describes what `spore rm` deletes of a run, for an agent and for `--to`."""

from typing import TYPE_CHECKING

from node.base.ipc.errors import EXIT_USAGE, ApiError
from protocol import shell
from protocol.errors import Code, Reason
from protocol.retention.cleanup import Plan, Request
from protocol.streams.summary import short_name

if TYPE_CHECKING:
    from node.agent.api.responses import RemovedRun

MAY_NEED_TRASH = Reason(Code.UNAVAILABLE, "the run has no current snapshot that can be restored")


def describe(run: str, request: Request, plan: Plan) -> RemovedRun:
    """Describe a plan. Raises ApiError unless it deletes exactly the version that the request names, if any."""
    name = short_name(run)
    if request.version and len([*plan.saves, *plan.kept]) != 1:
        listing = shell.command("spore", "restore", name, "--list")
        message = f"{request.version} does not identify one save; see `{listing}`"
        raise ApiError(message, EXIT_USAGE, code=Code.NOT_FOUND)
    row: RemovedRun = {"name": name, "snapshots": plan.saves, "kept": plan.kept, "remaining": []}
    if request.version and plan.kept:
        (why,) = plan.kept.values()
        raise ApiError(f"this save of {name} is kept: {why}", code=Code.CONFLICT)
    if request.purge and request.history and not plan.may_purge:
        row["remaining"] = [{"name": "the trash", "why": MAY_NEED_TRASH}]
    return row


def unreadable(run: str, why: object) -> ApiError:
    """Return the error for a purge of history whose remaining save cannot be read."""
    name = short_name(run)
    message = f"nothing was deleted, because the save that {name} would keep cannot be read: {why}"
    listing = shell.command("spore", "restore", name, "--list", "--all")
    return ApiError(f"{message}; `{listing}` shows the others", code=Code.DATA_DAMAGED)
