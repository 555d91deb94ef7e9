"""A transfer job and each worker's state. Both are replicated as JSON, so their field names are a wire format."""

from collections.abc import Iterable
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, NamedTuple, Self

from node.objectstore.locations import is_url
from protocol.errors import Code, CodedError

NODE_MARK = "{node}"  # in either address, replaced by the name of the worker's node
EVERYTHING = ""  # the name of a failure that covers all files not yet processed
STOPPED = "it was stopped"
STREAMS_MAX = 32  # with four small files per stream, 160 threads
SHARED = "shared"  # prefix of a view that other nodes are assumed to see too
FAILURES_MAX = 100_000  # failures kept by name: 20 MB

# A worker's phases. After `sent`, it completes the multipart objects that it began. `over` applies to its whole group.
JOINED, READY, MOVING, SENT, CLOSED, OVER, FAILED = "joined", "ready", "moving", "sent", "closed", "over", "failed"


class TransferError(CodedError):
    """A file, or the whole transfer, cannot be copied."""

    code = Code.INVALID_REQUEST


class Failure(NamedTuple):
    name: str  # relative to source and destination
    error: str
    node: str = ""


class Chunk(NamedTuple):
    """The start time, end time and totals of one node's pass over the file listing."""

    start_ms: int
    end_ms: int
    size_bytes: int = 0
    files: int = 0
    retries: int = 0
    replaced: int = 0


@dataclass(frozen=True, slots=True)
class TransferJob:
    source: str
    destination: str
    artifacts: bool = False  # the source is a glob of artifact names
    nodes: tuple[str, ...] = ()  # empty runs the job in the user's process
    match: str = ""
    only: tuple[str, ...] = ()  # the names for `--retry`
    dry: bool = False
    overwrite: bool = False
    shared: bool = False  # the user asserts that all nodes see the same directory
    streams: int = 0  # the number of parts that are copied at once; 0 adapts it to the link
    patience_seconds: float = 60.0
    limit: int = 0  # bytes per second per node, or 0; the agent's upload limit applies too
    rates: tuple[int, ...] = ()  # each node's bytes per second, which weight the partition; 0 is unlimited
    run: str = ""  # distinguishes this job from earlier ones in the same slot
    who: str = ""
    at: int = 0  # Unix time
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

    def of_node(self, node: str) -> TransferJob:
        source, destination = self.source.replace(NODE_MARK, node), self.destination.replace(NODE_MARK, node)
        return replace(self, source=source, destination=destination)

    def does_the_same(self, other: TransferJob) -> bool:
        what = ("source", "destination", "artifacts", "match", "only", "dry", "overwrite", "shared")
        return all(getattr(self, name) == getattr(other, name) for name in what) and set(self.nodes) <= set(other.nodes)

    def plain(self) -> dict[str, Any]:
        """Return the job as JSON. An absent `streams` leaves the number to each node."""
        return {name: value for name, value in asdict(self).items() if value or name != "streams"}

    @classmethod
    def read(cls, content: Any) -> Self:
        """Parse a job. Raises ValueError, also for an unknown field: ignoring it could change what the job does."""
        blank = cls("", "")
        try:
            given: Any = {name: tuple(value) if isinstance(value, list) else value for name, value in content.items()}
            order = cls(**given)
        except (TypeError, AttributeError) as error:
            raise ValueError(error) from None
        if not (_is_like(order, blank) and _are(str, order.nodes + order.only) and _are(int, order.rates)):
            raise ValueError("a field has the wrong type")
        if not 0 <= order.streams <= STREAMS_MAX:
            raise ValueError(f"the number of streams must be between 1 and {STREAMS_MAX}")
        return order


@dataclass(slots=True)
class State:
    """The progress of one worker."""

    run: str = ""
    phase: str = JOINED
    view: str = ""  # identifies the directory; nodes with the same view share the work
    staging: str = ""  # where it assembles large downloads, relative to the directory; "" is beside each file
    team: list[str] = field(default_factory=list)  # the worker group that this node partitions among
    by_name: bool = False  # files are assigned by name hash, because the workers' listings differed
    listing: str = ""  # a hash of all names and sizes, set when the listing is complete
    files: int = 0  # in the whole source, once counted
    size_bytes: int = 0
    counted: bool = False
    done_bytes: int = 0  # in its share for this group: copied, already present, or failed
    flying_bytes: int = 0  # transferred by unfinished requests
    chunks: list[Chunk] = field(default_factory=list)  # in a dry run, what would be copied
    failed: int = 0
    failures: list[Failure] = field(default_factory=list)  # set in the phase `closed`
    kept: list[str] = field(default_factory=list)  # the first few replaced files that were kept
    holders: list[str] | None = None  # nodes that hold all the artifacts
    trouble: str = ""  # why the worker is waiting or has failed

    @property
    def copied_bytes(self) -> int:
        return sum(chunk.size_bytes for chunk in self.chunks)

    def plain(self) -> dict[str, Any]:
        return {each.name: getattr(self, each.name) for each in fields(self)}

    @classmethod
    def read(cls, content: Any) -> Self:
        """Parse a state, ignoring unknown fields. Raises ValueError."""
        try:
            state = cls(**{each.name: content[each.name] for each in fields(cls) if each.name in content})
            state.chunks = [Chunk(*map(int, chunk[: len(Chunk._fields)])) for chunk in state.chunks]
            state.failures = [Failure(*map(str, failure[: len(Failure._fields)])) for failure in state.failures]
        except (TypeError, KeyError) as error:
            raise ValueError(error) from None
        if not (_is_like(state, cls()) and _are(str, state.team + state.kept)):
            raise ValueError("a field has the wrong type")
        return state


def _is_like(value: TransferJob | State, blank: TransferJob | State) -> bool:
    pairs = ((getattr(value, each.name), getattr(blank, each.name)) for each in fields(blank))
    return all(usual is None or type(given) is type(usual) for given, usual in pairs)


def _are(kind: type, values: Iterable[object]) -> bool:
    return all(isinstance(value, kind) for value in values)


def failure_summary(count: int, node: str) -> Failure:
    return Failure(EVERYTHING, f"{count:,} more files failed, too many to list", node)
