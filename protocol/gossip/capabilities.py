"""Announces this node's features, and recognizes the agents of releases before 0.9.0, which are refused.

A node states its features in its `Hello`, in its join request, and in the control record `spore/folders/NODE`. Only
0.9.0 reads that record: it treats a member as down while the record is that of a release before 0.8.0.
"""

from protocol.context import Context
from protocol.errors import Code, Reason
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.gossip.features import FEATURES, REQUIRED_FEATURE
from protocol.values import NodeId, text_in

REFUSED_RELEASE = "0.8."  # it announces the same features as 0.9.0, so only its name identifies it


def folders_name(node: NodeId) -> str:
    """Return the name of the record that lists a node's features."""
    return f"{RESERVED_KIND}/folders/{node}"


def declared(node: NodeId, features: tuple[str, ...]) -> Declare:
    """Return the event that records a node's features."""
    return Declare(0, folders_name(node), (("features", " ".join(features)),))


def declaration(ctx: Context) -> Declare | None:
    """Return the event that declares this node's features, or None if its record already lists them."""
    record = ctx.current(folders_name(ctx.node))
    if record is not None and text_in(record.meta, "features") == " ".join(FEATURES):
        return None
    return declared(ctx.node, FEATURES)


def is_too_old(features: str, release: str = "") -> bool:
    """Whether a `Hello` or a join request is from a release before 0.9.0. A join request names no release."""
    return REQUIRED_FEATURE not in features.split() or release.startswith(REFUSED_RELEASE)


def too_old_reason(agent: str) -> Reason:
    """Return why an agent is refused. A close frame holds 120 bytes, which suffices if `agent` is "your agent"."""
    advice = "upgrade it to 0.9.0, then to the current release (docs/reference/upgrading.md)"
    return Reason(Code.PEER_TOO_OLD, f"{agent} is older than 0.9.0: {advice}")
