"""A series is a sequence of saves by one writer in one directory, under names that differ only in counters and metrics.

`checkpoint-500`, `checkpoint-1000`, … succeed each other like versions of one name. They are ordered by save time (see
save_times.py), so a run restarted at step 0 is newer than an old one at 10,000. A checkpoint that a first scan found
may be a fresh copy of an old one, so it supersedes lower numbers only. With `keep: N`, a checkpoint with N durable
successors needs only one remote copy: `eviction` deletes the others, and repair does not recreate them.

A writer that puts checkpoints as `rotated`, as the hooks do, states that they succeed each other. Every free-standing
number in their names may then differ, whatever it means. The numbers never decide the order of live saves.

The manifest has no index of series, so each sweep records the newest members of each. They answer two questions:

- May copies be evicted (`is_outgrown`)? Only if N newer checkpoints are durable right now.
- Is one copy enough (`copies_needed`)? Yes, if N newer ones have had all their copies, and still have one. With the
  stricter test, the death of a node that held the newest checkpoints would trigger the repair of all older ones.

Until the first sweep after a start has ended, nothing is evicted and no old checkpoint is repaired.

Expiry and `rotation` can delete the last copy of a checkpoint, so they read the series from the manifest instead.

The last remote copy stays, because a name does not reveal its value: the numbers may be shards, seeds or metrics, and
the origin may be gone.
"""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import accumulate
from typing import NamedTuple

from protocol.clock import SCANNED_MAX, modified_ns, saved_stamp, stamp_ms
from protocol.context import Context
from protocol.fleet import Kind
from protocol.names import RESERVED_KIND, is_composite, is_folder, is_incomplete, kind_in
from protocol.replication.control_records import ControlRecords
from protocol.replication.pending import ReplicationBacklog
from protocol.retention.versions.retirements import is_held_version
from protocol.values import LINK_MARK, OPEN_MARK, ROTATED_MARK, Holding, NodeId, Record, RecordKey, State

MEMBERS_MAX = 50_000  # entries for all series, about 15 MB; a checkpoint whose series is left out keeps its copies
SPARE = 2  # remember this many times `keep` members, since the very newest may still be in flight
LISTING_MAX = 50_000  # records read from one directory: 0.3 s of work; an unread checkpoint supersedes nothing
LISTING_MS = 1_000  # the last listing is reused this long: expiry asks about every checkpoint of a directory in turn
WHOLE_SHARE = 2  # a save of less than half the size is truncated or unrelated, and supersedes nothing
# The last number in a file name, ignoring extensions that contain a digit.
_LAST_NUMBER = re.compile(r"(.*?)([0-9]+)([^0-9]*(?:\.(?:h5|hdf5|pt2|bz2|lz4))?)", re.DOTALL)
# Words before a number that is not a step count: shards of one save, or independent results.
_SIDE_BY_SIDE = re.compile(
    r"(?:rank|shard|part|process|proc|worker|states?|layer|expert|of|seed|fold|split"
    r"|exp|experiment|run|trial|try|attempt|job|task|config|variant)[-_.=]*$",
    re.IGNORECASE,
)
# Lightning's `epoch=3-step=100.ckpt` and Composer's `ep3-ba100.pt` have two counters.
_COUNTER = re.compile(r"(?<![a-z])(epoch|ep|step|iter|iteration|ba)([-_=]?)([0-9]+)(?![0-9]|\.[0-9])", re.IGNORECASE)
_DECIMAL = r"-?(?:[0-9]+\.[0-9]+(?:e[-+]?[0-9]+)?|nan|inf)"
_WORD_AND_DECIMAL = re.compile(rf"(?<![a-z0-9])((?:[a-z][a-z0-9@]*?)?)([-_=]?){_DECIMAL}(?![0-9a-z])", re.IGNORECASE)
_METRIC = re.compile(
    r".*(?:loss|acc|accuracy|score|error|reward|elo|f1|auc|iou|dice|map|ppl|bleu|[wc]er)", re.IGNORECASE
)
_SETTING = re.compile(r"lr|rate|wd|decay|dropout|temp|temperature|alpha|beta|gamma|eps|ratio|scale|v", re.IGNORECASE)
_KERAS = re.compile(rf"(.*?)([0-9]+)-{_DECIMAL}((?:\.weights)?\.(?:h5|hdf5|keras))")  # `weights.10-0.35.h5`
_FREE_NUMBER = re.compile(r"(?<![a-z0-9])(?:[0-9a-f]{7,}|[0-9]+)(?![a-z0-9])", re.IGNORECASE)  # or a hash
_CHECKPOINT = re.compile(r"checkpoint|ckpt|model|weights|step|epoch|iter|\.(?:pth?|safetensors)$", re.IGNORECASE)
_OVERWRITTEN = re.compile(r"(?:last|latest|checkpoint|ckpt)[^0-9~]*", re.IGNORECASE)  # a series with a single name
_MASK = "\x01"  # no valid name has a control character
_PARTS_ENDING = ".distcp"  # torch.distributed.checkpoint: `__0_0.distcp`, `__0_1.distcp`, … are one checkpoint

