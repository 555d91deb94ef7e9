"""The `Mutant` class: a deliberate bug, with the command that must catch it.

The other modules in this directory list the mutants under the headings of docs/internals/tested-guarantees.md. `old`
must occur exactly
once in `file`. `command` is pytest arguments, or `seeds <scenario>` for the simulator, or both in that order. It names
no seed, because every change to the core changes what a given seed does.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mutant:
    """One deliberate bug. `name` describes what the mutated code does."""

    heading: str
    name: str
    file: str
    old: str
    new: str
    command: str


LOSING, CORRUPTING = "Losing data", "Corrupting data"
FILLING, GOSSIP = "Filling disks", "Gossip and membership"
