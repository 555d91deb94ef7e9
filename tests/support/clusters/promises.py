"""An external oracle for the agents' durability guarantees. It hashes files itself instead of trusting the agents.

Writers record each attempt before it starts and each acceptance after the response. At the end, enough other stores
must have each name in its newest accepted version or a later attempt. Every published file must have content that a
writer wrote.
"""

import sqlite3
import threading
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from node.cli.demo.game import count_games
from node.cli.demo.local_fleet import LocalFleet

COPIES = 2  # receipts from other stores; the default of `min_copies`
SIDECARS = ("-wal", "-shm", "-journal")


@dataclass(slots=True)
class Attempt:
    """One version that a writer submitted."""

    blake3: str
    size: int
    accepted: bool = False


@dataclass(slots=True)
class Promises:
    """The attempts and acceptances of each name, in the order of its single writer. Thread-safe."""

    attempts: dict[str, list[Attempt]] = field(default_factory=dict)
    origins: dict[str, str] = field(default_factory=dict)
    counts: Counter[str] = field(default_factory=Counter)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def attempt(self, origin: str, name: str, blake3: str, size: int) -> Attempt:
        made = Attempt(blake3, size)
        with self.lock:
            self.attempts.setdefault(name, []).append(made)
            self.origins[name] = origin
        return made

    def accepted(self, attempt: Attempt, what: str) -> None:
        with self.lock:
            attempt.accepted = True
            self.counts[what] += 1

    def unanswered(self, what: str, count: int) -> None:
        with self.lock:
            self.counts[f"{what} unanswered"] += count

    def current(self, name: str) -> set[str]:
        """Return the hashes that may be current: the newest accepted version and all later attempts."""
        attempts = self.attempts[name]
        accepted = [index for index, attempt in enumerate(attempts) if attempt.accepted]
        return {attempt.blake3 for attempt in attempts[accepted[-1] :]} if accepted else set()

    def ever(self, name: str) -> set[str]:
        return {attempt.blake3 for attempt in self.attempts.get(name, ())}

    def unreplicated(self) -> list[str]:
        """Return the names that have an accepted version."""
        return sorted(name for name in self.attempts if self.current(name))


def broken_promises(fleet: LocalFleet, promises: Promises, hashes: dict[str, dict[Path, str]]) -> Iterator[str]:
    """Yield a message for each violated guarantee. `hashes` maps node → file below its root → plain BLAKE3."""
    risks = {row["name"]: row["why"] for node in fleet.nodes for row in fleet.ask(node, "risk")}
    held = {node: set(files.values()) for node, files in hashes.items()}
    for name in promises.unreplicated():
        yield from _name_promises(fleet, promises, name, held, risks)
    for name in {row["name"] for node in fleet.nodes for row in fleet.rows(node, "ls")}:
        if name not in promises.attempts and not name.endswith(".db"):
            yield f"{name} is listed, and nobody ever put it"
    for node, files in hashes.items():
        for path, digest in files.items():
            if not _is_private(path) and digest not in promises.ever(_name_of(path)) and not _is_database(path):
                yield f"{node} published {path} with content that no writer wrote"


def _name_promises(
    fleet: LocalFleet, promises: Promises, name: str, held: dict[str, set[str]], risks: dict[str, str]
) -> Iterator[str]:
    origin, wanted = promises.origins[name], promises.current(name)
    seen = {}
    for node in fleet.nodes:
        found = fleet.where(node, name)
        seen[node] = found["blake3"] if found else "nothing"
    if len(set(seen.values())) > 1:
        yield f"{name}: the nodes disagree about its current version: {seen}"
    if not set(seen.values()) <= wanted:
        yield f"{name}: current is {seen}, and the newest accepted version is {promises.attempts[name][-3:]}"
    stores = [node for node, there in held.items() if node != origin and seen[origin] in there]
    if len(stores) < COPIES and name not in risks:
        yield f"{name} is held by {stores} beside {origin}, is not listed at risk, and was accepted"


def broken_databases(fleet: LocalFleet, origin: str, path: str, wanted: int) -> Iterator[str]:
    """Report copies of a live database that are corrupt, inconsistent, missing games or not a recorded version."""
    for node in (node for node in fleet.nodes if node != origin):
        copy = fleet.nodes[node].root / f"peers/{origin}" / path
        if not copy.exists():
            yield f"{node} has no copy of {path}"
            continue
        try:
            games = count_games(copy)
        except (ValueError, sqlite3.Error) as error:
            yield f"the copy of {path} at {node} is corrupt: {error}"
            continue
        if games != wanted:
            yield f"the copy of {path} at {node} has {games} games of {wanted}"


def _is_private(path: Path) -> bool:
    return ".spore" in path.parts


def _is_database(path: Path) -> bool:
    """Return whether `broken_databases` checks this file. Writers cannot know the bytes of a snapshot in advance."""
    return path.name.removesuffix("-wal").removesuffix("-shm").removesuffix("-journal").endswith(".db")


def _name_of(path: Path) -> str:
    """Return the artifact name of a file. A replica is stored below `peers/` if an unrecorded file occupied its
    path.
    """
    return path.as_posix().removeprefix("peers/") if path.parts[0] == "peers" else f"checkpoint/{path.as_posix()}"
