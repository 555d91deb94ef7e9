"""What calls return. Fields are named as in the `--json` of the commands; sizes are bytes, times seconds since 1970."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, TypeVar

from spore.responses import why_code

JsonObject = dict[str, Any]
Value = TypeVar("Value")


def made(kind: type[Value], facts: JsonObject, /, **given: Any) -> Value:
    """A value of an answer. What a newer agent says beyond its fields is passed over; what an older one does not say
    has its default."""
    names = (each.name for each in fields(kind))  # type: ignore[arg-type]  # all values here are dataclasses
    facts = {**facts, "why_code": why_code(facts)}
    said = {name: facts[name] for name in names if name in facts}
    return kind(**{**{name: tuple(it) if isinstance(it, list) else it for name, it in said.items()}, **given})


@dataclass(frozen=True)
class Progress:
    """How far a call is, for its `progress` callback. `doing` is reading, waiting, fetching or syncing."""

    doing: str
    name: str
    bytes_done: int
    bytes_total: int
    why: str = ""  # what it waits for
    why_code: str = ""


Told = Callable[[Progress], object]


@dataclass(frozen=True)
class Artifact:
    """The newest version of a name. `copies` counts all stores that have it, this one too."""

    name: str
    kind: str
    digest: str
    size: int
    copies: int
    origin: str = ""  # the node that wrote it
    folder: bool = False
    modified_at: float | None = None
    set_apart_from: str = ""  # of what another writer had: the name that went on without it


@dataclass(frozen=True)
class Saved:
    """What `put` has made safe. `copies` counts the stores that had it by then, this one too."""

    name: str
    kind: str
    digest: str
    size: int
    copies: int
    replaced: str = ""  # the digest of a version from a different source path that this put replaced


@dataclass(frozen=True)
class Fetched:
    """What `get` has brought. It can be given to whatever takes a path."""

    name: str
    path: Path
    digest: str
    size: int
    folder: bool
    verified: bool  # hashed once more on the way here; else only when it came to the agent

    def __fspath__(self) -> str:
        return str(self.path)


@dataclass(frozen=True)
class Holder:
    """A node that has an artifact. `state` is alive or down."""

    node: str
    domain: str
    state: str


@dataclass(frozen=True)
class Whereabouts:
    """Who holds the newest version of a name. `durable`: enough other stores do. `blake3` is what `b3sum` says."""

    name: str
    digest: str
    blake3: str
    size: int
    origin: str
    copies: int
    durable: bool
    holders: tuple[Holder, ...]


@dataclass(frozen=True)
class Risk:
    """An artifact that has fewer `copies` elsewhere than `needed`, and why."""

    name: str
    size: int
    why: str
    copies: int = 0
    needed: int = 0
    lost: bool = False  # of the whole cluster: no node that is up has it
    why_code: str = ""


@dataclass(frozen=True)
class Unprotected:
    """Files in one folder of the root that are no artifacts, for one reason."""

    folder: str
    files: int
    bytes: int
    example: str
    why: str
    why_code: str = ""


@dataclass(frozen=True)
class Safety:
    """Whether this machine may end, which is also its truth value. `why` says in a sentence why not."""

    safe: bool
    why: str
    lost: tuple[Risk, ...]
    unprotected: tuple[Unprotected, ...]
    directories: tuple[str, ...] = ()  # that were checked
    ephemeral_only: int = 0  # artifacts whose confirmed copies are all on ephemeral nodes
    why_code: str = ""

    def __bool__(self) -> bool:
        return self.safe


@dataclass(frozen=True)
class Status:
    """How this node is. `facts` has all of `spore status --json`.

    `fits_bytes`: how much more could be written now and would still get away when the provider ends this machine.
    None where the machine is not ephemeral, or the pace of its line is not known.
    """

    node: str
    cluster: str
    healthy: bool
    ephemeral: bool
    nodes_alive: int  # this one too
    at_risk_artifacts: int
    at_risk_bytes: int
    fits_bytes: int | None
    facts: JsonObject = field(repr=False, compare=False)


@dataclass(frozen=True)
class Target:
    """A node that should hold an artifact, why, and whether it `holds` it already."""

    node: str
    domain: str
    role: str
    holds: bool
    why: str
    why_code: str = ""


@dataclass(frozen=True)
class Recommendation:
    """Something that should move, or be changed. `by_itself`: the agents are at it already."""

    action: str
    name: str
    source: str
    target: str
    reason: str
    by_itself: bool
    why_code: str = ""


@dataclass(frozen=True)
class NotMoved:
    """An artifact that a sync did not bring to a node; `to` is empty for this one."""

    name: str
    size: int
    why: str
    to: str
    why_code: str = ""


@dataclass(frozen=True)
class Synced:
    """What a sync did, true if that is all. An artifact counts once for each node; a folder is one artifact."""

    moved: int
    moved_bytes: int
    there: int
    there_bytes: int
    left_count: int
    left: tuple[NotMoved, ...]  # the first thousand for each name and node

    def __bool__(self) -> bool:
        return not self.left_count


@dataclass(frozen=True)
class Configuration:
    """All artifacts that have a configuration, such as `hex8_2p`, in their names.

    `games` is None where the agent cannot count, and `games_why` says what to do. With both, it is a lower bound.
    """

    name: str
    artifacts: int
    bytes: int
    newest: str | None
    age_hours: float | None
    games: int | None
    games_why: str
    games_why_code: str = ""


@dataclass(frozen=True)
class Database:
    """A version of a database, the number of its `rows`, and the nodes that hold it, those that are alive first."""

    name: str
    digest: str
    size: int
    origin: str
    modified_at: float
    rows: int | None
    holders: tuple[str, ...]


@dataclass(frozen=True)
class Found:
    """The databases that have a row, the newest first; true if there are any. `complete`: all could be looked into;
    else `unsearched` says of some why not."""

    databases: tuple[Database, ...]
    searched: int
    complete: bool
    unsearched: dict[str, str]

    def __bool__(self) -> bool:
        return bool(self.databases)


@dataclass(frozen=True)
class Verdict:
    """What a check found; true if that is nothing."""

    problems: tuple[str, ...]

    def __bool__(self) -> bool:
        return not self.problems
