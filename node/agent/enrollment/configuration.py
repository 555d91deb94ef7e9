"""Installs the hosts file that issuers publish, and publishes changes on an issuer.

`protocol.gossip.config_history` chooses the version. Until an issuer publishes one, this module changes nothing, so a
fleet whose files are copied by Ansible behaves as if it did not exist. Each version is installed once: a file that is
edited or replaced after its publication stays in force until the next version, also on a node that receives it late.

The file is published as a whole, because merging two valid files by key can give an invalid one.
"""

import asyncio
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from node.agent.enrollment.documents import Follower, SignedFolder
from node.agent.enrollment.installed_config import (
    read_hosts_file,
    read_installed,
    replaced_since,
    write_hosts_file,
    write_installed,
)
from node.base.host.cloud_detection import Machine
from node.base.host.unix_time import unix_seconds
from node.base.ipc.errors import EXIT_USAGE, ApiError, as_api_error
from node.base.render.text import listed
from node.config import HOSTS_FILE_NAME, ConfigError, parse_fleet
from node.config.editing import EditError, value_at, with_value, without_value
from node.config.local_host import on_this_machine
from protocol import shell
from protocol.effects import Report
from protocol.errors import Code, SporeError
from protocol.fleet import Fleet
from protocol.gossip.config_history import ConfigHistory, ConfigVersion, spare_slot, version_of
from protocol.gossip.documents import CONFIGS

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import ConfigStatus
    from node.context.context import AgentContext

LOCAL_SUFFIX = ".local"  # for a hosts file with local edits that a published version replaced
NOTE_CHARACTERS_MAX = 200  # one line of `spore config history`
DIFFERS = "the hosts file differs on"
SETTLE_SECONDS = 3.0  # after a change, the nodes differ for a moment, which is no alarm


def why_not_issuer(context: AgentContext) -> str:
    """Return why this node may not sign for the cluster, or "" if it may."""
    identity = context.contexts.identity
    if identity.issuer and not identity.facts.ephemeral:
        return ""
    issuers = [name for name, host in sorted(context.fleet.hosts.items()) if host.issuer and name != context.node]
    where = f"on {', '.join(issuers)}" if issuers else "where `spore init` was run"
    why = "is ephemeral" if identity.issuer else "does not hold the cluster's key"
    return f"{context.node} {why}; run this {where}"


def require_issuer(context: AgentContext) -> None:
    """Raise ApiError unless this node may sign for the cluster."""
    if why := why_not_issuer(context):
        raise ApiError(why, EXIT_USAGE, code=Code.ISSUER_UNAVAILABLE)


