"""Mutants of `spore stop` and `leave`, and of the alarms for spot nodes."""

from mutant import Mutant

LIFECYCLE = "Lifecycle"
REAL_AGENTS = "-x tests/e2e/fleet/test_lifecycle.py"

LIFECYCLE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LIFECYCLE,
        "leaves the cluster although some data exists only here",
        "node/commands/workflows/leaving.py",
        '        if not verdict["safe"]:',
        "        if False:",
        REAL_AGENTS,
    ),
    Mutant(
        LIFECYCLE,
        "reports a stop as safe although the final flush failed",
        "node/commands/workflows/lifecycle.py",
        "    if (safe or only_copy) and not reasons:",
        "    if True:",
        REAL_AGENTS,
    ),
    Mutant(
        LIFECYCLE,
        "raises no alarm for a spot node that vanished with data at risk",
        "protocol/gossip/members.py",
        "        return bool(row.at_risk_count) and not self.has_left(node)",
        "        return False",
        "-x tests/protocol/gossip/test_expected_nodes.py",
    ),
)
