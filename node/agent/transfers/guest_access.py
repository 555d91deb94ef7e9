"""Decides which content a guest may download from this node."""

from typing import TYPE_CHECKING

from node.peers.pki.certificates import CertificateFacts
from protocol.scope import Access
from protocol.values import Digest

if TYPE_CHECKING:
    from node.context.context import AgentContext


def may_read(context: AgentContext, guest: CertificateFacts, digest: Digest) -> bool:
    """Whether a live record in a guest's scope has this digest. Blocks, and may run in any thread."""
    if guest.scope is None or context.core.members.is_member(guest.node):
        return False
    return Access(guest.node, guest.scope, context.fleet).may_read_content(
        context.manifest.thread_catalog.sharers(digest)
    )