class Configuration(Follower):
    """One agent's view of the published versions. `reload` makes the agent use a new hosts file."""

    def __init__(self, context: AgentContext, machine: Machine, reload: Callable[[Fleet], None]) -> None:
        super().__init__()
        self._context = context
        self._machine = machine
        self._reload = reload
        self._folder = SignedFolder(context, CONFIGS)
        self._lock = asyncio.Lock()
        self._settled_at = 0.0
        self._held_back = ""  # why the current version is not installed
        self._told: set[str] = set()  # the lost versions that were logged, at most `VERSIONS_KEPT`
        self.history = ConfigHistory()

    async def follow_configuration(self) -> None:
        while True:
            try:
                async with self._lock:
                    await self._catch_up()
                    if self._context.contexts.identity.issuer:
                        await self._repair()
            except SporeError as error:
                self._context.report(Report("warning", "config_not_published", str(error)))
            await self.next_change()

    # --- installing ---

    async def _catch_up(self) -> None:
        """Read the published versions, and install the current one."""
        context = self._context
        self.history = await asyncio.to_thread(self._read)
        held_back = ""
        if (version := self.history.to_install()) is not None and not await asyncio.to_thread(self._skip, version):
            try:
                fleet = await asyncio.to_thread(self._install, version)
            except SporeError as error:
                held_back = f"configuration {version.number} is not installed here: {' '.join(str(error).split())}"
            else:
                self._settled_at = time.monotonic() + SETTLE_SECONDS
                self._reload(fleet)
                self.history = await asyncio.to_thread(self._read)
                message = (
                    f"configuration {version.number} from {version.issuer} is in force: {version.note or 'its file'}"
                )
                context.report(Report("info", "config_installed", message))
        if held_back and held_back != self._held_back:
            context.report(Report("error", "config_held_back", held_back))
        self._held_back = held_back
        lost = self.history.lost_changes(context.node)
        for version in lost:
            if version.id not in self._told:
                context.report(Report("warning", "config_lost", self.describe_loss(version)))
        self._told = {version.id for version in lost}

    def _read(self) -> ConfigHistory:
        versions = filter(None, map(version_of, self._folder.read()))
        return ConfigHistory(versions, read_installed(self._context.directory))

    def _skip(self, version: ConfigVersion) -> bool:
        """Count a version as installed if Ansible or a user has written a newer file, and return whether that is so.

        This happens on a node that was down at the time of the version.
        """
        directory = self._context.directory
        published = (known.text for known in self.history.versions)
        if not replaced_since(directory, version) or read_hosts_file(directory) in published:
            return False
        write_installed(directory, version)
        self.history = self._read()
        kept = f"configuration {version.number} is not installed here, because {HOSTS_FILE_NAME} was written later"
        self._context.report_from_thread(Report("info", "config_skipped", kept))
        return True

    def _install(self, version: ConfigVersion) -> Fleet:
        """Write a version to the hosts file, which must precede the note that it is installed. Raises SporeError."""
        directory, before = self._context.directory, self.history.installed
        fleet = self._usable(version.text)
        text = read_hosts_file(directory)
        is_published = text in (known.text for known in self.history.versions)
        if not is_published:
            self._check_root(fleet, before, version)
        if write_hosts_file(directory, version.text.encode(), "" if is_published else LOCAL_SUFFIX):
            kept = f"the previous hosts file was not a published one, and is kept as {HOSTS_FILE_NAME}{LOCAL_SUFFIX}"
            self._context.report_from_thread(Report("info", "config_replaced", kept))
        write_installed(directory, version)
        return fleet

    def _usable(self, text: str) -> Fleet:
        """Parse a hosts file, and check that this agent could start with it. Raises SporeError."""
        context = self._context
        fleet = parse_fleet(text)
        if fleet.cluster != context.fleet.cluster:
            raise EditError(f"it is for cluster {fleet.cluster}; a cluster cannot be renamed")
        if context.node not in fleet.hosts and not context.contexts.identity.facts.ephemeral:
            entry = value_at(read_hosts_file(context.directory), ("hosts", context.node)) or "{}"
            configure = shell.command("spore", "config", "set", f"hosts.{context.node}", entry)
            raise EditError(f"it does not list {context.node}; to keep this node, run `{configure}` on an issuer")
        on_this_machine(fleet, context.node, context.env, self._machine)
        return fleet

    def _check_root(self, fleet: Fleet, before: ConfigVersion | None, version: ConfigVersion) -> None:
        """Refuse to undo a `root` that was set only in this node's file: its next start would leave the data behind."""
        node = self._context.node
        here, there = self._context.host.root, fleet.host(node).root
        earlier = before or self.history.find(version.parent)
        is_moved = (here or "files") != (there or "files")
        if is_moved and not (earlier and parse_fleet(earlier.text).host(node).root == here):
            configure = shell.command("spore", "config", "set", f"hosts.{node}.root", here or "files")
            raise EditError(f"it would move the root that this node's own file sets; run `{configure}` on an issuer")

    # --- publishing ---

    async def change(self, edit: Callable[[str], str], note: str, *, joined: str = "") -> ConfigVersion:
        """Validate and publish `edit(text of this node's hosts file)`, and install it here. Raises ApiError.

        Returns the current version without publishing if it has this text and no node differs.
        """
        require_issuer(self._context)
        async with self._lock:
            await self._catch_up()
            return await self._change(edit, note, joined)

    async def _change(self, edit: Callable[[str], str], note: str, joined: str) -> ConfigVersion:
        context, current = self._context, self.history.current
        before = await asyncio.to_thread(read_hosts_file, context.directory)
        with as_api_error(ConfigError, EditError, exit_code=EXIT_USAGE):
            text = await asyncio.to_thread(edit, before)
            fleet = await asyncio.to_thread(self._usable, text)
            self._check_members(fleet)
        is_settled = fleet.hash == context.fleet.hash and not (self.differing() or self._told)
        if current is not None and current.text == text == before and is_settled:
            return current
        if before not in (text, current.text if current else None) and await self._is_in_force(before):
            await self._publish(before, "", "")
        version = await self._publish(text, note, joined)
        await self._catch_up()
        return version

    async def _is_in_force(self, text: str) -> bool:
        try:
            return (await asyncio.to_thread(parse_fleet, text)).hash == self._context.fleet.hash
        except ConfigError:
            return False

    def _check_members(self, fleet: Fleet) -> None:
        """Refuse a file that marks no issuer, or with which a running persistent node could not start again."""
        now, alive = self._context.fleet, self._context.core.members.alive
        for name, host in sorted(now.hosts.items()):
            if name not in fleet.hosts and name in alive and not host.ephemeral:
                raise EditError(f"it does not list {name}, which is running; run `spore leave` there first")
        if _has_issuer(now) and not _has_issuer(fleet):
            raise EditError("it marks no host as an issuer; mark another one with `issuer: true` first")

    async def _publish(self, text: str, note: str, joined: str) -> ConfigVersion:
        line = " ".join(note.split())[:NOTE_CHARACTERS_MAX]
        version = self.history.successor(self._context.node, unix_seconds(), line, text, joined)
        await self._folder.publish(version.slot, version.payload())
        self.history = await asyncio.to_thread(self._read)
        return version

    async def _repair(self) -> None:
        """Publish the current version if its records are gone, and add the nodes whose join lost to another change."""
        context = self._context
        if (version := self.history.to_publish_again()) is not None:
            await self._folder.publish(spare_slot(context.node), version.payload())
        for lost in self.history.lost_joins(context.node):
            node = lost.joined
            if node not in context.fleet.hosts and context.revocations.get(node, 0) < lost.at:
                entry = await asyncio.to_thread(value_at, lost.text, ("hosts", node))
                if entry is not None:
                    await self._change(_adding(node, entry), f"{node} joined", node)

    async def add_host(self, node: str, entry: str) -> None:
        """List a joining node, unless the hosts file on disk lists it already. Raises ApiError."""
        await self.change(_adding(node, entry), f"{node} joined", joined=node)

    async def drop_host(self, node: str) -> bool:
        """Delete a removed node's entry if this issuer runs the published file. Returns whether the entry is gone."""
        current = self.history.current
        text = await asyncio.to_thread(read_hosts_file, self._context.directory)
        if node in self._context.fleet.hosts and current and current.text == text and not why_not_issuer(self._context):
            try:
                await self.change(lambda text: without_value(text, ("hosts", node)), f"{node} was removed")
            except ApiError as error:  # for example, another setting names the node
                self._context.report(Report("warning", "config_not_published", f"{node} stays listed: {error}"))
        return node not in self._context.fleet.hosts

    # --- reporting ---

    def differing(self) -> list[str]:
        """List the live nodes whose settings differ from this node's."""
        members = self._context.core.members
        if members.policies_agree():
            return []
        return sorted(n for n, row in members.alive.items() if row.policy_hash not in ("", members.own.policy_hash))

    def describe_loss(self, version: ConfigVersion) -> str:
        winner = self.history.winner_over(version) or self.history.current
        assert winner is not None
        configure = shell.command("spore", "config", "diff", version.id[:8])
        return (
            f"the change {version.id[:8]} ({version.note}) lost to a concurrent change on {winner.issuer} "
            f"({winner.note or 'its file'}); see `{configure}`, then repeat it, or "
            "dismiss this with `spore config apply`"
        )

    def facts(self) -> ConfigStatus:
        """Return the `config` field of `status`."""
        installed, differing = self.history.installed, self.differing()
        alarms = [self._held_back] if self._held_back else []
        if differing and time.monotonic() >= self._settled_at:
            remedy = "run `spore config apply` on an issuer to send its file to every node"
            alarms.append(f"{DIFFERS} {listed(differing)}, so no old version is deleted; {remedy}")
        alarms += map(self.describe_loss, self.history.lost_changes(self._context.node))
        number, version_id = (installed.number, installed.id) if installed else (0, "")
        return {"version": number, "id": version_id, "differing": differing, "alarms": alarms}


def _adding(node: str, entry: str) -> Callable[[str], str]:
    keys = ("hosts", node)
    return lambda text: text if value_at(text, keys) is not None else with_value(text, keys, entry)


def _has_issuer(fleet: Fleet) -> bool:
    return any(host.issuer for host in fleet.hosts.values())
