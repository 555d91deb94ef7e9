"""Mutants for the simulator's invariants on the bytes of speculative uploads and deltas.

The mutants in `simulations/` break the simulator's model of the agent, which shows that the invariant is checked.
`speculative.py` and `deltas.py` mutate the agent itself.
"""

from mutant import CORRUPTING, Mutant

_POLICY = "protocol/replication/speculative.py"
_SEEDS = "seeds weights"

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
)
