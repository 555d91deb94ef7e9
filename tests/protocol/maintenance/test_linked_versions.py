"""A large version from the root gets a copy in the background, and the copies never fill the writer's disk."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol.fleet import DEFAULT_KINDS, Routing
from protocol.holds import version_hold
from protocol.streams import holding
from tests.support.core.cores import Bench, fleet, offered_to, only, place, private
from tests.support.core.eviction import unlinked
from tests.support.core.held_copies import SIZE, copied, link

NAME = "model/best.pth"
AMPLE = 100 * SIZE
LATER_MS = 2_000  # a fast upload has finished by then


def file(number):
    return replace(place("best.pth", number), size=SIZE)


def save(alpha, number):
    put = replace(alpha.put(NAME, number, source=f.Referenced(link(number))), size=SIZE, place=file(number))
    return only(alpha.done(put), f.Log)[0].entry.record


def measure(alpha, free_bytes=AMPLE, files=(), is_space_known=True):
    return alpha.done(e.VolumeMeasured(1, free_bytes, 0, tuple(files), is_space_known=is_space_known))


def copy_of(number):
    return replace(private(number), size=SIZE, inode=1_000 + number)


def finish(alpha, effects, number):
    (publish,) = only(effects, f.Publish)
    alpha.done(e.Published(publish.op, ((publish.items[0].record, copy_of(number)),)))


def overwrite(alpha, number):
    return [each for gone in (file(number), link(number)) for each in alpha.done(e.Withdrawn(gone, "it was changed"))]


def with_copy(alpha, number):
    made = save(alpha, number)
    alpha.tick(LATER_MS)
    finish(alpha, measure(alpha), number)
    return made


def test_the_copy_waits_for_a_fast_upload_and_then_survives_an_overwrite():
    alpha = Bench().boot().connect("beta", "gamma")
    made = save(alpha, 1)
    assert len(offered_to(alpha, made)) == 2
    assert copied(measure(alpha)) == []
    alpha.tick(LATER_MS)
    out = measure(alpha)
    assert copied(out + measure(alpha)) == [made]
    finish(alpha, out, 1)
    assert only(overwrite(alpha, 1), f.Report, f.Release) == []
    assert made.key in alpha.core.backlog.open


@pytest.mark.parametrize("is_overwritten", [False, True])
def test_nothing_of_a_durable_version_stays_in_the_store(is_overwritten):
    alpha = Bench().boot().connect("beta", "gamma")
    made = with_copy(alpha, 1)
    if is_overwritten:
        overwrite(alpha, 1)
        save(alpha, 2)
    out = alpha.receipt("beta", made) + alpha.receipt("gamma", made)
    assert copy_of(1).path in unlinked(out)
    assert list(alpha.catalog.places(made.digest)) == [file(1)] * (not is_overwritten)


@pytest.mark.parametrize(("free_saves", "is_copied"), [(2.0, False), (2.2, True)])
def test_after_a_loss_the_copy_is_made_at_once_if_the_next_save_fits(free_saves, is_copied):
    alpha = Bench().boot()
    save(alpha, 1)
    overwrite(alpha, 1)
    made = save(alpha, 2)
    assert copied(measure(alpha, int(free_saves * SIZE))) == [made] * is_copied


@pytest.mark.parametrize("facts", [{"free_bytes": 4 * SIZE}, {"is_space_known": False}])
def test_a_file_that_may_never_be_overwritten_takes_no_scarce_space(facts):
    alpha = Bench().boot()
    save(alpha, 1)
    alpha.tick(LATER_MS)
    assert copied(measure(alpha, **facts)) == []


@pytest.mark.parametrize("is_replaced", [False, True], ids=["full", "replaced"])
def test_a_copy_gives_way_and_its_link_stays(is_replaced):
    alpha = Bench().boot()
    made = with_copy(alpha, 1)
    assert unlinked(measure(alpha)) == []
    if is_replaced:
        alpha.done(e.Withdrawn(file(1), "it was replaced"))
    out = measure(alpha, files=[link(1)]) if is_replaced else measure(alpha, 2 * SIZE)
    assert unlinked(out) == [copy_of(1).path]
    alpha.done(e.Withdrawn(copy_of(1), "it gave way"))
    assert copied(measure(alpha)) == []
    assert made.key in alpha.core.backlog.open


def test_the_only_file_of_a_version_never_gives_way():
    alpha = Bench().boot()
    with_copy(alpha, 1)
    overwrite(alpha, 1)
    assert unlinked(measure(alpha, 0, [copy_of(1)])) == []


@pytest.mark.parametrize(
    "settings",
    [
        {"routing": Routing().with_stated({"copy_max_bytes": Routing().copy_max_bytes})},
        {"kinds": tuple(replace(kind, copy_max_bytes=SIZE - 1) for kind in DEFAULT_KINDS)},
    ],
)
def test_the_users_own_limit_holds(settings):
    alpha = Bench(of=fleet(**settings)).boot()
    save(alpha, 1)
    alpha.tick(LATER_MS)
    assert copied(measure(alpha)) == []


@pytest.mark.parametrize("exempt", ["", "offered", "held"])
def test_unsent_versions_beyond_the_kinds_number_are_dropped(exempt):
    alpha = Bench().boot().connect(*["beta", "gamma"] * (exempt == "offered"))
    saves = [save(alpha, number) for number in range(1, 8)]
    if exempt == "held":
        alpha.done(holding.declared(version_hold(saves[0])))
    for _ in saves:
        measure(alpha, SIZE)
    kept = [pending.record for pending in alpha.core.backlog.open.values()]
    assert kept == saves[: bool(exempt)] + saves[-3:]
    assert [record for record in saves if alpha.catalog.places(record.digest)] == kept
