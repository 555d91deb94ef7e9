"""Maintains the SSH tunnels of `spore invite --ssh`, also across restarts of the agent.

Options of ssh can run commands. The settings are therefore in `identity/`, which no other user or node can write.
"""

import asyncio
import json
import os
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from node.agent.enrollment.ssh_session import Login, SshError, forwarding
from node.base.host.atomic_files import open_to_others, replace_file
from node.config.tunnel_routes import TunnelEnd, tunnel_routes
from node.context.context import DISK_ERRORS, AgentContext
from node.context.polling import next_poll
from node.peers.pki.identity import IDENTITY_FOLDER
from protocol.effects import Report
from protocol.fleet import Fleet, split_address
from protocol.run_states import RUNNING
from protocol.streams.lease_record import LEASES
from storage import presence

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import SshTunnel

FILE = "ssh_tunnels.json"
OUTAGES_FILE = "ssh_outages.json"  # a separate file, because 0.9.0 rejects a tunnel with an unknown field
HEARTBEAT_SECONDS = 2.0
BACKOFF_SHARE = 0.1  # the delay is this share of the outage, so that a short outage ends soon
BACKOFF_SECONDS_MAX = 120.0
HOUR_SECONDS = 3600.0
# A destroyed machine looks like an outage. Only hours of dialing count, so a home that was off closes no tunnel.
FAILED_HOURS_MAX = 24
AWAITED_HOURS_MAX = 7 * 24  # while a missing machine may still have data to send


class Keeper:
    """Connects one tunnel, and reconnects it after a failure or a change of the cluster's addresses."""

    def __init__(self, context: AgentContext, login: Login, hosts_file: Callable[[], Fleet]) -> None:
        self._context = context
        self._hosts_file = hosts_file
        self._since = time.monotonic()
        self.login = login
        self.failed_hours = 0  # since the last connection
        self.why = "connecting"  # empty while the tunnel is up
        self.tried = asyncio.Event()
        self._task = context.spawn(self._run())

    async def stop(self) -> None:
        self._task.cancel()
        await asyncio.wait([self._task])

    def facts(self) -> SshTunnel:
        seconds = round(time.monotonic() - self._since, 1)
        state = "down" if self.why else "up"
        return {"host": self.login.host, "port": self.login.port, "state": state, "seconds": seconds, "why": self.why}

    async def _run(self) -> None:
        while True:
            try:
                await self._forward()
                self._set_state("the connection has ended")
            except (SshError, OSError, ValueError) as error:
                self._set_state(str(error) or "the login has timed out")
            await asyncio.sleep(min(1 + BACKOFF_SHARE * (time.monotonic() - self._since), BACKOFF_SECONDS_MAX))

    async def _forward(self) -> None:
        forwards = self._forwards()
        async with forwarding(self.login, forwards) as session:
            assert session.stdin is not None
            self._set_state("")
            self.failed_hours = 0
            while session.returncode is None and forwards == self._forwards():
                session.stdin.write(b"\n")
                await next_poll(HEARTBEAT_SECONDS)

    def _forwards(self) -> list[str]:
        context = self._context
        fleet = self._hosts_file()
        targets = {name: host.dial_address for name, host in fleet.hosts.items()}
        interface, _ = split_address(context.host.listen or "127.0.0.1:0")
        targets[context.node] = f"[{interface}]:{context.listener.port}"
        routes = tunnel_routes(fleet, TunnelEnd(context.node, self.login.port))
        return [f"-R{address}:{targets[name]}" for name, address in routes.items()]

    def _set_state(self, why: str) -> None:
        if bool(why) != bool(self.why):
            self._since = time.monotonic()
            message = f"the SSH tunnel to {self.login.host}: {why or 'connected'}"
            self._context.report(Report("warning" if why else "info", "ssh_tunnel", message))
        self.why = why
        self.tried.set()


