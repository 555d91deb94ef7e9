"""The messages about a run that needs attention."""

from node.base.render.text import in_time
from protocol import shell
from protocol.alerts.values import Event, Problem
from protocol.run_states import RUNNING
from protocol.runs.health import UNSEEDED, Protection, RunHealth


def alerts_about(health: RunHealth, before: dict[str, str], now_ms: int) -> dict[str, str]:
    """Return the alerts about a run. One about its copies stays until they are complete, so that it does not flap."""
    alerts = {}
    if health.protection is Protection.AT_RISK:
        alerts[f"at_risk {health.why.code}"] = at_risk_text(health, now_ms)
    elif health.protection is Protection.PENDING:
        alerts = {kind: text for kind, text in before.items() if kind.startswith("at_risk")}
    if health.stopped_saving:
        alerts["stopped_saving"] = stopped_saving_text(health, now_ms)
    return alerts


def at_risk_text(health: RunHealth, now_ms: int) -> str:
    if health.durable is None:
        kept = "no save is durable"
    else:
        what = health.durable.name if health.durable.step is None else f"step {health.durable.step}"
        kept = f"the newest durable save is {what}, from {_age(health.durable.saved_ms, now_ms)} ago"
    return f"{health.name} is at risk ({kept}): {health.why}"


def stopped_saving_text(health: RunHealth, now_ms: int) -> str:
    age = _age(health.current.saved_ms if health.current else now_ms, now_ms)
    return f"{health.name} has not saved for {age}, although it saved every {in_time(health.interval_ms / 1000)}"


def problem_of(health: RunHealth, now_ms: int) -> Problem | None:
    """Return the most pressing reason why somebody should look at a run."""
    if health.protection is Protection.AT_RISK:
        code, message = Event.RUN_NOT_DURABLE, at_risk_text(health, now_ms)
    elif health.stopped_saving:
        code, message = Event.RUN_NOT_SAVING, stopped_saving_text(health, now_ms)
    elif health.went_backwards and health.state == RUNNING:
        code, message = Event.RUN_WENT_BACKWARDS, f"{health.name} went backwards, because {health.went_backwards}"
    elif health.unseeded:
        code, message = Event.RUN_UNSEEDED, f"{health.name} {UNSEEDED}"
    else:
        return None
    remedy = shell.command("spore", "runs", health.name)
    return Problem(code, health.node, message, remedy, health.name, is_warning=code is Event.RUN_UNSEEDED)


def attention_of(health: RunHealth, now_ms: int) -> str:
    problem = problem_of(health, now_ms)
    return problem.message if problem else ""


def _age(then_ms: int, now_ms: int) -> str:
    return in_time(max(0, now_ms - then_ms) / 1000)
