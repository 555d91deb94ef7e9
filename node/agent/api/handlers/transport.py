"""Sets rate limits, exports files to rsync, hands sockets over to mirrors and transfers, and reports on transports."""

import asyncio
import re
import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from node.agent.agent import Agent
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.ipc.interface import JsonObject
from node.base.ipc.routes import Internal, command
from node.peers.transports.rsync_export import SHARES, NothingToExportError
from node.peers.transports.selection import P2P_HTTP
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.values import Digest

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import TransportChoice
    from node.base.ipc.json_types.nodes import ChunkHashes, Export, LimitRow, TargetRow, Tunnel


@dataclass(frozen=True)
class TransportHandler:
    """Handles the requests for bandwidth limits, rsync exports, mirror tunnels, transfer jobs and delivery targets."""

    agent: Agent

    @command  # Sets or shows bandwidth limits.
    async def limit(
        self,
        node: str = "",  # limit traffic to this node; none: all traffic
        rate: str = "",  # such as `50`, `400 Mbit/s`, `none` or `default`; omit it to only show the limits
    ) -> list[LimitRow]:
        return self.agent.limits.asked(node, rate)

    @command  # Exports a file for another node's rsync.
    async def lend(
        self,
        digest: str,  # 64 hexadecimal digits
        to: str,  # the requesting node, for the log
        priority: str = "normal",  # the share of bandwidth to reserve
    ) -> AsyncIterator[Export | ChunkHashes]:
        if not re.fullmatch(r"[0-9a-f]{64}", digest):
            raise ApiError("a digest is 64 hexadecimal digits in lower case", EXIT_USAGE)
        if priority not in SHARES:
            raise ApiError(f"there is no priority {priority!r}; use one of {', '.join(SHARES)}", EXIT_USAGE)
        lender = self.agent.transport_setup.lender
        with as_api_error(NothingToExportError):
            rows = await asyncio.to_thread(lambda: list(lender.lend(bytes.fromhex(digest), priority)))
        size = cast("Export", rows[0])["size"]
        self.agent.report(Report("info", "lent", f"{digest[:12]} ({size} bytes) is exported to {to} over SSH"))
        for row in rows:
            yield row

    @command  # Turns the connection into a mirror stream to another node. Send nothing before the response.
    async def tunnel(
        self,
        node: str,  # the remote node; an error closes the connection
        user: int,
        sock: Internal[socket.socket],
    ) -> Tunnel:
        await self.agent.tunnels.open(node, bool(user), sock)
        return {"node": node}

    @command  # Turns the connection into the internal channel of a bulk transfer. Send nothing before the response.
    async def transfer(self, user: int, sock: Internal[socket.socket]) -> Tunnel:
        from node.agent.api.handlers.transfer import serve

        serve(self.agent, user, sock)
        return {"node": self.agent.node}

    @command  # Lists the backlog of `send_to`.
    async def targets(self) -> list[TargetRow]:
        return [facts for _, facts in sorted(self.agent.deliveries.standing.items())]

    def transports(self) -> JsonObject:
        """Map each transport to the reason why this machine cannot use it, or to "" if it can."""
        failover = self.agent.transport_setup.failover
        missing = failover.missing()
        return {name: missing.get(name, "") for name in failover.transports}

    def choices(self, digest: Digest) -> list[TransportChoice]:
        """List the recent fetch attempts and the running uploads of an artifact."""
        tried: list[TransportChoice] = [
            {
                "transport": choice.transport,
                "direction": "fetch",
                "peers": list(choice.nodes),
                "why": choice.why,
                "at": round(choice.at_seconds, 3),
                "outcome": choice.outcome,
            }
            for choice in self.agent.transport_setup.failover.choices(digest)
        ]
        return tried + [
            {
                "transport": P2P_HTTP,
                "direction": "out",
                "peers": [peer],
                "why": Reason(Code.SELECTED, "the peer accepted our offer, so this node uploads the artifact to it"),
                "at": None,
                "outcome": "under way",
            }
            for peer in self.agent.transfers.pushing(digest)
        ]