Order = tuple[int, int, int, int]  # save time, modification time, number, stamp
SeriesKey = tuple[str, NodeId]


class SeriesEntry(NamedTuple):
    """The newest version of one name of a series."""

    order: Order
    size: int
    key: RecordKey


@lru_cache(maxsize=1024)  # a sweep calls this several times per record
def series_of(name: str, rotated: bool = False) -> tuple[str, int] | None:
    """Split a name such as `checkpoint-500` into the key of its series and its step number.

    Returns None for a name without a step number, a conflict copy (`NAME~label`), a control record or a part.
    """
    folder, _, last = name.rpartition("/")
    found = None if "~" in last or kind_in(name) == RESERVED_KIND or is_composite(name) else _split_at_step(last)
    if found is None:
        return None
    before, number, after = found
    if after == _PARTS_ENDING or _SIDE_BY_SIDE.search(before):
        return None
    template = f"{before}\0{after}"
    return f"{folder}/{_FREE_NUMBER.sub(_unless_independent, template) if rotated else template}", int(number)


def series_in(record: Record) -> tuple[str, int] | None:
    """Return the series and step number of a version, taking its writer's statement into account."""
    return series_of(record.name, _is_rotated(record))


def _is_rotated(record: Record) -> bool:
    return ROTATED_MARK in record.meta and LINK_MARK not in record.meta


def _split_at_step(last: str) -> tuple[str, str, str] | None:
    """Return the text before a file name's step number, the number, and the text after it, without varying values."""
    if keras := _KERAS.fullmatch(last):
        return keras[1], keras[2], f"-{keras[3]}"
    bare = _WORD_AND_DECIMAL.sub(_unless_setting, last) if _COUNTER.search(last) else last
    counters = list(_COUNTER.finditer(bare))
    if len(counters) > 1 or (counters and bare != last):
        step = counters[-1]
        return _COUNTER.sub(r"\1\2", bare[: step.start(3)]), step[3], bare[step.end(3) :]
    found = _LAST_NUMBER.fullmatch(last)
    return None if found is None else (found[1], found[2], found[3])


def _unless_setting(found: re.Match[str]) -> str:
    """Remove the value of a metric from a name. Keep that of a hyperparameter or a version: it identifies a run."""
    word, separator = found.groups()
    if not word:  # a bare value is a metric only if it follows a counter
        is_metric = any(
            counter.end() >= found.start() - 1 for counter in _COUNTER.finditer(found.string, 0, found.start())
        )
    else:
        is_metric = bool(_METRIC.fullmatch(word) or _COUNTER.fullmatch(word))
        is_metric = is_metric or (separator == "=" and not _SETTING.fullmatch(word))
    return word + separator if is_metric else found[0]


def _unless_independent(found: re.Match[str]) -> str:
    return found[0] if _SIDE_BY_SIDE.search(found.string, 0, found.start()) else ""


