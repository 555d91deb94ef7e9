"""Says which policies work only for ordinary artifacts, and not for the parts of a stream."""

from protocol.fleet import Kind


def needs_one_piece(kind: Kind | None, is_declared: bool) -> bool:
    """Whether a policy applies only to ordinary artifacts. Most such policies publish them at a path on other nodes."""
    if kind is None:
        return False
    return is_declared or kind.strategy == "broadcast" or bool(kind.roles or kind.send_to) or kind.namespace == "node"
