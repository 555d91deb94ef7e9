"""Holds a large version in one core, and completes its private copy."""

from dataclasses import replace

from protocol import effects as f
from protocol import events as e
from protocol.fleet import Host
from protocol.holds import INPUT_LABEL
from protocol.names import held_path
from protocol.streams import holding
from tests.support.core.cores import Bench, digest, fleet, only, private
from tests.support.core.streams import Writing

SIZE = 100 << 20


def alone(address="alpha:7946") -> Writing:
    return Writing(Bench(of=replace(fleet(), hosts={"alpha": Host("alpha", address=address)})).boot())


def link(number):
    return replace(private(number), path=held_path(digest(number), "alpha", 1), size=SIZE)


def add_large(writing, number, is_link=True):
    source = f.Referenced(link(number)) if is_link else f.PrivateCopy(replace(private(number), size=SIZE))
    return writing.post(writing.writer.add(digest(number), digest(number), SIZE, source, disposable=True))


def copied(effects):
    return [item.record for publish in only(effects, f.Publish) for item in publish.items if item.path is None]


def hold(bench, index):
    return bench.done(holding.declared(holding.user_hold(index, INPUT_LABEL)))


def finish_copy(bench, effects, number):
    (publish,) = only(effects, f.Publish)
    return bench.done(e.Published(publish.op, ((publish.items[0].record, private(number)),)))
