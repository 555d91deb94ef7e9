"""Mutants of the recording of a command's output."""

from mutant import LOSING, Mutant

RULES = "-x tests/protocol/streams/test_output.py"

OUTPUT_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "lets a guest retire the output of recent attempts",
        "protocol/guests/history.py",
        "output.kept_snapshots(view, stream))",
        "())",
        RULES,
    ),
    Mutant(
        LOSING,
        "purges a deleted run when a guest's output is refused",
        "protocol/guests/gateway.py",
        " and at not in output]",
        "]",
        RULES,
    ),
)
