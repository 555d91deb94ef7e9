"""Client and server of `POST /v1/safe`: `spore safe --with` asks other nodes whether they can be destroyed too.

The request is JSON: `seconds`, `ending` (name patterns of the nodes to destroy) and `ignore`. The response has `safe`,
`why` and `ephemeral_only`. Any other response counts as unsafe.
"""

import asyncio
import json
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from node.agent.dbsearch.queries import QueryFailedError, request
from node.agent.safety.inspection import OVERTIME_SECONDS, Inspection
from node.base.host.deadlines import seconds_until
from node.base.ipc.requests import are_strings
from protocol import shell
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
    """List the other nodes that match the patterns and must agree before the group is destroyed.

    A node is left out only if it has never joined or was removed. A job may still write after its agent has stopped.
    """
    members = agent.core.members
    known = {*members.peers, *members.gone, *members.guests}.difference(members.removed)
    rows = (members.row(node) for node in known if matches_any(tuple(patterns), node))
    return sorted(row.node for row in rows if row)


async def ask_members(
    agent: Agent, ending: Sequence[str], ignore: Sequence[str], until: float, neighbors: Sequence[str] = ()
) -> dict[NodeId, MemberVerdict]:
    """Ask each other node that matches `ending` whether it can be destroyed safely, by monotonic time `until`."""
    seconds = min(SECONDS_MAX, seconds_until(until))
    all_ending = [*ending, agent.node, *neighbors]  # so that no member relies on a copy on this machine
    body = json.dumps({"seconds": seconds, "ending": all_ending, "ignore": list(ignore)}).encode()
    nodes = members_of(agent, ending)
    verdicts = await asyncio.gather(*(_ask(agent, node, body, seconds + OVERTIME_SECONDS) for node in nodes))
    return dict(zip(nodes, verdicts, strict=True))


async def _ask(agent: Agent, node: NodeId, body: bytes, seconds: float) -> MemberVerdict:
    """Ask one node whether it can be destroyed. A node that cannot be asked, or does not answer, counts as unsafe."""
    members = agent.core.members
    if not members.is_alive(node):
        why = "it is down; start its agent, or if it is gone for good, leave it out of --with"
        if not members.is_ephemeral(node):  # a rental that is gone needs no removal
            remove = shell.command("spore", "remove", node)
            why += f" or run `{remove}` on an issuer"
        return _unsafe(Code.PEER_UNREACHABLE, why)
    if node in members.guests:
        why = "it is a guest, which cannot be asked and holds no replicas"
        return _unsafe(Code.PEER_UNREACHABLE, f"{why}; run `spore safe` on it, and leave it out of --with")
    address = agent.address_of(node)
    if not address:
        return _unsafe(Code.PEER_UNREACHABLE, f"it accepts no connections; {ASK_EACH}")
    try:
        async with request(agent.contexts, node, address, "POST /v1/safe", body, seconds) as response:
            received = await response.read_all(RESPONSE_BYTES_MAX)
        fields = json.loads(received)
    except QueryFailedError as error:
        return _unsafe(Code.PEER_UNREACHABLE, f"it could not be asked ({error}); {ASK_EACH}")
    except ValueError, RecursionError:
        fields = None
    match fields:
        case {"safe": bool(safe), "why": str(why), "ephemeral_only": int(ephemeral_only)}:
            return MemberVerdict(safe, Reason(Code.UNSPECIFIED, why), ephemeral_only)
    return _unsafe(Code.PROTOCOL_ERROR, f"its response to the safety check is invalid; {ASK_EACH}")


def _unsafe(code: Code, why: str) -> MemberVerdict:
    return MemberVerdict(safe=False, why=Reason(code, why))


async def answer(agent: Agent, body: bytes) -> dict[str, object]:
    """Answer a peer that asks whether this node can be destroyed safely. Raises ValueError for a bad request."""
    seconds, ending, ignore = _parse_request(body)
    agent.limits.lift_for_request()
    inspection = Inspection(agent, ignore, ending)
    await inspection.run(time.monotonic() + seconds)
    verdict = inspection.verdict()
    return MemberVerdict(verdict.safe, verdict.why, verdict.ephemeral_only)._asdict()


def _parse_request(body: bytes) -> tuple[float, list[str], list[str]]:
    """Return `seconds`, `ending` and `ignore` of a peer's untrusted request. Raises ValueError."""
    match json.loads(body):
        case {"seconds": int() | float() as seconds, "ending": list(ending), "ignore": list(ignore)}:
            are_patterns_text = are_strings((*ending, *ignore))
            if 0 <= seconds <= SECONDS_MAX and are_patterns_text:
                return seconds, ending, ignore
    raise ValueError("a safety check request needs valid `seconds`, `ending` and `ignore` fields")
