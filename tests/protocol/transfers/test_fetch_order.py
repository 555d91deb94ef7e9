"""A backlog of a broadcast kind arrives newest first, and nothing else starves."""

from collections.abc import Iterable
from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS
from protocol.fleet import DEFAULT_KINDS, Host, Kind
from protocol.names import folder_name
from protocol.transfers.fetch_order import HEAD_START_MS
from protocol.transfers.inbound import EXAMINED_MAX
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import MODIFIED, Record
from tests.support.core.cores import NOW, Bench, fleet, holding, offers, only, record, sent

LARGE = SMALL_BYTES + 1
YESTERDAY = NOW - 86_400_000
KINDS = (*DEFAULT_KINDS, Kind("data", roles=("worker",)), Kind("book", strategy="broadcast"))


def model(step: int, size: int = LARGE, kind: str = "model") -> Record:
    return replace(record(f"{kind}/models/step-{step}.pth", step, at_ms=YESTERDAY + step), size=size)


def number(digest: bytes) -> int:
    return int.from_bytes(digest[:4], "big")


def player(*hosts: Host) -> Bench:
    return Bench(of=fleet(*hosts, kinds=KINDS)).boot().connect("beta", "gamma", "delta", "epsilon")


def announce(alpha: Bench, records: Iterable[Record]) -> None:
    by_name = sorted(records, key=lambda each: each.name)
    alpha.told("beta", *by_name, *(holding("beta", number(each.digest)) for each in by_name))


def started(alpha: Bench) -> list[int]:
    return [number(item.record.digest) for each in only(alpha.effects, f.Reserve) for item in each.parcels]


def requested(alpha: Bench) -> list[list[int]]:
    return [list(map(number, ask.digests)) for _, ask in sent(alpha.effects, m.UploadRequest)]


def finish_one(alpha: Bench) -> None:
    """Complete the download that has run the longest."""
    incoming = next(iter(alpha.core.inbound.incoming.values()))
    (publish,) = only(alpha.done(e.Arrived("alpha", incoming.transfer, tuple(incoming.offered))), f.Publish)
    alpha.done(e.Published(publish.op, tuple((item.record, alpha.published_at(item)) for item in publish.items)))


@pytest.mark.parametrize(("size", "address"), [(LARGE, "alpha:7946"), (LARGE, None), (1_000, None)])
def test_a_backlog_is_downloaded_newest_first_and_without_pauses(size: int, address: str | None) -> None:
    alpha = player(Host("alpha", address=address))
    announce(alpha, (model(step, size) for step in range(1, 31)))
    while alpha.core.inbound.incoming:
        finish_one(alpha)
    assert started(alpha) == list(range(30, 0, -1))


def test_the_newest_has_the_link_to_itself_unless_it_stalls() -> None:
    alpha = player()
    announce(alpha, map(model, range(1, 31)))
    alpha.tick()
    assert started(alpha) == [30]
    alpha.tick(HEAD_START_MS)
    assert started(alpha) == [30, 29, 28]


def test_a_model_that_is_published_during_the_catch_up_starts_at_once() -> None:
    alpha = Bench().boot().connect("beta")  # so that alpha is a target of every push
    announce(alpha, map(model, range(1, 31)))
    finish_one(alpha)
    announce(alpha, [replace(model(31), hlc=NOW << COUNTER_BITS)])
    assert started(alpha) == [30, 29, 28, 27, 31]


@pytest.mark.costly
def test_older_models_and_other_kinds_arrive_while_new_models_come_faster_than_the_link() -> None:
    alpha = player()
    others = [model(step, kind="data" if step % 2 else "book") for step in range(11, 21)]
    announce(alpha, [*map(model, range(1, 11)), *others])
    for step in range(100, 220, 2):
        announce(alpha, [model(step), model(step + 1)])
        finish_one(alpha)
        alpha.tick(100)
    assert set(started(alpha)) >= set(range(1, 21))
    assert max(started(alpha)) >= 216


@pytest.mark.costly
def test_the_first_batch_of_small_files_is_short_and_has_the_newest_of_a_long_queue() -> None:
    alpha = player()
    steps = range(10_000, 10_000 + 2 * EXAMINED_MAX)
    announce(alpha, (model(step, SMALL_BYTES) for step in steps))
    alpha.tick()
    assert requested(alpha) == [list(steps[:-9:-1])]


def test_a_holder_behind_nat_is_not_asked_for_all_large_files_at_once() -> None:
    alpha = Bench(of=fleet(Host("beta"))).boot().connect("beta", address="")
    announce(alpha, map(model, range(1, 31)))
    alpha.tick(HEAD_START_MS)
    assert requested(alpha) == [[30], [29, 28]]


def test_a_newest_model_without_a_holder_delays_no_other() -> None:
    alpha = player()
    alpha.told("beta", model(3))
    announce(alpha, [model(1), model(2)])
    assert started(alpha) == [2]


def test_a_directory_ranks_by_its_modification_time_and_not_by_its_name_or_its_ingestion() -> None:
    alpha = player()
    older = replace(model(2), meta=((MODIFIED, (YESTERDAY - 1_000) * 1_000_000),))
    announce(alpha, [replace(each, name=folder_name(each.name)) for each in (model(1), older)])
    assert started(alpha) == [1]


def test_an_origin_offers_a_returning_holder_the_newest_model_first() -> None:
    alpha = Bench().boot()
    models = [alpha.accepted(f"model/models/step-{step}.pth", step) for step in range(1, 6)]
    alpha.connect("beta")
    assert offers(alpha.effects) == [("beta", tuple(reversed(models)))]
