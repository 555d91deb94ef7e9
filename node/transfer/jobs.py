"""What is asked of a transfer, and what each node says of its part. All of it travels as JSON."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, NamedTuple, Self

from node.objectstore.locations import is_url
from protocol.errors import Code, SporeError

NODE_MARK = "{node}"  # in either address: the name of the node that does the work
EVERYTHING = ""  # as the name of a failure: whatever was not reached
STOPPED = "it was stopped"
STREAMS_MAX = 32  # with four small files for each, 160 threads
SHARED = "shared"  # how the view of a folder begins that other nodes are taken to see, too
FAILURES_MAX = 100_000  # that are kept by name: 20 MB

# The phases of a node. After `sent` it closes the large objects that it began; `over` speaks for its whole team.
JOINED, READY, MOVING, SENT, CLOSED, OVER, FAILED = "joined", "ready", "moving", "sent", "closed", "over", "failed"


class Refusal(SporeError):
    """A file, or the whole transfer, cannot be moved; the sentence says why."""

    def __init__(self, message: str, code: Code = Code.INVALID_REQUEST) -> None:
        super().__init__(message)
        self.code = code


class Failure(NamedTuple):
    name: str  # below source and destination
    error: str
    node: str = ""


class Chunk(NamedTuple):
    """What one node has moved in one go."""

    start_ms: int
    end_ms: int
    size_bytes: int = 0
    files: int = 0
    retries: int = 0
    replaced: int = 0


@dataclass(frozen=True, slots=True)
class Order:
    source: str
    destination: str
    artifacts: bool = False  # the source is a glob of their names
    nodes: tuple[str, ...] = ()  # none: the user's own process
    match: str = ""
    only: tuple[str, ...] = ()  # of `--retry`
    dry: bool = False
    overwrite: bool = False
    shared: bool = False  # the user says that all nodes see one folder
    streams: int = 8
    patience_seconds: float = 60.0
    limit: int = 0  # bytes a second that each node sends; 0: as its agent says
    rates: tuple[int, ...] = ()  # of the nodes, in bytes a second, by which they share; 0: no limit
    run: str = ""  # tells this order from an earlier one in its place
    who: str = ""
    at: int = 0  # seconds since 1970
    ended: bool = False

    @property
    def down(self) -> bool:
        return is_url(self.source)

    @property
    def url(self) -> str:
        return self.source if self.down else self.destination

    @property
    def path(self) -> str:
        return self.destination if self.down else self.source

    def of_node(self, node: str) -> Order:
        return replace(
            self, source=self.source.replace(NODE_MARK, node), destination=self.destination.replace(NODE_MARK, node)
        )

    def does_the_same(self, other: Order) -> bool:
        what = ("source", "destination", "artifacts", "match", "only", "dry", "overwrite", "shared")
        return all(getattr(self, name) == getattr(other, name) for name in what) and set(self.nodes) <= set(other.nodes)

    def plain(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def read(cls, said: Any) -> Self:
        """Raises ValueError. A field of a later release is refused: without it another thing would be done."""
        blank = cls("", "")
        try:
            given: Any = {name: tuple(value) if isinstance(value, list) else value for name, value in said.items()}
            order = cls(**given)
        except (TypeError, AttributeError) as error:
            raise ValueError(error) from None
        if not (_is_like(order, blank) and _are(str, order.nodes + order.only) and _are(int, order.rates)):
            raise ValueError("a field has another type")
        if not 1 <= order.streams <= STREAMS_MAX:
            raise ValueError("there are too many streams")
        return order


@dataclass(slots=True)
class State:
    """Of one node."""

    run: str = ""
    phase: str = JOINED
    view: str = ""  # of the folder: nodes with the same view share the work
    team: list[str] = field(default_factory=list)  # among whom it is shared, as this node goes by it
    by_name: bool = False  # see `shares`
    listing: str = ""  # a hash of all names and sizes, once they have been gone through
    files: int = 0  # of the whole source, so far as it is counted
    size_bytes: int = 0
    counted: bool = False
    done_bytes: int = 0  # of its share under this team: moved, there already, or failed
    flying_bytes: int = 0  # that have left or come of unfinished requests
    chunks: list[Chunk] = field(default_factory=list)  # of a dry run: what it would move
    failed: int = 0
    failures: list[Failure] = field(default_factory=list)  # once it is closed
    kept: list[str] = field(default_factory=list)  # the first of the files that were set aside
    holders: list[str] | None = None  # nodes that hold all artifacts
    trouble: str = ""  # why it waits, or why it has failed

    def plain(self) -> dict[str, Any]:
        return {each.name: getattr(self, each.name) for each in fields(self)}

    @classmethod
    def read(cls, said: Any) -> Self:
        """Raises ValueError."""
        try:
            state = cls(**{each.name: said[each.name] for each in fields(cls) if each.name in said})
            state.chunks = [Chunk(*map(int, chunk[: len(Chunk._fields)])) for chunk in state.chunks]
            state.failures = [Failure(*map(str, failure[: len(Failure._fields)])) for failure in state.failures]
        except (TypeError, KeyError) as error:
            raise ValueError(error) from None
        if not (_is_like(state, cls()) and _are(str, state.team + state.kept)):
            raise ValueError("a field has another type")
        return state


def _is_like(value: Order | State, blank: Order | State) -> bool:
    pairs = ((getattr(value, each.name), getattr(blank, each.name)) for each in fields(blank))
    return all(usual is None or type(given) is type(usual) for given, usual in pairs)


def _are(kind: type, values: Iterable[object]) -> bool:
    return all(isinstance(value, kind) for value in values)


def the_rest(count: int, node: str) -> Failure:
    return Failure(EVERYTHING, f"{count:,} more have failed, too many to be named", node)