class SshTunnels:
    """The tunnels of one issuer. `hosts_file` returns the configuration as the other nodes read it."""

    def __init__(self, context: AgentContext, hosts_file: Callable[[], Fleet]) -> None:
        self._context = context
        self._hosts_file = hosts_file
        self._path = context.directory / IDENTITY_FOLDER / FILE
        self._keepers: dict[str, Keeper] = {}
        self._changing = asyncio.Lock()

    async def start(self) -> None:
        self._context.spawn(self._count_hours())
        try:
            outages = await asyncio.to_thread(self._load_outages)
            for fields in await asyncio.to_thread(self._load):
                login = Login(**fields)
                self._keep(login).failed_hours = outages.get(login.host, 0)
        except (OSError, ValueError, TypeError) as error:
            message = f"{self._path} is ignored ({error}); repeat each invitation with --ssh, with the same options"
            self._context.report(Report("warning", "ssh_tunnel", message))

    def facts(self) -> list[SshTunnel]:
        return [keeper.facts() for keeper in self._keepers.values()]

    async def open(self, login: Login) -> SshTunnel:
        """Connect, or raise SshError or OSError and keep the former settings.

        An open tunnel reconnects too, because its name in the SSH configuration may now mean another machine.
        """
        async with self._changing:
            if former := self._keepers.get(login.host):
                await former.stop()
            keeper = self._keep(login)
            try:
                await keeper.tried.wait()
                if keeper.why:
                    raise SshError(f"no tunnel to {login.host}: {keeper.why}")
                await self._store(self._keepers)
            except BaseException:
                await self._keepers.pop(login.host).stop()
                if former:
                    self._keep(former.login)
                raise
            return keeper.facts()

    async def close(self, host: str) -> bool:
        """End a tunnel for good, and return whether there was one. Raises OSError."""
        async with self._changing:
            if host not in self._keepers:
                return False
            await self._store(self._keepers.keys() - {host})
            await self._keepers.pop(host).stop()
            return True

    async def _count_hours(self) -> None:
        while True:
            await asyncio.sleep(HOUR_SECONDS)
            with suppress(*DISK_ERRORS):  # the next hour stores the counts
                if self._keepers:
                    await self.count_hour()

    async def count_hour(self) -> None:
        """Add an hour to each tunnel that is down, and close those that have failed for too long."""
        hours_max = AWAITED_HOURS_MAX if await self._awaits_machine() else FAILED_HOURS_MAX
        async with self._changing:
            for host, keeper in list(self._keepers.items()):
                if keeper.why:
                    keeper.failed_hours += 1
                if keeper.failed_hours > hours_max:
                    await self._keepers.pop(host).stop()
                    message = f"the SSH tunnel to {host} is closed after {hours_max} hours without a connection"
                    remedy = "if the machine still exists, repeat its invitation with the same options"
                    self._context.report(Report("warning", "ssh_tunnel", f"{message}; {remedy}"))
            await self._store(self._keepers)

    async def _awaits_machine(self) -> bool:
        """Whether a node is down, or a run has lost its machine and has not continued elsewhere."""
        members = self._context.core.members
        for lease in await self._context.manifest.queries.beginning(LEASES):
            is_run = "/" not in lease.name.removeprefix(LEASES)
            if is_run and ("state", RUNNING) in lease.meta and not members.is_alive(lease.origin):
                return True
        return members.down() > 0

    def _keep(self, login: Login) -> Keeper:
        self._keepers[login.host] = Keeper(self._context, login, self._hosts_file)
        return self._keepers[login.host]

    async def _store(self, hosts: Iterable[str]) -> None:
        outages = {host: self._keepers[host].failed_hours for host in hosts}
        logins = [asdict(self._keepers[host].login) for host in outages]
        await asyncio.to_thread(replace_file, self._path.with_name(OUTAGES_FILE), json.dumps(outages).encode())
        await asyncio.to_thread(replace_file, self._path, json.dumps(logins).encode())

    def _load_outages(self) -> dict[str, int]:
        with suppress(OSError, ValueError, TypeError):  # the count begins again
            stored = dict(json.loads(self._path.with_name(OUTAGES_FILE).read_bytes()))
            return {host: int(hours) for host, hours in stored.items()}
        return {}

    def _load(self) -> list[dict[str, Any]]:
        if not presence.exists(self._path):
            return []
        if self._path.stat().st_uid != os.geteuid() or open_to_others(self._path):
            raise PermissionError("another user has access to it")
        return [dict(fields) for fields in json.loads(self._path.read_bytes())]
