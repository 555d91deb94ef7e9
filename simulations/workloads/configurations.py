"""Issuers that publish configurations, and the part of each agent that installs them.

It drives `protocol.gossip.config_history` as `node.agent.enrollment.configuration` does. A hosts file is a number,
which becomes the setting `wal_bytes_max`. A document is valid if it was created here, which stands for its signature.
"""

import json
from dataclasses import replace
from functools import partial

from protocol.events import Declare, FleetChanged
from protocol.fleet import GIB, Fleet
from protocol.gossip.config_history import ConfigHistory, ConfigVersion, spare_slot
from protocol.gossip.documents import CONFIGS, PAGE_CHARACTERS, RECORDS_MAX, assemble, split
from protocol.values import NodeId
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode

INSTALL_MS = 30  # verifying, parsing and two synced writes
PADDING = " " * 2 * PAGE_CHARACTERS  # a commented hosts file has three pages


class Configurations:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], issuers: tuple[NodeId, ...]) -> None:
        self.env = env
        self.issuers = issuers
        self.installed: dict[NodeId, ConfigVersion] = {}  # on each node's disk
        self._signed: dict[str, ConfigVersion] = {}
        self._fleets: dict[str, Fleet] = {}
        for node in nodes.values():
            node.on_document = partial(node.later, INSTALL_MS, self._catch_up, node)

    def history(self, node: SimNode) -> ConfigHistory:
        documents = assemble(node.disk.catalog.below(CONFIGS, RECORDS_MAX))
        valid = [self._signed[document] for document in documents if document in self._signed]
        return ConfigHistory(valid, self.installed.get(node.name))

    def apply(self, node: SimNode) -> ConfigVersion:
        """Publish a new configuration on an issuer."""
        text = str(len(self._fleets) + 1)
        fleet = self.env.fleet
        self._fleets[text] = replace(fleet, routing=replace(fleet.routing, wal_bytes_max=GIB + int(text)))
        version = self.history(node).successor(node.name, node.clock_ms() // 1000, "set", text)
        self._publish(node, version.slot, version)
        return version

    def forge(self, node: SimNode, slot: str) -> None:
        """Overwrite a slot with an unsigned version that would outrank all others."""
        version = ConfigVersion(1 << 40, "", node.name, 0, "forged", "0")
        for name, meta in split(slot, json.dumps(version.payload())):
            node.handle(Declare(0, name, meta))

    def restart(self, node: SimNode) -> None:
        """Start a stopped node with the hosts file on its disk."""
        node.start()
        if (version := self.installed.get(node.name)) is not None:
            node.handle(FleetChanged(self._fleets[version.text]))
        node.on_document()

    def _publish(self, node: SimNode, slot: str, version: ConfigVersion) -> None:
        document = json.dumps(version.payload()) + PADDING
        self._signed[document] = version
        for name, meta in split(slot, document):
            node.handle(Declare(0, name, meta))

    def _catch_up(self, node: SimNode) -> None:
        history = self.history(node)
        if (version := history.to_install()) is not None:
            self.installed[node.name] = version
            node.handle(FleetChanged(self._fleets[version.text]))
        if node.name in self.issuers and (version := history.to_publish_again()) is not None:
            self._publish(node, spare_slot(node.name), version)
