"""Mutants of the shared configuration."""

from mutant import LOSING, Mutant

ENROLLMENT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "replaces the root that only a node's own hosts file sets",
        "node/agent/enrollment/configuration.py",
        "            self._check_root(fleet, before, version)",
        "            pass",
        "tests/e2e/recovery/test_recovery_advice.py -k local_root",
    ),
)
