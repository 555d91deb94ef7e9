"""Breakages of what a machine that may vanish must do."""

from __future__ import annotations

from breakages import Breakage

SPOT = "Spot life"

SPOT_BREAKAGES: tuple[Breakage, ...] = (
    Breakage(
        SPOT,
        "makes second copies before first ones when it must go",
        "protocol/shutdown/evacuation.py",
        "        return 2 * len(debt.receipts) + self._on_the_way(debt)",
        "        return -2 * len(debt.receipts) - self._on_the_way(debt)",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Breakage(
        SPOT,
        "waits for a neighbour that does not answer until the end",
        "protocol/shutdown/evacuation.py",
        "            if others and transfer in late:",
        "            if False:",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Breakage(
        SPOT,
        "does not give up what cannot end in time",
        "protocol/shutdown/evacuation.py",
        "            if offer.taken and soon:",
        "            if offer.taken:",
        "-x tests/protocol/core/test_shutdown.py",
    ),
    Breakage(
        SPOT,
        "brings back from a disk what newer versions have outlived",
        "protocol/transfers/adoption.py",
        "        if len(newer) >= kind.versions and self._is_there(newer[0]):",
        "        if False:",
        "-x tests/protocol/core/test_adopting.py",
    ),
    Breakage(
        SPOT,
        "forgets after a crash that it answers for what it adopted",
        "protocol/core.py",
        "            self.ctx.adopted[record.key] = None",
        "            pass",
        "-x tests/protocol/core/test_adopting.py",
    ),
    Breakage(
        SPOT,
        "says in its farewell that what nobody has is safe",
        "protocol/shutdown/evacuation.py",
        "        lost = [debt for debt in own if not self.debts.counting(debt.receipts)]",
        "        lost = []",
        "-x tests/protocol/core/test_shutdown.py",
    ),
)
