"""Breakages of what a machine that may vanish must do."""

from __future__ import annotations

from breakages import Mutant

SPOT = "Spot life"

SPOT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        SPOT,
        "makes second copies before first ones when it must go",
        "protocol/shutdown/evacuation.py",
        "        return 2 * len(pending.receipts) + self._on_the_way(pending)",
        "        return -2 * len(pending.receipts) - self._on_the_way(pending)",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Mutant(
        SPOT,
        "waits for a neighbour that does not answer until the end",
        "protocol/shutdown/evacuation.py",
        "            if others and transfer in late:",
        "            if False:",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Mutant(
        SPOT,
        "does not give up what cannot end in time",
        "protocol/shutdown/evacuation.py",
        "            if offer.taken and soon:",
        "            if offer.taken:",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Mutant(
        SPOT,
        "brings back from a disk what newer versions have outlived",
        "protocol/transfers/adoption.py",
        "        if len(newer) >= kind.versions and self._is_there(newer[0]):",
        "        if False:",
        "-x tests/protocol/core/test_adopting.py",
    ),
    Mutant(
        SPOT,
        "forgets after a crash that it answers for what it adopted",
        "protocol/core.py",
        "            self.ctx.adopted[record.key] = None",
        "            pass",
        "-x tests/protocol/core/test_adopting.py",
    ),
    Mutant(
        SPOT,
        "says in its farewell that what nobody has is safe",
        "protocol/shutdown/evacuation.py",
        "        lost = [pending for pending in own if not self.backlog.counting(pending.receipts)]",
        "        lost = []",
        "-x tests/protocol/core/test_shutdown.py",
    ),
)
