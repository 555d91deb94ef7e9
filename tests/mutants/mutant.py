"""The `Mutant` class: a deliberate bug, with the command that must catch it.

Each other module in this directory lists mutants in a tuple whose name ends in `_MUTANTS`. A mutant belongs here only
if its bug would lose, corrupt or wrongly delete data, or would call data safe that is not.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug. `name` describes what the mutated code does, and `old` must occur exactly once in `file`.

    `command` is pytest arguments, or `seeds <scenario>` for the simulator, or both in that order. It names no seed,
    because every change to the core changes what a given seed does.
    """

    heading: str
    name: str
    file: str
    old: str
    new: str
    command: str

    @property
    def pytest_arguments(self) -> str:
        return self.command.partition("seeds ")[0].strip()


LOSING = "Losing data"
CORRUPTING = "Corrupting data"


def caught_by(heading: str, tests: str, package: str, *bugs: tuple[str, str, str, str]) -> tuple[Mutant, ...]:
    """Return mutants that share their tests. Each bug has a name, a module of the package, and the old and new text."""
    return tuple(
        Mutant(heading, name, f"{package}/{module}.py", old, new, f"-x {tests}") for name, module, old, new in bugs
    )
