"""Mutants for the simulator's invariants on speculative uploads and deltas, one per invariant.

The mutants in `simulations/` break the simulator's model of the agent, which shows that the invariant is checked.
`speculative.py` and `deltas.py` mutate the agent itself.
"""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, Mutant

_POLICY, _SIMULATED_SENDER, _SEEDS = (
    "protocol/replication/speculative.py",
    "simulations/fakes/speculative.py",
    "seeds weights",
)

SIMULATED_UPLOAD_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "sends a receipt for a speculative upload whose header was rewritten",
        _POLICY,
        "if sent.get(index) == leaf]",
        "if index in sent]",
        _SEEDS,
    ),
    Mutant(
        CORRUPTING,
        "sends a receipt for a delta applied to a corrupt or missing base",
        "simulations/fakes/xor_delta.py",
        " in made.items() if chunk == chunks[index]}",
        " in made.items()}",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "keeps a dead origin's speculative uploads forever",
        _POLICY,
        "LEASE_SECONDS = 60.0",
        "LEASE_SECONDS = 6e9",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "keeps announcing the speculative upload of a deleted file",
        _SIMULATED_SENDER,
        "if gone or now_ms",
        "if now_ms",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "runs out of space because of speculative uploads",
        "simulations/fakes/blobstore.py",
        "            for key in list(self.store.uploads):\n                self.drop_upload(key)\n",
        "",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "runs out of space because of cached delta bases",
        "simulations/fakes/blobstore.py",
        "            self.store.last_saves.clear()\n",
        "",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "lets speculative uploads share the uplink with real transfers",
        _SIMULATED_SENDER,
        "(queue.waits or streams.is_busy(node.name))",
        "queue.waits",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "uploads speculatively to agents whose release does not support it",
        "protocol/gossip/capabilities.py",
        "and self._supports_folders(node) is True",
        "",
        "seeds half-upgraded",
    ),
    Mutant(
        FILLING,
        "uploads speculatively to stores that will not be offered the artifact",
        _POLICY,
        "pool(rank_alias(name).encode(),",
        "pool(name.encode(),",
        "-x tests/simulations/test_simulator_weights.py -k header",
    ),
)
