"""Mutants of preemption handling and adoption."""

from mutant import Mutant

SPOT = "Spot life"

SPOT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        SPOT,
        "makes second copies before first copies during shutdown",
        "protocol/shutdown/evacuation.py",
        "        return 2 * len(pending.receipts) + self._on_the_way(pending)",
        "        return -2 * len(pending.receipts) - self._on_the_way(pending)",
        "-x tests/protocol/shutdown/test_shutdown.py",
    ),
    Mutant(
        SPOT,
        "adopts versions that newer ones have superseded",
        "protocol/transfers/adoption.py",
        "        if len(newer) >= kind.versions and newer[0].state is State.LIVE and self._is_there(newer[0]):",
        "        if False:",
        "-x tests/protocol/transfers/test_adopting.py",
    ),
    Mutant(
        SPOT,
        "forgets after a crash that it must replicate adopted versions",
        "protocol/core.py",
        "            self.ctx.adopted[record.key] = None",
        "            pass",
        "-x tests/protocol/transfers/test_adopting.py",
    ),
    Mutant(
        SPOT,
        "reports unreplicated artifacts as safe in its farewell message",
        "protocol/shutdown/evacuation.py",
        "        lost = [pending for pending in own if not self.backlog.counting(pending.receipts)]",
        "        lost = []",
        "-x tests/protocol/shutdown/test_shutdown.py",
    ),
    Mutant(
        SPOT,
        "exits at the deadline in the middle of logging the unreplicated artifacts",
        "node/agent/daemon.py",
        "        if self.telling.acquire(timeout=TELL_SECONDS) and not self.told:",
        "        if not self.told:",
        "-x tests/node/agent/lifecycle/test_last_seconds.py",
    ),
)
