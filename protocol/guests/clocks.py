"""Limits how far a guest's timestamps may be ahead of a member's clock.

A hybrid clock never goes back, so a guest's timestamps stay ahead after its wall clock has been corrected.
"""

from __future__ import annotations

from protocol.scope import Access

MINUTE_MS = 60_000
SHARED_LEAD_MS_MAX = 3_600_000  # a timestamp further ahead would rank above the later versions of every other writer
# Nobody else writes a player's names. An agent whose clock is further ahead finds its certificate expired at its start.
PLAYER_LEAD_MS_MAX = 7 * 86_400_000


def lead_ms_max(access: Access) -> int:
    return PLAYER_LEAD_MS_MAX if access.is_player else SHARED_LEAD_MS_MAX


def join_refusal(access: Access, lead_ms: int) -> str:
    """Return why a machine whose wall clock is this far ahead of the issuer's may not join, or ""."""
    if lead_ms <= lead_ms_max(access):
        return ""
    lead = f"the clock of {access.node} is {lead_ms // MINUTE_MS} min ahead of the issuer's"
    return f"{lead}: correct it before an agent starts there, and join again"


def session_refusal(access: Access, lead_ms: int) -> str:
    """Return why a guest whose timestamps are this far ahead gets no session, or "". It fits a close frame."""
    excess_ms = lead_ms - lead_ms_max(access)
    if excess_ms <= 0:
        return ""
    lead = f"its clock is or was {lead_ms // MINUTE_MS} min ahead"
    return f"{lead}: correct the clock, restart the agent, and wait up to {excess_ms // MINUTE_MS + 1} min"
