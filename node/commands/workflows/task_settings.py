"""Finds and adds the `allowed_paths` that the nodes need for a SkyPilot task: absolute paths, and mounted buckets."""

import json
import os
import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path
from zlib import crc32

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.commands.workflows.background import agent_at
from node.commands.workflows.configuration import ConfigCommands
from node.config import ConfigError, load_fleet, parse_fleet
from node.config.editing import value_at, with_value
from node.copying.bucket_jobs.jobs import TransferError
from node.copying.bucket_jobs.permissions import allowed
from node.copying.mirror.endpoint.access import READ, WRITE, Access
from node.objectstore.locations import is_url
from protocol.errors import Code
from protocol.fleet import Routing, matches_any

KEY = "allowed_paths"
COMMON = ("sync_routing", KEY)
WAIT_SECONDS = 30.0  # for the nodes to apply the new hosts file


class TaskSettings:
    """The settings of the nodes among a mirror's hosts, according to this machine's hosts file."""

    def __init__(self, hosts: Sequence[str], directory: Path) -> None:
        self._directory = directory
        self.routings: dict[str, Routing] = {}
        self.scope = "the nodes"  # to which new entries apply
        if patterns := tuple(host.lower() for host in hosts if "@" not in host):
            agent_at(directory)
            with suppress(ConfigError), Client(directory) as client:
                fleet = load_fleet(directory)
                nodes = [peer["node"] for peer in client.ask("peers") if matches_any(patterns, peer["node"])]
                globs = [pattern for pattern in patterns if pattern in fleet.hosts or re.search(r"[*?\[]", pattern)]
                self.routings = {node: fleet.routing_for(node) for node in nodes or globs}
                if self.routings.keys() - fleet.hosts.keys():
                    self.scope = "every node of the cluster that has no `allowed_paths` of its own"

    def allows(self, path: str) -> bool:
        """Return whether all the nodes may write to a path or a bucket."""
        return all(_is_writable(routing, path) for routing in self.routings.values())

    def allow(self, paths: Collection[str]) -> None:
        """Publish a hosts file with which they may. Raises CommandError."""
        commands = ConfigCommands(self._directory, WAIT_SECONDS, None)
        facts = commands.change(lambda text: self._edited(text, paths), f"allow {', '.join(paths)}")
        if facts["lost"]:
            raise CommandError(facts["lost"], code=Code.CONFLICT)

    def _edited(self, text: str, paths: Collection[str]) -> str:
        """Extend each node's own entry. A node that the hosts file does not list has only the common settings."""
        fleet = parse_fleet(text)
        for node in self.routings:
            keys = ("hosts", node, KEY) if node in fleet.hosts else COMMON
            for path in paths:
                if _is_writable(fleet.routing_for(node), path):
                    continue
                if value_at(text, keys) is None:  # a host's entries replace the common ones
                    text = with_value(text, keys, value_at(text, COMMON) or "{}")
                name = re.sub(r"[^a-z0-9]+", "-", path.lower()).strip("-")[:40]
                entry = f"{{path: {json.dumps(path, ensure_ascii=False)}, writable: true}}"
                text = with_value(text, (*keys, f"{name}-{crc32(os.fsencode(path)):08x}"), entry)
        return text


def _is_writable(routing: Routing, path: str) -> bool:
    if is_url(path):
        with suppress(TransferError):
            return bool(allowed(routing, path, writes=True))
        return False
    stated = (*sorted(routing.allowed_paths, reverse=True), (routing.workspace, True))
    rights = {os.path.normpath(each): WRITE if writable else READ for each, writable in stated}
    return not os.path.isabs(path) or Access("", rights).right(path) == WRITE
