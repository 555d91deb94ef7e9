"""Mutants of draining, node removal and CA rotation."""

from __future__ import annotations

from mutant import GOSSIP, LOSING, Mutant

ROLLOUT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "counts its own copies while it is drained",
        "protocol/shutdown/drain.py",
        '        self.backlog.without = b"" if self.members.has_root_peers() else self.ctx.store',
        '        self.backlog.without = b""',
        "tests/protocol/core/test_draining.py",
    ),
    Mutant(
        LOSING,
        "calls a node safe to stop after the first page",
        "protocol/shutdown/drain.py",
        "        if self._after != START:",
        "        if False:",
        "tests/protocol/core/test_draining.py",
    ),
    Mutant(
        LOSING,
        "refuses local writes on a drained node",
        "protocol/shutdown/drain.py",
        "        self.stop_accepting(True, True)",
        "        self.stop_accepting(True, False)",
        "tests/protocol/core/test_draining.py",
    ),
    Mutant(
        LOSING,
        "counts a removed node's copies for another minute",
        "protocol/gossip/members.py",
        "        left = node in self.removed or is_safe_guest or self.standing(node) is Standing.LEFT",
        "        left = is_safe_guest or self.standing(node) is Standing.LEFT",
        "tests/protocol/core/test_removing.py",
    ),
    Mutant(
        GOSSIP,
        "lets gossip revive a removed node",
        "protocol/gossip/members.py",
        "self.swim.is_alive(node) and node != self.ctx.node and node not in self.removed:",
        "self.swim.is_alive(node) and node != self.ctx.node:",
        "tests/protocol/core/test_removing.py",
    ),
    Mutant(
        GOSSIP,
        "forgets removed nodes at a restart",
        "protocol/gossip/removed_nodes.py",
        "            if said.get(name) and _removes(said[name][0]):",
        "            if False:",
        "tests/protocol/core/test_removing.py",
    ),
    Mutant(
        GOSSIP,
        "accepts certificates from a retired CA",
        "node/pki/tls.py",
        "if certificate and not any(issued_by(certificate, authority) for authority in self.identity.authorities):",
        "if False:",
        "tests/node/pki/test_rotation.py",
    ),
    Mutant(
        GOSSIP,
        "accepts a new CA from an issuer with which it shares no CA",
        "node/pki/identity.py",
        "    if not known & {ca_pin(trusted) for trusted in authorities}:",
        "    if False:",
        "tests/node/pki/test_rotation.py",
    ),
)
