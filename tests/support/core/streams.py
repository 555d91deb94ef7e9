"""Writes a stream in one core, and builds the records of a peer's stream."""

from dataclasses import replace
from random import Random

from protocol import effects as f
from protocol.composites import Position, index_name, part_name, retirement_name
from protocol.fleet import Host
from protocol.streams.writer import EpochWriter
from tests.support.core.cores import NOW, Bench, digest, fleet, holding, only, private, record

STREAM = "watch/run7"
THEIRS = "00000000000000be"


def newest(count):
    return lambda snapshots: snapshots[:count]


class Writing:
    """The node alpha with a writer. Contents are numbers."""

    def __init__(self, bench=None, parent=None):
        hosts = fleet(Host("gamma", address="gamma:7946", issuer=True))
        self.bench = bench or Bench(of=hosts).boot().connect("gamma", "delta")
        self.view = self.bench.core.streams
        self.writer = EpochWriter(self.view, STREAM, Random(1), parent)

    def post(self, event):
        self.bench.now_ms += 1
        (answer,) = only(self.bench.done(replace(event, request=1)), f.Answer)
        assert not answer.error
        return answer.record

    def content(self, number):
        return digest(number), digest(number + 1_000_000), 1_000 + number, f.PrivateCopy(private(number))

    def add(self, number, disposable=False):
        return self.post(self.writer.add(*self.content(number), disposable))

    def commit(self, number, *parts):
        needs = [digest(part) for part in parts]
        for event in self.writer.prepare(needs):
            self.post(event)
        index = self.post(self.writer.index(*self.content(number), needs))
        self.writer.committed(index)
        return index

    def replicate(self, *records):
        for each in records:
            for peer in ("gamma", "delta"):
                self.bench.receipt(peer, each)

    def save(self, number, *parts):
        for part in parts:
            if not self.writer.reuse(digest(part)):
                self.replicate(self.add(part))
        index = self.commit(number, *parts)
        self.replicate(*[each for each in self.view.whole(index) if each.key in self.bench.core.backlog.open])
        assert self.view.is_durable(index)
        return index

    def apply(self, events):
        for event in events:
            self.post(event)
        self.bench.tick()

    def contents(self):
        known = [r for kind in ("spore-part", "spore-index") for r in self.bench.catalog.below(kind, 10_000)]
        return sorted(each.size - 1_000 for each in known)


def on_ephemeral_node():
    hosts = fleet(Host("alpha", address="alpha:7946", ephemeral=True))
    return Writing(Bench(of=hosts).boot().connect("gamma", "delta"))


def their_part(number, content):
    return record(part_name(STREAM, Position(THEIRS, number)), content)


def their_index(number, content, needs):
    return record(index_name(STREAM, Position(THEIRS, number)), content, at_ms=NOW + number, meta=(("needs", needs),))


def retirement(stated, author="beta", at_ms=NOW + 100):
    return record(retirement_name(STREAM, THEIRS), 0, origin=author, at_ms=at_ms, meta=stated.meta())


def after_beta():
    """Return alpha after beta has written the snapshots 101 (part 1) and 102 (parts 1 and 2), and the last index."""
    bench = Bench().boot().connect("gamma", "delta")
    records = [their_part(0, 1), their_index(1, 101, "0"), their_part(2, 2), their_index(3, 102, "0 2")]
    bench.told("gamma", *records, *(holding(node, n) for node in ("gamma", "delta") for n in (1, 2, 101, 102)))
    return bench, records[-1]


def unsent_snapshots(count):
    """Return alpha and its snapshots 101, 102 and so on, which have one part each and no copies."""
    alpha, indexes = Writing(), []
    for step in range(1, count + 1):
        alpha.add(step)
        indexes.append(alpha.commit(100 + step, step))
    return alpha, indexes
