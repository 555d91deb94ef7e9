"""Shows and changes the hosts file that the cluster shares."""

import asyncio
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING

from node.agent.agent import Agent
from node.agent.api.config_effects import effects_of, token_warnings
from node.agent.enrollment.configuration import why_not_issuer
from node.agent.enrollment.installed_config import read_hosts_file
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Seconds, command, owner_command, reads_all_names
from node.config import inspect_fleet
from node.peers.pki.signed import unpack
from protocol.config_hash import text_digest
from protocol.errors import Code
from protocol.gossip.config_history import ConfigVersion

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import ConfigChange, ConfigEffect, ConfigRow, ConfigSpread, ConfigText

POLL_SECONDS = 0.05  # between checks whether every live node has a new version


@dataclass(frozen=True)
class ConfigHandler:
    """Handles the requests of `spore config`."""

    agent: Agent

    @command  # Returns this node's hosts file and a published version.
    async def config(
        self,
        version: str = "",  # a number or the beginning of an id; the current version by default
    ) -> ConfigText:
        """Return this node's hosts file, and a published version (the current one by default) with its parent."""
        history = self.agent.enrollment.configuration.history
        found = history.find(version) if version else history.current
        if version and found is None:
            message = f"there is no configuration {version[:40]!r}; `spore config history` lists them"
            raise ApiError(message, EXIT_USAGE, code=Code.NOT_FOUND)
        text = await asyncio.to_thread(read_hosts_file, self.agent.directory)
        read_only = why_not_issuer(self.agent)
        facts: ConfigText = {"text": text, "base": text_digest(text), "published": None, "read_only": read_only}
        if found is not None:
            parent = history.find(found.parent)
            facts["published"] = {
                **self._row(found),
                "text": found.text,
                "parent_text": parent.text if parent else None,
            }
        return facts

    @command  # Lists the published versions.
    async def config_history(self) -> list[ConfigRow]:
        return [self._row(version) for version in self.agent.enrollment.configuration.history.versions]

    @command  # Counts the existing files that a hosts file would delete or strand.
    @reads_all_names
    async def config_effects(
        self,
        packed: str,  # as for `config_apply`
    ) -> list[ConfigEffect]:
        """Count the files that a hosts file would delete or strand. An invalid one cannot be published, so has none."""
        inspection = await asyncio.to_thread(inspect_fleet, _unpacked(packed))
        return await effects_of(self.agent, inspection.fleet) if inspection.fleet else []

    @owner_command  # Validates, signs and publishes a hosts file.
    async def config_apply(
        self,
        packed: str,  # the file, compressed with zlib, in base64
        base: str = "",  # fail with `conflict` unless this node's file still has this `base`
        note: str = "",  # the reason, for the history
        timeout_seconds: Seconds = 0.0,  # how long to wait for the live nodes; here 0 does not wait
    ) -> ConfigChange:
        """Publish a hosts file, if this node's file still has the digest `base`, and wait for the live nodes."""
        text = _unpacked(packed)

        def replaced(before: str) -> str:
            if base not in ("", text_digest(before)):
                message = "the hosts file has changed meanwhile; repeat the change on the new one"
                raise ApiError(message, code=Code.CONFLICT)
            return text

        configuration = self.agent.enrollment.configuration
        previous = configuration.history.current
        version = await configuration.change(replaced, note.strip() or "apply")
        inspection = await asyncio.to_thread(inspect_fleet, text)
        assert inspection.fleet is not None, "`change` has validated it"
        wanted, deadline = inspection.fleet.hash[:16], time.monotonic() + timeout_seconds
        while time.monotonic() < deadline:
            if configuration.history.current != version or not self._spread(wanted)["waiting"]:
                break
            await asyncio.sleep(POLL_SECONDS)
        lost = configuration.history.winner_over(version) is not None
        warnings = [problem.describe(inspection.filename) for problem in inspection.warnings]
        warnings += await token_warnings(self.agent, inspection.fleet)
        return {
            **self._row(version),
            **self._spread(wanted),
            "changed": version != previous,
            "lost": configuration.describe_loss(version) if lost else "",
            "warnings": warnings,
            "not_applied": self.agent.not_applied(),
        }

    def _spread(self, config_hash: str) -> ConfigSpread:
        """Sort the nodes by whether they run these settings. Ephemeral nodes that are down are not expected back."""
        members = self.agent.core.members
        rows = {**members.alive, self.agent.node: members.own}
        away = (node for node in members.peers if node not in rows and node not in members.removed)
        return {
            "have": sorted(node for node, row in rows.items() if row.policy_hash == config_hash),
            "waiting": sorted(node for node, row in rows.items() if row.policy_hash != config_hash),
            "down": sorted(node for node in away if node in self.agent.fleet.hosts),
        }

    def _row(self, version: ConfigVersion) -> ConfigRow:
        history = self.agent.enrollment.configuration.history
        state = "current" if version == history.current else "lost" if history.winner_over(version) else "earlier"
        return {
            "version": version.number,
            "id": version.id,
            "parent": version.parent,
            "issuer": version.issuer,
            "at": version.at,
            "note": version.note or f"the hosts file of {version.issuer}",
            "state": state,
        }


def _unpacked(packed: str) -> str:
    try:
        return unpack(packed).decode("utf-8-sig")
    except ValueError as error:
        raise ApiError(f"the hosts file cannot be read: {error}; save it as UTF-8", EXIT_USAGE) from error