class Series:
    """Tracks the newest checkpoints of each series, as of the last complete scan of the manifest."""

    def __init__(self, ctx: Context, backlog: ReplicationBacklog, declarations: ControlRecords) -> None:
        self.ctx = ctx
        self.backlog = backlog
        self.declarations = declarations
        self._newest: dict[SeriesKey, dict[str, SeriesEntry]] = {}
        self._read: dict[SeriesKey, dict[str, SeriesEntry]] = {}  # collected by the running sweep
        self._members = 0  # entries in `_read`
        self._is_full = False
        self.is_known = False
        self._from_ms = 0  # the start of this run: a version written since then has no known successor yet
        self._listed: dict[str, list[Record]] = {}  # the series of one directory
        self._listed_at = ("", 0)

    # --- reading ---

    def boot(self) -> None:
        self._from_ms = self.ctx.now_ms

    def begin(self) -> None:
        self._read, self._members, self._is_full = {}, 0, False

    def read(self, record: Record, holdings: Iterable[Holding]) -> None:
        """Note a scanned checkpoint as a possible successor, unless it was still open or lacks copies."""
        place = self._place_of(record)
        if place is None or self._is_full or OPEN_MARK in record.meta:
            return
        series, order = place
        own = self.backlog.origin_store(record)
        remote_stores = {holding.store for holding in holdings if holding.node != record.origin} - {own}
        earlier = self._newest.get(series, {}).get(record.name)
        was_replicated = earlier is not None and earlier.key == record.key
        copies_needed = 1 if was_replicated else self.ctx.min_copies(record)
        if len(remote_stores) < copies_needed:
            return
        members = self._read.setdefault(series, {})
        known = members.get(record.name)
        if known is not None and (known.order, known.key) >= (order, record.key):
            return
        members[record.name] = SeriesEntry(order, record.size, record.key)
        self._members += known is None
        if len(members) > SPARE * self.kept(record):
            del members[min(members, key=lambda name: members[name].order)]
            self._members -= 1
        if self._members >= MEMBERS_MAX:
            self._forget_lone_ones()
            self._is_full = self._members > MEMBERS_MAX // 2  # otherwise enough space was freed to continue

    def end(self) -> bool:
        """Finish a manifest scan. Returns True if the first scan found series, which then need a second scan."""
        self._forget_lone_ones()
        first_result = not self.is_known and bool(self._read)
        self._newest, self._read, self.is_known = self._read, {}, True
        return first_result

    def _forget_lone_ones(self) -> None:
        self._read = {series: members for series, members in self._read.items() if len(members) > 1}
        self._members = sum(map(len, self._read.values()))

    # --- queries ---

    def tracks(self, record: Record) -> bool:
        """Whether a version belongs to a series, so that every sweep must read it."""
        return self._place_of(record) is not None

    def copies_needed(self, record: Record) -> int:
        """Return 1 if newer checkpoints make one remote copy of this version enough, else 0 for `min_copies`."""
        place = self._place_of(record)
        if place is None or self.is_requested(record):
            return 0
        if not self.is_known:
            return int(stamp_ms(record.hlc) < self._from_ms)
        return int(len(self._newer(record, *place)) >= self.kept(record))

    def is_outgrown(self, record: Record) -> bool:
        """Whether at least `keep` newer checkpoints are durable now."""
        place = self._place_of(record)
        if place is None or self.is_requested(record) or not self.is_known:
            return False
        newer = self._newer(record, *place)
        return len(newer) >= self.kept(record) and sum(map(self._is_durable, newer)) >= self.kept(record)

    def _newer(self, record: Record, series: SeriesKey, order: Order) -> list[SeriesEntry]:
        return [member for member in self._newest.get(series, {}).values() if _supersedes(member, record, order)]

    def _is_durable(self, member: SeriesEntry) -> bool:
        record = self.ctx.catalog.record(member.key)
        if record is None or record.state is not State.LIVE or self.ctx.deleted(record):
            return False
        return self.backlog.stays_durable(record)

    def _place_of(self, record: Record) -> tuple[SeriesKey, Order] | None:
        """Return a record's series and sort key, or None if it has no series or its kind has no `keep`."""
        found = series_in(record) if self.kept(record) else None
        if found is None:
            return None
        return (found[0], self.ctx.writer(record.origin)), _order(record, found[1])

    def kept(self, record: Record) -> int:
        """Return how many of a series' newest checkpoints keep all their copies (the kind's `keep`); 0 means all."""
        kind = self.ctx.kind(record.name)
        return kind.newest_kept if kind else 0

    def is_requested(self, record: Record) -> bool:
        """Whether a user has explicitly requested copies of a version, by a count, a pin, a broadcast or a run."""
        if record.copies_asked or self.declarations.is_declared(record.name):
            return True
        return is_held_version(self.ctx, record)

    # --- questions that decide about the last copy ---

    def members(self, record: Record) -> list[Record]:
        """Return the live versions of all writers in the series of a version, newest first.

        The answer comes from the manifest, not from the last sweep. It may be `LISTING_MS` old, and it is incomplete in
        a directory of more than `LISTING_MAX` records.
        """
        name = self._saved_as(record)
        found = _series_as_saved(name, _is_rotated(record))
        folder = name.rpartition("/")[0]
        if found is None:
            return []
        if self._listed_at != (folder, self.ctx.now_ms // LISTING_MS):
            self._listed_at, self._listed = (folder, self.ctx.now_ms // LISTING_MS), self._list(folder)
        return self._listed.get(found[0], [])

    def _list(self, folder: str) -> dict[str, list[Record]]:
        found: dict[str, list[Record]] = {}
        for record in self.ctx.catalog.below(folder, LISTING_MAX):
            if record.state is not State.LIVE or record.conflict_of:
                continue
            if member := _series_as_saved(record.name, _is_rotated(record)):
                found.setdefault(member[0], []).append(record)
        return {series: sorted(members, key=_save_order, reverse=True) for series, members in found.items()}

    def successors(self, record: Record) -> Iterator[Record]:
        """Yield the complete, undeleted checkpoints that the same writer saved after this one, newest first."""
        name = self._saved_as(record)
        members = self.members(record) if _series_as_saved(name) else self.ctx.catalog.versions(name)
        return filter(self._exists, self._later_saves(record, members))

    def successors_among(self, record: Record, others: Iterable[Record]) -> Iterator[Record]:
        """Like `successors`, but choose among versions that the manifest need not have."""
        series = _series_as_saved(self._saved_as(record))
        members = []
        for other in others:
            found = _series_as_saved(other.name)
            if series and found and found[0] == series[0]:
                members.append(other)
        members.sort(key=_save_order, reverse=True)
        return self._later_saves(record, members)

    def _later_saves(self, record: Record, members: Iterable[Record]) -> Iterator[Record]:
        kind = self.ctx.kind(record.name)
        order = _order(record, _number(self._saved_as(record)))
        writer = self.ctx.writer(record.origin)
        for member in members:
            entry = SeriesEntry(_save_order(member), member.size, member.key)
            if entry.order <= order:
                return
            same_run = self.ctx.writer(member.origin) == writer or (kind is not None and kind.handover)
            complete = member.state is State.LIVE and OPEN_MARK not in member.meta
            if same_run and complete and _supersedes(entry, record, order):
                yield member

    def _saved_as(self, record: Record) -> str:
        """Return the name that the user chose for a checkpoint, also if this is a conflict copy of a conflict copy.

        Each `~` may begin a label or belong to the user's name, so this returns the shortest name of a checkpoint. It
        reads no other record, because all nodes must decide alike.
        """
        kind = self.ctx.kind(record.name)
        if kind is None or not record.conflict_of:
            return record.name
        folder, slash, last = record.conflict_of.rpartition("/")
        shortest_first = [folder + slash + cut for cut in accumulate(last.split("~"), "{}~{}".format)]
        return next((name for name in shortest_first if _is_checkpoint(kind, name)), shortest_first[0])

    def _exists(self, record: Record) -> bool:
        return self.ctx.knows_record(record) and not self.ctx.deleted(record)

    def expired(self, record: Record) -> bool:
        """Whether a version is older than `expire_after` and is not kept as the newest checkpoint of its series."""
        return self.ctx.expired(record) and not self.outlives_expiry(record)

    def outlives_expiry(self, record: Record) -> bool:
        """Whether this is the checkpoint that its run would resume from: no newer one has a copy."""
        kind = self.ctx.kind(record.name)
        if kind is None or kind.expire_newest or not _is_checkpoint(kind, self._saved_as(record)):
            return False
        return not any(map(self._has_copy, self.successors(record)))

    def is_newest_checkpoint(self, record: Record) -> bool:
        """Whether this is a checkpoint, and no newer one of its series exists on this node or elsewhere."""
        kind = self.ctx.kind(record.name)
        if kind is None or not _is_checkpoint(kind, self._saved_as(record)):
            return False
        return not any(self.ctx.places(newer.digest) or self._has_copy(newer) for newer in self.successors(record))

    def _has_copy(self, record: Record) -> bool:
        if self.backlog.is_alone:
            return self.ctx.holds(record.digest) or self.backlog.is_backed_up(record)
        return bool(self.backlog.receipts(record))


def _order(record: Record, number: int) -> Order:
    saved = saved_stamp(record)
    times = (saved, modified_ns(record)) if saved >= SCANNED_MAX else (0, 0)  # an older release's scan has no time
    return (*times, number, record.hlc)


def _save_order(record: Record) -> Order:
    return _order(record, _number(record.name))


def _series_as_saved(name: str, rotated: bool = False) -> tuple[str, int] | None:
    """Like `series_of`, for a name that a user chose. The rules about the last copy use this."""
    return series_of(_masked(name), rotated)


def _masked(name: str) -> str:
    """Hide each `~` in the file name of a user's save from `series_of`, which takes it for a conflict copy's label.

    Such a series only keeps its newest member. Eviction and rotation skip it.
    """
    if is_incomplete(name):
        return name
    folder, slash, last = name.rpartition("/")
    return folder + slash + last.replace("~", _MASK)


def _number(name: str) -> int:
    found = _series_as_saved(name)
    return found[1] if found else 0


def _supersedes(member: SeriesEntry, record: Record, order: Order) -> bool:
    later = member.order > order and member.size * WHOLE_SHARE >= record.size
    return later and (member.key.hlc >= SCANNED_MAX or member.order[2] > order[2])


def _is_checkpoint(kind: Kind, name: str) -> bool:
    """Whether a run could resume from this name. Numbered games, logs and data files are not checkpoints."""
    last = _masked(name).rpartition("/")[2]
    if not (_series_as_saved(name) or _OVERWRITTEN.fullmatch(last)):
        return False
    return bool(kind.newest_kept) or is_folder(name) or bool(_CHECKPOINT.search(f"{kind.name} {last}"))
