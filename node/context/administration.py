"""Signs this node's revocations and removals, or refuses them on an ephemeral node.

`node.peers.pki.administration` has the rules.
"""

from node.peers.pki.administration import signed
from node.peers.pki.certificates import CertificateError
from node.peers.pki.identity import Identity
from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.errors import Code, Reason, code_of
from protocol.events import Declare


def authorize(identity: Identity, ctx: Context, event: Declare, now_ms: int) -> Declare | Reason:
    """Return the event with this node's signature, or why this node may not create it."""
    if identity.facts.ephemeral or ctx.host.ephemeral:
        why = f"{identity.node} is ephemeral and may not revoke or remove nodes; run this on an issuer"
        return Reason(Code.PERMISSION_DENIED, why)
    current = ctx.current(event.name)
    try:
        return signed(identity, event, max(now_ms, stamp_ms(ctx.clock.last), stamp_ms(current.hlc) if current else 0))
    except (OSError, CertificateError) as error:
        return Reason(code_of(error), f"cannot sign {event.name} with {identity.key_path}: {error}")
