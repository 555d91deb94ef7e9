"""Mutants of gossip that would spread false records or deletions."""

from mutant import LOSING, Mutant

AGREEMENT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "gossips received rows before they are committed",
        "protocol/gossip/rumors.py",
        "        self.ctx.commit(Batch(new), lambda: self._committed(new, peer, backlog))",
        "        self.ctx.commit(Batch(new), lambda: None)\n        self._committed(new, peer, backlog)",
        "seeds crash",
    ),
    Mutant(
        LOSING,
        "accepts a peer's holdings for its own store without correcting them",
        "protocol/gossip/rumors.py",
        "        if holding.node == self.ctx.node:\n            self._correct(holding)",
        "        if False:\n            self._correct(holding)",
        "-x tests/protocol/gossip/test_spreading.py",
    ),
    Mutant(
        LOSING,
        "lets ephemeral nodes delete other nodes' artifacts",
        "protocol/gossip/rumors.py",
        "        return own or not self.members.is_ephemeral(tombstone.origin)",
        "        return True",
        "-x tests/protocol/gossip/test_spreading.py",
    ),
)
