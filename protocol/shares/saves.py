"""Decides from records alone whether the shares of one save make a whole checkpoint."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from zlib import crc32

from protocol.clock import saved_stamp, stamp_ms
from protocol.composites import Meta, Numbers, is_index, needed_numbers, position_of
from protocol.shares.records import SUM_MODULUS, Share, epoch_key, host_of
from protocol.values import Digest, Record, distinct_bytes, number_in, size_of_all, text_in

RANGES_NAMED_MAX = 8
# The fields that only the first host's index has; see `save_order` and `save_history`.
GENERATION, WATCH_GENERATION, TRAINED, CAUSE = "generation", "watch_generation", "trained", "cause"
JOB_MS, JOB_SAVES = "job_ms", "job_saves"
ANCESTRY = (GENERATION, WATCH_GENERATION, TRAINED, CAUSE, JOB_MS, JOB_SAVES)
GENERATION_MAX = 1 << 62  # a record's metadata has signed 64-bit integers


@dataclass(frozen=True)
class Save:
    """The known records of one epoch of a checkpoint's stream, by number. There is at least one."""

    known: Mapping[int, Record]
    assigned_generation: int = 0  # overrides the stated one; see `save_order.saves_in`
    rolled_back_ms: int = 0  # when a user went back to this save
    trusts_indexes: bool = False  # a share counts even if its parts have no records; only `is_announced` sets it

    @staticmethod
    def of(records: Iterable[Record]) -> Save:
        oldest_first = sorted(records, key=lambda record: record.order)
        newest = {position_of(record.name).number: record for record in oldest_first}
        return Save(dict(sorted(newest.items())))

    @property
    def name(self) -> str:
        return self.key[0]

    @property
    def epoch(self) -> str:
        return self.key[1]

    @cached_property
    def key(self) -> tuple[str, str]:
        return epoch_key(next(iter(self.known.values())))

    @property
    def id(self) -> str:
        """The id that users see. It has a hash of the name, because the saves of several steps may share an epoch."""
        return f"{self.epoch}/{crc32(self.name.encode(errors='replace')):08x}"

    @cached_property
    def indexes(self) -> dict[int, Record]:
        """The last index of each host. A host adds another when it finds more files."""
        return {host_of(record): record for record in self.known.values() if is_index(record.name)}

    @cached_property
    def shares(self) -> dict[int, Share]:
        """The shares whose parts are all recorded, by host."""
        known, parsed = Numbers.of(self.known), ((host, Share.of(index)) for host, index in self.indexes.items())
        if self.trusts_indexes:
            return {host: share for host, share in parsed if share}
        return {h: share for h, share in parsed if share and needed_numbers(self.indexes[h]) <= known}

    @cached_property
    def terms(self) -> Share:
        """The first share that can be parsed, for the fields that are the same in all."""
        return next(filter(None, map(Share.of, self.indexes.values())), Share())

    @property
    def head(self) -> Record | None:
        """The index of the first host, which represents the save."""
        return next(iter(self.indexes.values()), None)

    @property
    def digest(self) -> Digest:
        return self.head.digest if self.head else b""

    def allows(self, user: int) -> bool:
        """Whether a user may access each of its shares."""
        return all(share.allows(user) for share in self.shares.values())

    @property
    def first_meta(self) -> Meta:
        """The metadata of the first host's index, if that is known."""
        return self.indexes[0].meta if 0 in self.indexes else ()

    @property
    def trained(self) -> int:
        """The saves of its series since the training last started from nothing."""
        return number_in(self.first_meta, TRAINED, 0)

    @property
    def job_ms(self) -> int:
        """When its job first saved in its series, or 0 if an older release wrote it."""
        return number_in(self.first_meta, JOB_MS, 0)

    @property
    def job_saves(self) -> int:
        """The saves that its job has made in its series. For an older release, those of the whole training."""
        return number_in(self.first_meta, JOB_SAVES) or self.trained

    @property
    def stated_cause(self) -> str:
        """The regression that the first host saw when its job began, if any."""
        return text_in(self.first_meta, CAUSE)

    @cached_property
    def stated_generation(self) -> int:
        """The generation in the first host's index, or 0."""
        stated = number_in(self.first_meta, GENERATION, 0)
        return stated if 0 < stated <= GENERATION_MAX else 0

    @property
    def generation(self) -> int:
        return self.assigned_generation or self.stated_generation

    @cached_property
    def first_stamp(self) -> int:
        return min(record.hlc for record in self.known.values())

    @cached_property
    def time_ms(self) -> int:
        """The save time of the earliest host, because another may have been late."""
        return stamp_ms(min(map(saved_stamp, self.indexes.values()), default=self.first_stamp))

    @property
    def order(self) -> tuple[int, int, int, str]:
        """The sort key among the saves of a run."""
        return self.generation, self.time_ms, self.first_stamp, self.epoch

    @cached_property
    def missing_ranks(self) -> Numbers:
        have = Numbers.union(share.rank_numbers for share in self.shares.values()).ranges
        edges = zip((-1, *(last for _, last in have)), (*(first for first, _ in have), self.terms.world), strict=True)
        return Numbers.merged((before + 1, after - 1) for before, after in edges if after - before > 1)

    @cached_property
    def lacks(self) -> str:
        """Why the save is not whole, as text to follow "is incomplete: ", or ""."""
        shares, terms = self.shares.values(), self.terms
        if not terms.world:
            return "no host has finished its share"
        if any((share.job, share.hosts, share.world) != (terms.job, terms.hosts, terms.world) for share in shares):
            return "its shares belong to different jobs"
        if self.missing_ranks:
            return f"{ranks_text(self.missing_ranks)} of {terms.world} {_verb(self.missing_ranks)} missing"
        if len(shares) != terms.hosts or sum(len(share.rank_numbers) for share in shares) != terms.world:
            return "its hosts disagree about their ranks"
        if sum(share.listed - share.present for share in shares) % SUM_MODULUS:
            return "the files of its hosts are not those that its metadata lists"
        slack_ms = min((share.slack_ms for share in shares if share.slack_ms), default=0)
        if slack_ms and max(share.began_ms for share in shares) > min(share.saved_ms for share in shares) + slack_ms:
            return "its hosts saved at different times; check their clocks"
        return ""

    @property
    def is_whole(self) -> bool:
        return not self.lacks

    @cached_property
    def is_announced(self) -> bool:
        """Whether the save is whole on its hosts. Other nodes learn of a guest's part only once it is uploaded."""
        return self.is_whole or replace(self, trusts_indexes=True).is_whole

    def records_of(self, host: int) -> list[Record]:
        """Return the parts of a host in `shares`, followed by its index."""
        return [*(self.known[number] for number in needed_numbers(self.indexes[host])), self.indexes[host]]

    @cached_property
    def records(self) -> list[Record]:
        """The parts and indexes of all `shares`, ending in the first host's index."""
        return [record for host in reversed(self.shares) for record in self.records_of(host)]

    @property
    def size(self) -> int:
        """The bytes of all hosts' files. A part that several hosts have counts once."""
        parts = [record for record in self.records if not is_index(record.name)]
        repeated = size_of_all(parts) - distinct_bytes(parts)
        return max(0, size_of_all(self.shares.values()) - repeated)


def ranks_text(ranks: Numbers) -> str:
    """Return text such as "ranks 2, 8-15"."""
    named = [f"{first}-{last}" if first < last else str(first) for first, last in ranks.ranges[:RANGES_NAMED_MAX]]
    more = " and others" * (len(ranks.ranges) > RANGES_NAMED_MAX)
    return f"{'rank' if len(ranks) == 1 else 'ranks'} {', '.join(named)}{more}"


def _verb(ranks: Numbers) -> str:
    return "is" if len(ranks) == 1 else "are"
