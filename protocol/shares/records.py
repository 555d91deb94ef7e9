"""The records of a share: the files that one host of a job wrote for one checkpoint.

The checkpoint's name is a stream, and each save is one epoch of it. The hosts derive the epoch from the job and the
save, so they need not talk to each other, and each has its own range of numbers.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from hashlib import blake2b
from typing import Any, NamedTuple

from protocol.composites import Meta, Numbers, needs_of, parse_numbers, position_of
from protocol.errors import Code, SporeError
from protocol.names import NODE_PATTERN, called, short_hash
from protocol.values import LANE, NodeId, Record, may_read, number_in, typed_fields

HOST_NUMBERS = 1 << 16  # the record numbers of one host in a save
HOSTS_MAX = 4_096  # every node has a few rows for each host of each kept save
WORLD_MAX = 1 << 20
ID_CHARACTERS_MAX = 64
RANKS_CHARACTERS_MAX = 300  # as ranges; the other fields of a record's metadata need the rest
SUM_MODULUS = 1 << 63  # a record's metadata has signed 64-bit integers


class InvalidShareError(SporeError, ValueError):
    code = Code.INVALID_REQUEST


@dataclass(frozen=True, slots=True)
class Job:
    """One attempt of a run, as one of its hosts sees it. Raises InvalidShareError."""

    id: str  # the same on all hosts, and different for each attempt
    host: int
    hosts: int
    ranks: tuple[int, ...]  # of this host
    world: int
    nodes: tuple[NodeId, ...] = ()  # of all hosts

    def __post_init__(self) -> None:
        if problem := self._problem():
            raise InvalidShareError(f"the job is not usable: {problem}")

    def _problem(self) -> str:
        if not is_id(self.id):
            return f"its id must have 1 to {ID_CHARACTERS_MAX} printable ASCII characters"
        if any(type(number) is not int for number in (self.host, self.hosts, self.world, *self.ranks)):
            return "host, hosts, world and ranks must be integers"
        if not (0 <= self.host < self.hosts <= HOSTS_MAX and self.hosts <= self.world <= WORLD_MAX):
            return f"it needs 0 <= host < hosts <= world, with at most {HOSTS_MAX} hosts and {WORLD_MAX} ranks"
        if not self.ranks or not all(0 <= rank < self.world for rank in self.ranks):
            return "the host needs at least one rank, and each must be below the world size"
        if len(str(Numbers.of(self.ranks))) > RANKS_CHARACTERS_MAX:
            return "the host's ranks are too scattered; give each host consecutive ranks"
        names = all(type(node) is str and NODE_PATTERN.fullmatch(node) for node in self.nodes)
        return "" if names and len(self.nodes) <= HOSTS_MAX else "nodes must be the names of the hosts' nodes"

    @staticmethod
    def parse(stated: Any) -> Job:
        """Build a job from its JSON form."""
        try:
            ranks, nodes = tuple(stated["ranks"]), stated.get("nodes", ())
            if type(nodes) is str:
                raise TypeError
            return Job(stated["id"], stated["host"], stated["hosts"], ranks, stated["world"], tuple(nodes))
        except TypeError, KeyError, AttributeError:
            raise InvalidShareError("a job is an object with id, host, hosts, ranks, world and nodes") from None

    def epoch(self, save: str) -> str:
        """Return the epoch of one of this job's saves. No other attempt or world size has it."""
        if not is_id(save):
            raise InvalidShareError(f"a save's id must have 1 to {ID_CHARACTERS_MAX} printable ASCII characters")
        return short_hash(json.dumps([self.id, save, self.hosts, self.world]))


def is_id(text: object) -> bool:
    return type(text) is str and 0 < len(text) <= ID_CHARACTERS_MAX and text.isascii() and text.isprintable()


class Proof(NamedTuple):
    """A host's part of the framework's proof that all ranks have finished, as two sums of hashes.

    Over the shares of a whole save, the files that are listed and the files that are present have the same sum.
    """

    listed: int  # the files that this host's metadata requires on some host
    present: int  # the files of that sort which this host's ranks wrote

    @staticmethod
    def of(listed: Mapping[str, int], present: Mapping[str, int]) -> Proof:
        """Both arguments map paths to sizes. Empty files are ignored, because metadata need not list them."""
        return Proof(_sum_of(listed), _sum_of(present))


NO_PROOF = Proof(0, 0)


def _sum_of(files: Mapping[str, int]) -> int:
    hashes = (blake2b(json.dumps(file).encode(), digest_size=8).digest() for file in files.items() if file[1])
    return sum(map(int.from_bytes, hashes)) % SUM_MODULUS


@dataclass(frozen=True, slots=True)
class Share:
    """The metadata of a share's index. Times are Unix milliseconds on the host's clock."""

    job: str = ""
    hosts: int = 0
    world: int = 0
    ranks: str = ""  # as `Numbers`
    listed: int = 0
    present: int = 0
    began_ms: int = 0  # when its first and its last file were written
    saved_ms: int = 0
    slack_ms: int = 0  # if the hosts counted their saves separately: how far apart the shares of one save may be
    files: int = 0
    size: int = 0
    keep_last: int = 0
    on_disk: str = ""  # a Bloom filter of the names beside it on the host's disk, which its trainer still keeps
    private_to: str = "*"  # the user ids that own content which not everybody could read; "*" if there are many

    @staticmethod
    def of(index: Record) -> Share | None:
        """Parse the record of an index. Returns None if it is malformed or belongs to another sort of stream."""
        stated = typed_fields(index.meta, _FIELDS)
        if len(stated) < len(_FIELDS):
            return None
        share = Share(**stated)
        host, needs, ranks = host_of(index), needs_of(index), parse_numbers(share.ranks)
        if needs is None or not ranks or not host < share.hosts <= HOSTS_MAX or share.world > WORLD_MAX:
            return None
        own = Numbers(((host * HOST_NUMBERS, (host + 1) * HOST_NUMBERS - 1),))
        return share if needs <= own and ranks.ranges[-1][1] < share.world else None

    def meta(self) -> Meta:
        return tuple(asdict(self).items())

    @property
    def rank_numbers(self) -> Numbers:
        return parse_numbers(self.ranks) or Numbers()

    def allows(self, user: int) -> bool:
        """Whether a user of the socket may read the share. The id is 0 for root and the agent's user."""
        return may_read(user, self.private_to)


_FIELDS = fields(Share)


def is_shared(record: Record) -> bool:
    """Whether a record is a part or an index of a share."""
    return record.name.startswith("spore-") and number_in(record.meta, LANE) is not None


def epoch_key(record: Record) -> tuple[str, str]:
    """Return the stream and the epoch of a part or an index. For a share, they identify its save."""
    return called(record.name), position_of(record.name).epoch


def host_of(record: Record) -> int:
    return position_of(record.name).number // HOST_NUMBERS
