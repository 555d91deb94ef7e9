"""Starts and stops the real agents of the comparison, and asks them what a user could ask."""

import json
import signal
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from node.config.stored_role import store_role
from protocol.scope import GuestScope
from tests.stress.comparison.layout import (
    GUEST_WRITES,
    HOSTS_OF,
    KINDS,
    RENTAL,
    ROLES,
    SHARED,
    SHARED_HOSTS,
    SITE_OF,
    SITES,
    WRITERS,
    Kind,
    Shape,
)
from tests.stress.comparison.nfs import NfsHosts
from tests.stress.comparison.reference import Difference, Item
from tests.stress.comparison.sites import Site
from tests.support.clusters import released
from tests.support.clusters.agents import lines
from tests.support.clusters.guest_tokens import add_guest

SHORT_INTERVALS = {
    "auto_sync_interval_seconds": 5,
    "gossip_interval_seconds": 5,
    "flush_seconds": 4,
    "linger_seconds": 0,
}


def pattern_of(item: Item) -> str:
    """Return the argument of `spore rm` for an item."""
    kind = item.kind
    if kind.is_per_node:
        return f"{kind.name}/{item.writer}*/{item.path}"  # either host of the shared root may have named it
    is_prefix = kind.shape is Shape.DIRECTORY and not kind.is_archive
    return f"{kind.name}/{item.path}{'/' if is_prefix else ''}"


