"""Mutants of the rules that say how a run is doing."""

from mutant import LOSING, Mutant

HEALTH, TRACKING = "protocol/runs/health.py", "protocol/runs/tracking.py"
RULES = "-x tests/protocol/runs/test_run_health.py"

RUN_HEALTH_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "does not call a run at risk whose saves are refused",
        HEALTH,
        "is_at_risk = is_blocked or is_outrun",
        "is_at_risk = is_outrun",
        RULES,
    ),
    Mutant(
        LOSING,
        "does not call a run at risk that saves faster than it uploads",
        HEALTH,
        "is_outrun = stated.waiting > 1 and waited_ms >= SLOW_MS",
        "is_outrun = False",
        RULES,
    ),
    Mutant(
        LOSING,
        "calls the run of a revoked guest protected",
        HEALTH,
        "if revocation is not None and lease.state == RUNNING",
        "if False and lease.state == RUNNING",
        RULES,
    ),
    Mutant(
        LOSING,
        "forgets why a run's save was refused when it is offered again",
        TRACKING,
        "if now_ms - self._obstacle_seen_ms > BLOCKED_MS:",
        "if why.code in MOVING:",
        RULES,
    ),
)
