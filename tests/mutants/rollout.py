"""Mutants of draining and node removal."""

from mutant import LOSING, Mutant

ROLLOUT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "counts its own copies while it is drained",
        "protocol/shutdown/drain.py",
        '        self.backlog.without = b"" if self.members.root_peers() else self.ctx.store',
        '        self.backlog.without = b""',
        "tests/protocol/shutdown/test_draining.py",
    ),
    Mutant(
        LOSING,
        "calls a node safe to stop after the first page",
        "protocol/shutdown/drain.py",
        "        if self._after != START:",
        "        if False:",
        "tests/protocol/shutdown/test_draining.py",
    ),
    Mutant(
        LOSING,
        "counts a removed node's copies for another minute",
        "protocol/gossip/members.py",
        "        left = node in self.removed or is_safe_guest or self.standing(node) is Standing.LEFT",
        "        left = is_safe_guest or self.standing(node) is Standing.LEFT",
        "tests/protocol/gossip/test_removing.py",
    ),
)