class Cluster:
    """Six agents on five roots. `common` has settings for all kinds.

    SQLite cannot share a database between hosts, so those of the shared root are written on `database_host`.
    """

    def __init__(
        self,
        directory: Path,
        intervals: Mapping[str, Any],
        common: Mapping[str, Any],
        database_host: str,
        has_guests: bool,
        nfs: NfsHosts | None,
    ) -> None:
        self.database_host = database_host
        self._nfs = nfs
        self.guests = GUEST_WRITES if has_guests else {}
        self.released: set[str] = set()  # the sites of the last release
        self.rentals = {RENTAL, *self.guests}
        self.roots = {site: directory / "roots" / site for site in SITES}
        if nfs:
            self.roots[SHARED] = nfs.root
        hosts: dict[str, dict[str, Any]] = {}
        for host, site in SITE_OF.items():
            hosts[host] = {"provider": site, "role": ROLES[site], "root": str(self.roots[site])}
        hosts[RENTAL].update(ephemeral=True, address=None)
        for guest in self.guests:
            del hosts[guest]
        kinds = {name: {**common, **kind.settings()} for name, kind in KINDS.items()}
        if has_guests:
            kinds["batches"]["min_copies"] = 2  # only three sites store replicas
        routing = {**intervals, "nfs_sharing_groups": [SHARED_HOSTS], "snapshot_host": database_host}
        self.fleet = LocalFleet(directory / "agents", hosts, routing, {"kinds": kinds})
        self.fleet.prepare()
        for host, node in self.fleet.nodes.items():
            hosts[host]["listen"] = f"{nfs.address_of(host) if nfs else '127.0.0.1'}:{node.port}"
            hosts[host].setdefault("address", hosts[host]["listen"])
        for node in self.fleet.nodes.values():
            (node.folder / HOSTS_FILE_NAME).write_text(self.fleet.hosts_file())
        for guest in self.guests:
            self._admit(guest)
        self._remote_fleets = {host: nfs.fleet(self.fleet.nodes[host]) for host in SHARED_HOSTS} if nfs else {}
        self.down = list(SITE_OF)

    def fleet_of(self, host: str) -> LocalFleet:
        return self._remote_fleets.get(host, self.fleet)

    def new_site(self, site: str) -> Site:
        """On NFS, the shared root's programs run on `database_host`."""
        return self._nfs.site(self.database_host) if self._nfs and site == SHARED else Site(self.roots[site])

    def _admit(self, guest: str) -> None:
        """Give a guest the rights of a real token. It cannot join, because the history begins before any agent runs."""
        writes = [f"--write={kind}" for kind in self.guests[guest]]
        made = json.loads(self.fleet.spore("learner", "token", "--guest", "--role=selfplay", "--json", *writes).stdout)
        add_guest(self.fleet, "learner", guest, GuestScope(**made["guest"], token_id=made["id"]))
        node = self.fleet.nodes[guest]
        store_role(node.folder, made["role"])
        node.root.symlink_to(self.roots[guest])

    def keep_released(self, directory: Path, hosts: Sequence[str]) -> None:
        self.released = set(hosts)
        released.keep_released(self.fleet, released.unpacked(directory), *hosts)

    def upgrade(self) -> None:
        """Stop the agents of the last release. They run this one from their next start."""
        for host in sorted(self.released.difference(self.down)):
            self.stop(host, is_graceful=True)
        released.upgrade(self.fleet, *self.released)
        self.released = set()

    def writers(self, kind: Kind) -> list[str]:
        """Return the sites whose programs write a kind."""
        return [site for site in WRITERS if kind.is_per_node or kind.name in self.guests.get(site, KINDS)]

    def close(self) -> None:
        """Kill the agents, so that the roots stay as the last comparison found them."""
        for host in SITE_OF:
            self.fleet_of(host).kill(host)
        self._fetch_logs()
        if self._nfs:
            (self.fleet.folder.parent / "roots" / f"{SHARED}.txt").write_text(self._nfs.list_root())

    def _fetch_logs(self) -> None:
        if self._nfs:
            for host in SHARED_HOSTS:
                self._nfs.fetch_log(self.fleet.nodes[host])

    def start(self, *hosts: str) -> None:
        """Start some agents, and wait until they watch their roots."""
        if local := [host for host in hosts if host not in self._remote_fleets]:
            self.fleet.start(*local)
        for host in sorted(self._remote_fleets.keys() & hosts):
            self.fleet_of(host).start(host)
        self.fleet.until(lambda: all(self._status(host)["watcher"]["scans"] for host in hosts), "the first scans")
        self.down = [host for host in self.down if host not in hosts]

    def _status(self, host: str) -> Any:
        return self.fleet_of(host).ask(host, "status")

    def stop(self, host: str, is_graceful: bool) -> None:
        if is_graceful:
            self.fleet_of(host).terminate(host)
        else:
            self.fleet_of(host).kill(host)
        self.down.append(host)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Freeze all running agents, so that one which starts meanwhile is cut off."""
        hosts = [host for host in SITE_OF if host not in self.down]
        for host in hosts:
            self._signal(host, signal.SIGSTOP)
        try:
            yield
        finally:
            for host in hosts:
                self._signal(host, signal.SIGCONT)

    def _signal(self, host: str, number: int) -> None:
        if host in self._remote_fleets:
            self._remote_fleets[host].send_signal(host, number)
        else:
            self.fleet.nodes[host].process.send_signal(number)

    def running_on(self, site: str) -> list[str]:
        return [host for host in HOSTS_OF[site] if host not in self.down]

    def gets_events(self, site: str) -> bool:
        """Whether an agent gets the inotify events of a site's programs. On NFS, only that of their own host does."""
        if self._nfs and site == SHARED:
            return self.database_host not in self.down
        return bool(self.running_on(site))

    def nfs_watcher(self, site: str) -> int | None:
        """Return the process id of the running agent on the NFS host of a site's programs, if there is one."""
        if self._nfs and site == SHARED and self.gets_events(site):
            return self.fleet_of(self.database_host).pid_of(self.database_host)
        return None

    def awaits_database_host(self, item: Item) -> bool:
        """Whether a database was changed on a host whose agent is down."""
        return item.kind.shape is Shape.DATABASE and SHARED in item.changed_by and self.database_host in self.down

    def names_of(self, host: str, item: Item) -> list[str]:
        """Return the artifacts that a host lists for an item."""
        return [row["name"] for row in self.fleet_of(host).rows(host, "matching", pattern=pattern_of(item))]

    def digests_of(self, host: str, item: Item) -> set[str]:
        """Return the contents of the newest versions that a host lists for an item."""
        return {row["digest"] for row in self.fleet_of(host).rows(host, "matching", pattern=pattern_of(item))}

    def conflict_copies(self) -> list[Difference]:
        """No history has concurrent writers, so only a database that was created again may have such a copy."""
        host = self.running_on("learner")[0]
        names = [row["name"] for row in self.fleet.rows(host, "matching", pattern="*")]
        copies = [name for name in names if "~" in name and "~shrank" not in name and Shape.DATABASE.value not in name]
        return [Difference(host, name, "is a conflict copy") for name in copies]

    def undelivered(self) -> list[Difference]:
        differences = []
        for host in SITE_OF.keys() - self.down:
            delivery = self._status(host)["delivery"]
            for file in (*delivery["files"], *delivery["extra"]):
                differences.append(Difference(host, file["path"], f"is named by status: {file['why']}"))
        return differences

    def tracebacks(self) -> list[Difference]:
        self._fetch_logs()
        failed = [host for host in SITE_OF if any("Traceback" in line for line in lines(self.fleet, host))]
        return [Difference(host, "agent.log", "has a traceback") for host in failed]
