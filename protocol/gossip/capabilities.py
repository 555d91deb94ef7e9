"""Announces this node's features, and recognizes the agents of releases before 0.8.0, which are refused.

Every admitted peer has all features, so this release checks none. 0.8.0 does: it stores a checkpoint file by file, for
example, while a member seems to lack a feature. A node therefore states its features in its `Hello`, in its join
request, and in the control record `spore/folders/NODE`.

A refused agent may still have sessions with members of 0.8.0, which report it as alive. Its record then identifies it.
For 0.1.0, which may have written none, those members create `spore/older/NODE`. A node's own record overrides that one.
"""

from protocol.context import Context
from protocol.errors import Code, Reason
from protocol.events import Declare
from protocol.fleet import RESERVED_KIND
from protocol.gossip.features import FEATURES, REQUIRED_FEATURE
from protocol.values import NodeId, Record, text_in


def folders_name(node: NodeId) -> str:
    """Return the name of the record that lists a node's features."""
    return f"{RESERVED_KIND}/folders/{node}"


def older_name(node: NodeId) -> str:
    """Return the name of the record with which 0.8.0 marks a node that supports no directory artifacts."""
    return f"{RESERVED_KIND}/older/{node}"


def described_by(record: Record) -> NodeId:
    """Return the node whose features a record is about, or ""."""
    node = record.name.rpartition("/")[2]
    return node if record.name in (folders_name(node), older_name(node)) else ""


def declared(node: NodeId, features: tuple[str, ...]) -> Declare:
    """Return the event that records a node's features. An issuer also does this for a node that joins."""
    return Declare(0, folders_name(node), (("features", " ".join(features)),))


def declaration(ctx: Context) -> Declare | None:
    """Return the event that declares this node's features, or None if its record already lists them."""
    record = ctx.current(folders_name(ctx.node))
    if record is not None and text_in(record.meta, "features") == " ".join(FEATURES):
        return None
    return declared(ctx.node, FEATURES)


def is_too_old(features: str) -> bool:
    """Whether the features in a `Hello`, a join request or a record are those of a release before 0.8.0."""
    return REQUIRED_FEATURE not in features.split()


def is_recorded_as_too_old(ctx: Context, node: NodeId) -> bool:
    """Whether the records say that a node runs a release before 0.8.0. A node without a record may be new."""
    record = ctx.current(folders_name(node))
    if record is None:
        return ctx.current(older_name(node)) is not None
    return is_too_old(text_in(record.meta, "features"))


def too_old_reason(agent: str) -> Reason:
    """Return why an agent is refused. A close frame holds 120 bytes, which suffices if `agent` is "your agent"."""
    advice = "upgrade it to 0.8.0, then to the current release (docs/reference/upgrading.md)"
    return Reason(Code.PEER_TOO_OLD, f"{agent} is older than 0.8.0: {advice}")
