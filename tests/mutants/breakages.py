"""Deliberate breakages: each is one line of the code made wrong, with the command that must notice.

The tables are in the files beside this one, under the headings of docs/lessons.md. `old` must stand in the file exactly
once. A command is arguments for pytest, or `seeds <scenario>` (the simulator), or the one and then the other. It names
no seed: every change of the core makes other runs of them, so only what many seeds notice stays noticed.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Mutant:
    """One breakage. `name` says in a sentence what the broken code would do."""

    heading: str
    name: str
    file: str
    old: str
    new: str
    command: str


LOSING, CORRUPTING = "Losing data", "Corrupting data"
FILLING, GOSSIP = "Filling disks", "Gossip and membership"
