"""The fields of `spore runs` that say how a run is doing."""

from typing import TYPE_CHECKING

from node.agent.runs.messages import attention_of
from protocol.runs.health import UNSEEDED, Attempt, RunHealth

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import AttemptRow, RunHealthFields


def health_facts(health: RunHealth, is_recent: bool, now_ms: int) -> RunHealthFields:
    current, durable = health.current, health.durable
    return {
        "saved_time": _seconds(current.saved_ms) if current else None,
        "save_bytes": current.size_bytes if current else 0,
        "save_interval_seconds": _seconds(health.interval_ms),
        "durable_step": durable.step if durable else None,
        "durable_checkpoint": durable.name if durable else "",
        "durable_time": _seconds(durable.saved_ms) if durable else None,
        "protection": str(health.protection),
        "behind_since": _seconds(health.behind_ms),
        "why": health.why,
        "stopped_saving": health.stopped_saving,
        "went_backwards": health.went_backwards,
        "unseeded": UNSEEDED if health.unseeded else "",
        "recent": is_recent,
        "attention": attention_of(health, now_ms) if is_recent else "",
    }


def attempt_facts(attempt: Attempt, user: int) -> AttemptRow:
    """Describe an attempt. Its command line may contain secrets, so the other users of the socket do not get it."""
    return {
        "number": attempt.number,
        "node": attempt.node,
        "command": attempt.command if user in (0, attempt.user) else "",
        "state": attempt.state,
        "exit_code": attempt.exit_code,
        "started": attempt.started_ms / 1000,
        "ended": _seconds(attempt.ended_ms),
        "first_step": attempt.first_step,
        "last_step": attempt.last_step,
        "lost_seconds": attempt.lost_ms / 1000,
        "edited": attempt.edited,
        "started_over": attempt.started_over,
        "saves": [
            {"step": save.step, "time": save.saved_ms / 1000, "durable_time": _seconds(save.durable_ms)}
            for save in attempt.saves
        ],
    }


def _seconds(milliseconds: int) -> float | None:
    return milliseconds / 1000 if milliseconds else None
