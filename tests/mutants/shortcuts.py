"""Breakages of guesses and differences that the simulator must notice: one for each of its rules about them.

Those in `simulations/` break its picture of the agent, and so prove the rule; the agent's own lines are broken in
guesses.py and differences.py.
"""

from __future__ import annotations

from breakages import CORRUPTING, FILLING, Mutant

_DECIDING, _GUESSING, _SEEDS = (
    "protocol/replication/speculative.py",
    "simulations/fakes/speculative.py",
    "seeds weights",
)

SHORTCUT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "sends a receipt for a guess whose header was rewritten",
        _DECIDING,
        "if guessed.get(index) == leaf]",
        "if index in guessed]",
        _SEEDS,
    ),
    Mutant(
        CORRUPTING,
        "sends a receipt for what a difference made of an older version that has rotted or gone",
        "simulations/fakes/xor_delta.py",
        " in made.items() if chunk == chunks[index]}",
        " in made.items()}",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "keeps for ever what an origin guessed before it died",
        _DECIDING,
        "LEASE_SECONDS = 60.0",
        "LEASE_SECONDS = 6e9",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "goes on naming the guess of a file that was removed",
        _GUESSING,
        "if gone or now_ms",
        "if now_ms",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "is short of room for what it only guessed",
        "simulations/fakes/blobstore.py",
        "            for key in list(self.store.guesses):\n                self.drop_guess(key)\n",
        "",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "is short of room for weights that were replaced",
        "simulations/fakes/blobstore.py",
        "            self.store.last_saves.clear()\n",
        "",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "lets guesses share the uplink with real bytes",
        _GUESSING,
        "(lane.waits or streams.is_busy(node.name))",
        "lane.waits",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "guesses at agents of a release that knows no guesses",
        "protocol/gossip/capabilities.py",
        "and self._word(node) is True",
        "",
        "seeds half-upgraded",
    ),
    Mutant(
        FILLING,
        "guesses at other stores than those that will be offered the artifact",
        _DECIDING,
        "pool(stand_in(name).encode(),",
        "pool(name.encode(),",
        "-x tests/simulations/test_simulator_weights.py -k header",
    ),
)
