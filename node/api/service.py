"""Builds the request handlers of a running agent, and routes each command to its handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from types import SimpleNamespace
from typing import Any

from node.agent.agent import Agent
from node.api.handlers.adoption import AdoptionHandler
from node.api.handlers.alerts import AlertsHandler
from node.api.handlers.broadcast import BroadcastHandler
from node.api.handlers.config import ConfigHandler
from node.api.handlers.conflict import ConflictHandler
from node.api.handlers.directories import DirectoryHandler
from node.api.handlers.erasure import ErasureHandler
from node.api.handlers.find import FindHandler
from node.api.handlers.get import GetHandler
from node.api.handlers.held import HeldHandler
from node.api.handlers.history import HistoryHandler
from node.api.handlers.inputs import InputsHandler
from node.api.handlers.listing import ListingHandler
from node.api.handlers.node import NodeHandler
from node.api.handlers.output import OutputHandler
from node.api.handlers.policy import PolicyHandler
from node.api.handlers.progress import ProgressHandler
from node.api.handlers.put import PutHandler
from node.api.handlers.ranges import RangesHandler
from node.api.handlers.removal import RemovalHandler
from node.api.handlers.resolve import ResolveHandler
from node.api.handlers.retired import RetiredHandler
from node.api.handlers.risk import RiskHandler
from node.api.handlers.runs import RunsHandler
from node.api.handlers.safety import SafetyHandler
from node.api.handlers.shares import ShareHandler
from node.api.handlers.status import StatusHandler
from node.api.handlers.sync import SyncHandler
from node.api.handlers.take import TakeHandler
from node.api.handlers.tokens import TokenHandler
from node.api.handlers.transport import TransportHandler
from node.api.handlers.trash import TrashHandler
from node.api.handlers.unprotected import UnprotectedHandler
from node.api.handlers.watch import WatchHandler
from node.api.lookup import live_versions, refresh
from node.ipc.folder_names import record_name
from node.ipc.interface import AgentApi
from node.ipc.routes import ROUTES
from protocol.names import is_folder

Page = Callable[[bool, int], Awaitable[Mapping[str, Any]]]


class Service(AgentApi):
    """The API of one running agent. `notices` returns the preemption status, and `page` opens the dashboard."""

    def __init__(self, agent: Agent, notices: Callable[[], Mapping[str, Any]] = dict, page: Page | None = None) -> None:
        self._agent = agent
        policy, unprotected = PolicyHandler(agent), UnprotectedHandler(agent)
        self._put, runs = PutHandler(agent, policy), RunsHandler(agent, notices)
        directories = DirectoryHandler(agent, self._put)
        conflict = ConflictHandler(agent, directories)
        transport, risk, progress = TransportHandler(agent), RiskHandler(agent), ProgressHandler(agent)
        listing, safety = ListingHandler(agent, transport), SafetyHandler(agent, policy, unprotected)
        status = StatusHandler(agent, policy, conflict, unprotected, transport, notices)
        retired = RetiredHandler(agent, self._put)
        self.runs = runs.runs
        self._handlers = {
            "adoption": AdoptionHandler(agent),
            "alerts": AlertsHandler(agent),
            "broadcast": BroadcastHandler(agent, policy, directories),
            "config": ConfigHandler(agent),
            "conflict": conflict,
            "dashboard": SimpleNamespace(page=page),
            "directories": directories,
            "erasure": ErasureHandler(agent),
            "find": FindHandler(agent),
            "get": GetHandler(agent),
            "held": HeldHandler(agent, self._put),
            "history": HistoryHandler(agent, retired),
            "inputs": InputsHandler(agent),
            "listing": listing,
            "node": NodeHandler(agent),
            "output": OutputHandler(agent),
            "policy": policy,
            "progress": progress,
            "put": self._put,
            "ranges": RangesHandler(agent),
            "removal": RemovalHandler(agent),
            "resolve": ResolveHandler(agent),
            "retired": retired,
            "risk": risk,
            "runs": runs,
            "safety": safety,
            "shares": ShareHandler(agent),
            "status": status,
            "sync": SyncHandler(agent),
            "take": TakeHandler(agent),
            "tokens": TokenHandler(agent),
            "transport": transport,
            "trash": TrashHandler(agent, self._put),
            "unprotected": unprotected,
            "watch": WatchHandler(agent, retired),
        }
        self.status, self.peers, self.events = status.status, status.peers, status.events
        self.risk, self.progress, self.safe = risk.risk, progress.progress, safety.safe
        self.unprotected, self.age, self.where = unprotected.unprotected, policy.age, listing.where

    def route(self, command: str) -> Callable[..., Any]:
        handler = "shares" if command == "put_share" else ROUTES[command].handler  # a variant of `put`
        method: Callable[..., Any] = getattr(self._handlers[handler], command)
        return method

    async def refresh(self, pattern: str) -> None:
        await refresh(self._agent, pattern)

    def record_name(self, name: str) -> str:
        found, plain = record_name(self._agent.manifest, name), name.rstrip("/")
        is_unused = found.endswith("/") or (is_folder(found) and not live_versions(self._agent, found))
        return plain if is_unused and self._agent.directories.snapshots(plain) else found

    def close(self) -> None:
        self._put.close()
