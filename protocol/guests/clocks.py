"""Limits how far a guest's timestamps may be ahead of a member's clock.

A hybrid clock never goes back, so a guest's timestamps stay ahead after its wall clock has been corrected.
"""

from protocol.values import NodeId

MINUTE_MS = 60_000
# A timestamp further ahead would rank above the later versions of every other writer. That holds for a player too: a
# member that deletes its file writes a timestamp above it, and the member's clock starts there after a restart.
LEAD_MS_MAX = 3_600_000


def join_refusal(node: NodeId, lead_ms: int) -> str:
    """Return why a machine whose wall clock is this far ahead of the issuer's may not join, or ""."""
    if lead_ms <= LEAD_MS_MAX:
        return ""
    lead = f"the clock of {node} is {lead_ms // MINUTE_MS} min ahead of the issuer's"
    return f"{lead}: correct it before an agent starts there, and join again"


def session_refusal(lead_ms: int) -> str:
    """Return why a guest whose timestamps are this far ahead gets no session, or "". It fits a close frame."""
    excess_ms = lead_ms - LEAD_MS_MAX
    if excess_ms <= 0:
        return ""
    lead = f"its clock is or was {lead_ms // MINUTE_MS} min ahead"
    return f"{lead}: correct the clock, restart the agent, and wait up to {excess_ms // MINUTE_MS + 1} min"
