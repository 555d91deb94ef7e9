"""Client and server of `POST /v1/safe`: `spore safe --with` asks other nodes whether they can be destroyed too.

The request is JSON: `seconds`, `ending` (name patterns of the nodes to destroy) and `ignore`. The response has `safe`,
`why` and `ephemeral_only`. An older agent answers 404, which counts as unsafe.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.agent.safety.inspection import OVERTIME_SECONDS, Inspection
from node.dbsearch.queries import QueryFailedError, request
from protocol.errors import Code, Reason
from protocol.fleet import matches_any
from protocol.values import NodeId
from protocol.verdict import MemberVerdict

if TYPE_CHECKING:
    from node.agent.agent import Agent

SECONDS_MAX = 86_400.0  # bounds one inspection, whose caller may have disconnected long ago
RESPONSE_BYTES_MAX = 1 << 16  # one reason, which may contain a name and a path
ASK_EACH = "run `spore safe --with … --local` on each node of the group instead"


def members_of(agent: Agent, patterns: Sequence[str]) -> list[NodeId]:
    """List the other nodes that match the patterns, except never-joined, removed and cleanly departed ones."""
    members = agent.core.members
    nodes = sorted({*members.peers, *members.guests})
    rows = (members.row(node) for node in nodes if matches_any(tuple(patterns), node))
    present = (row for row in rows if row is not None and row.node not in members.removed)
    return [row.node for row in present if row.at_risk_count or not members.has_left(row.node)]


async def ask_members(
    agent: Agent, ending: Sequence[str], ignore: Sequence[str], until: float
) -> dict[NodeId, MemberVerdict]:
    """Ask each other node that matches `ending` whether it can be destroyed safely, by monotonic time `until`."""
    seconds = min(SECONDS_MAX, max(0.0, until - time.monotonic()))
    body = json.dumps({"seconds": seconds, "ending": [*ending, agent.node], "ignore": list(ignore)}).encode()
    nodes = members_of(agent, ending)
    verdicts = await asyncio.gather(*(_ask(agent, node, body, seconds + OVERTIME_SECONDS) for node in nodes))
    return dict(zip(nodes, verdicts, strict=True))


async def _ask(agent: Agent, node: NodeId, body: bytes, seconds: float) -> MemberVerdict:
    members = agent.core.members
    if not members.is_alive(node):
        remove = f"spore remove {node}{' --keep-token' * members.is_ephemeral(node)}"  # others may share the token
        return _no(Code.PEER_UNREACHABLE, f"it is down; start its agent, or run `{remove}` if it is gone for good")
    if node in members.guests:
        why = "it is a guest, which cannot be asked and holds no replicas"
        return _no(Code.PEER_UNREACHABLE, f"{why}; run `spore safe` on it, and leave it out of --with")
    address, received = agent.address_of(node), b""
    if not address:
        return _no(Code.PEER_UNREACHABLE, f"it accepts no connections; {ASK_EACH}")
    try:
        async with request(agent.contexts, node, address, "POST /v1/safe", body, seconds) as response:
            while len(received) <= RESPONSE_BYTES_MAX and (piece := await response.read()):
                received += piece
        fields = json.loads(received)
    except QueryFailedError as error:
        return _no(Code.PEER_UNREACHABLE, f"it could not be asked ({error}); {ASK_EACH}")
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"safe": bool(safe), "why": str(why), "ephemeral_only": int(ephemeral_only)}:
            return MemberVerdict(safe, Reason(Code.UNSPECIFIED, why), ephemeral_only)
    return _no(Code.PEER_TOO_OLD, "its response to the safety check is invalid; upgrade its agent")


def _no(code: Code, why: str) -> MemberVerdict:
    return MemberVerdict(why=Reason(code, why))


async def answer(agent: Agent, body: bytes) -> dict[str, object]:
    """Answer a peer that asks whether this node can be destroyed safely. Raises ValueError for a bad request."""
    match json.loads(body):
        case {"seconds": int() | float() as seconds, "ending": list(ending), "ignore": list(ignore)} if (
            0 <= seconds <= SECONDS_MAX and all(isinstance(each, str) for each in (*ending, *ignore))
        ):
            inspection = Inspection(agent, ignore, ending)
            await inspection.run(time.monotonic() + seconds)
            verdict = inspection.verdict()
            return MemberVerdict(verdict.safe, verdict.why, verdict.ephemeral_only)._asdict()
    raise ValueError("a safety check request needs valid `seconds`, `ending` and `ignore` fields")
