"""Of one name's large versions, the one that has begun finishes, and then the newest goes."""

from dataclasses import replace

from protocol import effects as f
from protocol import events as e
from protocol.streams.upload_order import turns
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import NO_DIGEST, State
from tests.support.core.cores import NOW, Bench, holding, large, offered_to, only

NAME = "model/models/best.pth"


def save(alpha, number, name=NAME, **facts):
    put = replace(alpha.put(name, number, watched=False, **facts), size=SMALL_BYTES + 1)
    return only(alpha.done(put), f.Log)[0].entry.record


def writer():
    return Bench().boot().connect("beta", "gamma")


def offered(alpha, records):
    return [sorted(offered_to(alpha, record)) for record in records]


def test_the_newest_follows_the_version_that_has_begun():
    alpha = writer()
    saves = [save(alpha, number) for number in (1, 2, 3)]
    assert offered(alpha, saves) == [["beta", "gamma"], [], []]
    alpha.receipt("beta", saves[0])
    assert offered(alpha, saves[1:]) == [[], ["beta"]]  # gamma is slower, and delays nobody else
    saves.append(save(alpha, 4))
    alpha.receipt("gamma", saves[0])
    assert offered(alpha, saves[1:]) == [[], ["beta", "gamma"], []]  # both get the same one, which becomes durable
    for record in (saves[2], saves[3]):
        alpha.receipt("beta", record)
        alpha.receipt("gamma", record)
    assert offered(alpha, saves) == [["beta", "gamma"]] * 4


def test_other_names_do_not_wait():
    alpha = writer()
    save(alpha, 1)
    save(alpha, 2)
    assert offered(alpha, [save(alpha, 3, "model/models/other.pth")]) == [["beta", "gamma"]]


def test_a_version_that_a_request_waits_for_is_not_overtaken():
    alpha = writer()
    saves = [save(alpha, 1), save(alpha, 2, request=9, wait_copies=2), save(alpha, 3)]
    alpha.receipt("beta", saves[0])
    assert offered(alpha, saves[1:]) == [["beta"], []]


def test_a_flush_begins_with_the_newest():
    alpha = writer()
    saves = [save(alpha, number) for number in (1, 2, 3)]
    assert [turns(alpha.core.streams)[record.key] for record in saves] == [2, 1, 0]


def test_a_version_that_was_deleted_during_its_download_gets_no_path():
    alpha = writer()
    made = large(NAME, 1, at_ms=NOW - 60_000)
    alpha.told("beta", made, holding("beta", 1))
    (incoming,) = alpha.core.inbound.incoming.values()
    alpha.told("beta", replace(made, hlc=made.hlc + 1, state=State.DELETED, digest=NO_DIGEST, size=0))
    (publish,) = only(alpha.done(e.Arrived("alpha", incoming.transfer, (made,))), f.Publish)
    assert [item.path for item in publish.items] == [None]


def test_a_consumer_downloads_one_version_at_a_time_and_delivers_each():
    alpha = writer()
    saves = [large(NAME, number, at_ms=NOW - 60_000 + number) for number in range(1, 6)]
    alpha.told("beta", saves[0], holding("beta", 1))
    alpha.told("beta", *saves[1:], *(holding("beta", number) for number in range(2, 6)))
    delivered = []
    for _ in range(3):
        alpha.tick()
        (incoming,) = alpha.core.inbound.incoming.values()
        (publish,) = only(alpha.done(e.Arrived("alpha", incoming.transfer, tuple(incoming.offered))), f.Publish)
        (item,) = publish.items
        delivered.append((saves.index(item.record), item.path))
        alpha.done(e.Published(publish.op, ((item.record, alpha.published_at(item)),)))
    assert delivered == [(0, "models/best.pth"), (4, "models/best.pth"), (3, None)]
