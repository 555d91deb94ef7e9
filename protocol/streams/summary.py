"""Describes the snapshots of a watched directory from their records, which every node has."""

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, fields, replace
from functools import lru_cache
from hashlib import blake2b
from itertools import takewhile

from protocol.clock import stamp_ms
from protocol.composites import Meta, position_of
from protocol.fleet import WATCH_KIND
from protocol.names import OUTPUT_PREFIX
from protocol.values import Record, may_read, typed_fields

TEXT_BYTES_MAX = 160  # per path; all fields together have 780 bytes
OWNERS_MAX = 8
COMMAND_BYTES_MAX = 40
_PLAIN_WORD = re.compile(r"[A-Za-z0-9_./][A-Za-z0-9_./+-]*")
_ALWAYS = ("size", "files", "private_to")


@dataclass(frozen=True, slots=True)
class Summary:
    """The metadata of a snapshot's record."""

    watch: str = ""  # the id of the watch that wrote it
    line: str = ""  # the id of the first watch that it descends from; unrelated directories differ in it
    generation: int = 0  # increases whenever a restored directory is watched; see `order`
    command: str = ""  # set by `spore run`: a hash of the command line, a space, and the command's first words
    save: int = 0  # increases with every snapshot that has a new checkpoint
    trained: int = 0  # the saves since the training last started from nothing
    change: int = 0  # increases with every snapshot that differs in more than logs
    path: str = ""
    files: int = 0
    size: int = 0
    loose: int = 0  # the files outside checkpoints
    checkpoint: str = ""  # the newest whole one
    step: int = -1
    save_size: int = 0  # the average size of the checkpoints of one step
    partial: int = 0  # 1 if the directory had more changes than one snapshot could take
    keep_last: int = 0
    private_to: str = "*"  # the user ids that own content which not everybody could read; "*" if there are many
    attempt_ms: int = 0  # when the attempt that wrote it began, which also identifies the attempt
    attempt_saves: int = 0  # the saves of that attempt so far

    @staticmethod
    def of(index: Record) -> Summary:
        return _summary_of(tuple([field for field in index.meta if field[0] in _FIELDS]))

    def meta(self) -> Meta:
        """Return the fields that differ from their defaults, and those in `_ALWAYS`."""
        default = asdict(Summary())
        return tuple((key, value) for key, value in asdict(self).items() if value != default[key] or key in _ALWAYS)

    def in_attempt(self, attempt_ms: int, before: Summary) -> Summary:
        """Add the fields that describe the writer's attempt. `before` is the previous snapshot."""
        earlier_saves = before.attempt_saves if before.attempt_ms == attempt_ms else 0
        return replace(self, attempt_ms=attempt_ms, attempt_saves=earlier_saves + (self.save != before.save))

    def allows(self, user: int) -> bool:
        """Whether a user of the socket may read the snapshot. The id is 0 for root and the agent's user."""
        return may_read(user, self.private_to)


_FIELDS = frozenset(Summary.__slots__)


@lru_cache(maxsize=1024)  # each pruning reads every kept snapshot many times; the key has at most 780 bytes
def _summary_of(meta: Meta) -> Summary:
    return Summary(**typed_fields(meta, fields(Summary)))


def progress_of(index: Record) -> tuple[int, ...]:
    """Rank a snapshot by its step, or else by its saves since the training began. Without a checkpoint, by its size."""
    summary = Summary.of(index)
    if not summary.checkpoint:
        return 0, summary.size
    return 1, summary.step, summary.trained or summary.save


def owners_text(before: str, owners: set[int]) -> str:
    """Add owners to `private_to`. None is ever removed, because a pack may still contain a deleted file."""
    users = {*before.split(), *map(str, sorted(owners))}
    return " ".join(sorted(users)) if len(users) <= OWNERS_MAX and "*" not in users else "*"


def shortened(path: str) -> str:
    """Return a path as valid text that fits into a record."""
    encoded = path.encode(errors="replace")
    return (
        encoded.decode() if len(encoded) <= TEXT_BYTES_MAX else "…" + encoded[-TEXT_BYTES_MAX:].decode(errors="ignore")
    )


def command_of(words: Sequence[str]) -> str:
    """Identify a command line. It may contain secrets, so the text has only the words before the first option."""
    digest = blake2b("\0".join(words).encode(errors="replace"), digest_size=4).hexdigest()
    plain = takewhile(_PLAIN_WORD.fullmatch, words[:2])
    names = " ".join(word.rpartition("/")[2] for word in plain)
    return f"{digest} {names}"[:COMMAND_BYTES_MAX].rstrip()


def stream_of(name: str) -> str:
    return f"{WATCH_KIND}/{short_name(name)}"


def output_stream(run: str, host: int) -> str:
    return f"{WATCH_KIND}/{run}/{OUTPUT_PREFIX}{host}"


def short_name(name: str) -> str:
    return name.removeprefix(f"{WATCH_KIND}/").rstrip("/")


def snapshot_id(index: Record) -> str:
    return str(position_of(index.name))


def taken_at(index: Record) -> float:
    return stamp_ms(index.hlc) / 1000
