"""Cron schedules, evaluated in UTC so that all nodes agree. Only this module imports cronsim."""

from datetime import UTC, datetime

from cronsim import CronSim, CronSimError


def check_schedule(text: str) -> str:
    """Return a valid cron schedule unchanged. Raises ValueError."""
    try:
        CronSim(text, datetime.now(UTC))
    except CronSimError as error:
        raise ValueError(f"{text!r} is not a schedule: {error}") from error
    return text


def last_due(schedule: str, now: float) -> int:
    """Return the latest scheduled Unix time that is not in the future."""
    after = datetime.fromtimestamp(int(now) + 1, UTC)
    return int(next(CronSim(schedule, after, reverse=True)).timestamp())


def next_due(schedule: str, now: float) -> int:
    return int(next(CronSim(schedule, datetime.fromtimestamp(int(now), UTC))).timestamp())
