"""The public names of `import spore`."""

from spore.agents import Agent, start, stop
from spore.download import get, read
from spore.errors import (
    Damaged,
    Interrupted,
    NoAgent,
    NotAllowed,
    NotFound,
    OldAgent,
    OutOfReach,
    Refused,
    SporeError,
    TimedOut,
)
from spore.games import configurations, find
from spore.integrity import check_database, checksum, compare
from spore.queries import arrival, ls, newest, plan, recommend, status, where
from spore.safety import risk, safe, wait
from spore.syncing import sync
from spore.upload import put
from spore.values import (
    Arrival,
    Artifact,
    Configuration,
    Database,
    Fetched,
    Found,
    Holder,
    NotMoved,
    Progress,
    Recommendation,
    Risk,
    Safety,
    Saved,
    Status,
    Synced,
    Target,
    Unprotected,
    Verdict,
    Whereabouts,
)

__all__ = [
    "Agent", "Arrival", "Artifact", "Configuration", "Damaged", "Database", "Fetched", "Found", "Holder", "Interrupted",
    "NoAgent", "NotAllowed", "NotFound", "NotMoved", "OldAgent", "OutOfReach", "Progress", "Recommendation", "Refused",
    "Risk", "Safety", "Saved", "SporeError", "Status", "Synced", "Target", "TimedOut", "Unprotected", "Verdict",
    "Whereabouts", "arrival", "check_database", "checksum", "compare", "configurations", "find", "get", "ls", "newest",
    "plan", "put", "read", "recommend", "risk", "safe", "start", "status", "stop", "sync", "wait", "where",
]  # fmt: skip
