"""Builds the request handlers of a running agent, and routes each command to its handler."""

from collections.abc import Callable, Mapping
from typing import Any

from node.agent.agent import Agent
from node.agent.api.handlers.adoption import AdoptionHandler
from node.agent.api.handlers.alerts import AlertsHandler
from node.agent.api.handlers.arrival import ArrivalHandler
from node.agent.api.handlers.broadcast import BroadcastHandler
from node.agent.api.handlers.config import ConfigHandler
from node.agent.api.handlers.conflict import ConflictHandler
from node.agent.api.handlers.dashboard import DashboardHandler, Page
from node.agent.api.handlers.directories import DirectoryHandler
from node.agent.api.handlers.erasure import ErasureHandler
from node.agent.api.handlers.find import FindHandler
from node.agent.api.handlers.get import GetHandler
from node.agent.api.handlers.held import HeldHandler
from node.agent.api.handlers.history import HistoryHandler
from node.agent.api.handlers.inputs import InputsHandler
from node.agent.api.handlers.listing import ListingHandler
from node.agent.api.handlers.node import NodeHandler
from node.agent.api.handlers.output import OutputHandler
from node.agent.api.handlers.policy import PolicyHandler
from node.agent.api.handlers.progress import ProgressHandler
from node.agent.api.handlers.put import PutHandler
from node.agent.api.handlers.ranges import RangesHandler
from node.agent.api.handlers.removal import RemovalHandler
from node.agent.api.handlers.resolve import ResolveHandler
from node.agent.api.handlers.retired import RetiredHandler
from node.agent.api.handlers.risk import RiskHandler
from node.agent.api.handlers.runs import RunsHandler
from node.agent.api.handlers.safety import SafetyHandler
from node.agent.api.handlers.shares import ShareHandler
from node.agent.api.handlers.status import StatusHandler
from node.agent.api.handlers.sync import SyncHandler
from node.agent.api.handlers.take import TakeHandler
from node.agent.api.handlers.tokens import TokenHandler
from node.agent.api.handlers.transport import TransportHandler
from node.agent.api.handlers.trash import TrashHandler
from node.agent.api.handlers.unprotected import UnprotectedHandler
from node.agent.api.handlers.watch import WatchHandler
from node.agent.api.lookup import live_versions, refresh
from node.base.ipc.folder_names import record_name
from node.base.ipc.interface import AgentApi
from node.base.ipc.routes import routes_of
from protocol.names import is_folder

HANDLERS: tuple[type, ...] = (
    PutHandler,
    DirectoryHandler,
    HeldHandler,
    GetHandler,
    TakeHandler,
    ListingHandler,
    ArrivalHandler,
    ResolveHandler,
    ConflictHandler,
    RangesHandler,
    FindHandler,
    ProgressHandler,
    RemovalHandler,
    TrashHandler,
    ErasureHandler,
    AdoptionHandler,
    SafetyHandler,
    RiskHandler,
    UnprotectedHandler,
    StatusHandler,
    WatchHandler,
    RetiredHandler,
    HistoryHandler,
    ShareHandler,
    RunsHandler,
    InputsHandler,
    OutputHandler,
    PolicyHandler,
    BroadcastHandler,
    SyncHandler,
    TransportHandler,
    AlertsHandler,
    DashboardHandler,
    TokenHandler,
    ConfigHandler,
    NodeHandler,
)
ROUTES = routes_of(*HANDLERS)


class Service(AgentApi):
    """The API of one running agent. `notices` returns the preemption status, and `page` opens the dashboard."""

    routes = ROUTES

    def __init__(self, agent: Agent, notices: Callable[[], Mapping[str, Any]] = dict, page: Page | None = None) -> None:
        self._agent = agent
        agent.health.notices = notices
        policy, unprotected = PolicyHandler(agent), UnprotectedHandler(agent)
        self._put, runs = PutHandler(agent, policy), RunsHandler(agent, notices)
        directories = DirectoryHandler(agent, self._put)
        conflict = ConflictHandler(agent, directories)
        transport, risk, progress = TransportHandler(agent), RiskHandler(agent), ProgressHandler(agent)
        listing, safety = ListingHandler(agent, transport), SafetyHandler(agent, policy, unprotected, progress)
        status = StatusHandler(agent, policy, conflict, unprotected, transport, notices)
        retired = RetiredHandler(agent, self._put)
        self.players = agent.health.player_rows
        handlers: list[object] = [
            self._put,
            conflict,
            directories,
            listing,
            policy,
            progress,
            retired,
            risk,
            runs,
            safety,
            status,
            transport,
            unprotected,
            BroadcastHandler(agent, policy, directories),
            DashboardHandler(page),
            HeldHandler(agent, self._put),
            HistoryHandler(agent, retired),
            TrashHandler(agent, self._put),
            WatchHandler(agent, retired),
        ]
        built = {type(handler) for handler in handlers}
        handlers += [handler(agent) for handler in HANDLERS if handler not in built]  # these need only the agent
        self._handlers = {handler.__module__.rpartition(".")[2]: handler for handler in handlers}
        self.status, self.peers, self.events = status.status, status.peers, status.events
        self.risk, self.progress, self.safe = risk.risk, progress.progress, safety.safe
        self.unprotected, self.age, self.where = unprotected.unprotected, policy.age, listing.where

    def route(self, command: str) -> Callable[..., Any]:
        handler = "shares" if command == "put_share" else ROUTES[command].handler  # a variant of `put`
        method: Callable[..., Any] = getattr(self._handlers[handler], command)
        return method

    async def refresh(self, pattern: str) -> str:
        return await refresh(self._agent, pattern)

    def record_name(self, name: str) -> str:
        found, plain = record_name(self._agent.manifest, name), name.rstrip("/")
        is_unused = found.endswith("/") or (is_folder(found) and not live_versions(self._agent, found))
        return plain if is_unused and self._agent.directories.snapshots(plain) else found

    def close(self) -> None:
        self._put.close()
