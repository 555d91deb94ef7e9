"""The last state that a replaced machine wrote of a per-node file gets one copy, which the trainers want."""

import time
from dataclasses import replace
from random import Random

import pytest

from protocol import events as e
from protocol.clock import utc_label
from protocol.composites import NEEDS, Position, index_name
from protocol.effects import Publish
from protocol.fleet import Host, Kind
from protocol.names import called, check_name, name_apart
from protocol.retention import rewrites
from protocol.retention.keeping import HOUR_MS
from protocol.retention.live_retention import STEADY_MARK, LivePolicy
from protocol.retention.predecessors import is_kept, retire_history, thin_departed
from protocol.retention.survivors import Standing, is_covered, judge, version_for
from protocol.retention.versions.conflicts import SUCCESSOR_MS, UNTIL, set_apart
from protocol.retention.versions.lineage import (
    LINEAGE,
    NOTE,
    SESSION,
    STORE,
    UNSEEN,
    UNSEEN_MAX,
    kept_label,
    lineage_of,
    states_of,
)
from protocol.streams import pruning
from protocol.streams.writer import EpochWriter
from protocol.values import MODIFIED, SNAPSHOT_MARK, STREAMED_MARK, USED, Holding, Record, State
from tests.support.core.cores import Bench, fleet, member, only, place, record, store_of

FLEET = fleet(
    Host("alpha", address="alpha:7946", role="training"),
    kinds=(Kind("game", namespace="node", roles=("training",), versions=2),),
)
NAME = "game/beta/x.db"
FORMS = ("file", "database", "snapshot")


def machine(store: str, seconds: int = 0, disk: tuple[Record, ...] = ()) -> Bench:
    """Start a machine under the name beta."""
    bench = Bench("beta", FLEET, store_of(store)).has(*disk)
    bench.now_ms += seconds * 1_000
    return bench.boot(last_hlc=max((each.hlc for each in disk), default=0)).connect("alpha", "gamma")


def write(bench: Bench, form: str, number: int) -> Record:
    bench.now_ms += 10
    if form != "snapshot":
        return bench.accepted(NAME, number, watched=False, meta=(SNAPSHOT_MARK,) * (form == "database"))
    name = index_name(NAME, Position(f"{bench.now_ms // 1000:016x}", number))
    return bench.accepted(name, number, watched=False, meta=(("pages", "sqlite"), (NEEDS, "")))


def copies(state: Record) -> list[Holding]:
    return [Holding(node, store_of(node), state.digest, state.hlc) for node in ("alpha", "gamma")]


def trainer(*states: Record, half_sent: tuple[Record, ...] = ()) -> Bench:
    alpha = Bench(of=FLEET).boot().connect("gamma", "delta")
    for state in states:
        if state not in half_sent:
            alpha.has(*copies(state))
        alpha.told("gamma", state)
        alpha.tick()
    for _ in range(3):
        alpha.tick(10_000)
    return alpha


def kept(bench: Bench) -> list[Record]:
    """Return the newest state of each copy."""
    names = {called(name) for name in bench.catalog.tables.names if called(name).startswith(f"{NAME}~")}
    return [state for name in sorted(names) for state in states_of(bench.core.ctx, name)[:1]]


def keeps(bench: Bench, *states: Record) -> bool:
    return [copy.digest for copy in kept(bench)] == [state.digest for state in states]


@pytest.mark.parametrize("seed", range(30))
def test_holders_keep_one_copy_of_each_predecessor_in_any_order_of_arrival(seed: int) -> None:
    random = Random(seed)
    lives = []
    for life in range(random.randint(2, 12)):
        beta = machine(random.choice(("image", f"{life}-new")), life)
        lives.append([write(beta, random.choice(FORMS), 10 * life + n + 1) for n in range(random.randint(1, 4))])
    states = [state for life in lives for state in life]
    if seed % 2:
        random.shuffle(states)
    alpha = trainer(*states)
    assert keeps(alpha, *(life[-1] for life in lives[:-1]))
    for copy in kept(alpha):
        assert alpha.core.policy.wants(copy)
        assert alpha.core.policy.plain_path(copy) == f"peers/beta/x~{kept_label(copy)}.db"


@pytest.mark.parametrize("form", FORMS)
def test_a_successor_records_the_same_copy_as_a_holder_with_its_first_state(form: str) -> None:
    old = write(machine("old"), form, 1)
    beta = machine("new", 5)
    beta.told("alpha", old, *copies(old))
    new = write(beta, form, 2)
    assert keeps(beta, old)
    assert kept(beta) == kept(trainer(old, new))


@pytest.mark.parametrize("form", FORMS)
def test_a_half_sent_state_does_not_hide_the_one_before_it_and_is_kept_if_it_arrives(form: str) -> None:
    beta = machine("old")
    stored, last = write(beta, form, 1), write(beta, form, 2)
    successor = machine("new", 5)
    successor.told("alpha", stored, last, *copies(stored))
    new = write(successor, form, 3)
    alpha = trainer(stored, last, new, half_sent=(last,))
    assert keeps(successor, stored)
    assert keeps(alpha, stored)
    alpha.has(*copies(last)).core.ctx.catalog.forget()
    alpha.tick(60_000)
    assert keeps(alpha, last)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_a_restored_machine_does_not_continue_what_it_has_only_heard_of(form: str, restarts: bool) -> None:
    beta = machine("old")
    imaged, lost = write(beta, form, 1), write(beta, form, 2)
    beta = machine("old", 5, (imaged,))
    beta.told("alpha", lost, *copies(lost))
    if restarts:
        beta = machine("old", 9, tuple(beta.catalog.tables.records.values()))
    assert keeps(trainer(imaged, lost, write(beta, form, 3)), lost)


@pytest.mark.parametrize("played_on", [False, True])
def test_identical_content_continues_that_version_and_no_later_one(played_on: bool) -> None:
    beta = machine("old")
    old = [write(beta, "snapshot", 1), write(beta, "database", 2)]
    later = [write(beta, "snapshot", 3)] * played_on
    beta = machine("new", 5)
    beta.told("alpha", *old, *later)
    beta.done(beta.put(NAME, 2, watched=False))
    assert keeps(trainer(*old, *later, write(beta, "snapshot", 4)), *later)


SHARED = "file/x.db"


def twins() -> tuple[Record, Record]:
    """Return the first snapshots of two hosts whose agents started in the same second, with the same store id."""
    states = []
    for number, node in enumerate(("beta", "zeta"), 1):
        bench = Bench(node, FLEET, store_of("image")).boot()
        bench.now_ms += 1_000 * number
        name = index_name(SHARED, Position(f"{number:016x}", number))
        states.append(bench.accepted(name, number, watched=False, meta=(("pages", "sqlite"), (NEEDS, ""))))
    first, second = states
    assert kept_label(first) == kept_label(second)
    return first, second


def holder_of(*states: Record) -> Bench:
    alpha = Bench(of=FLEET).boot().connect("gamma").connect("beta", "zeta", store=store_of("image"))
    for state in states:
        alpha.has(*copies(state)).told("gamma", state)
        for _ in range(3):
            alpha.tick(10_000)
    return alpha


def newest_digests(bench: Bench) -> list[bytes]:
    """Return the content of each file that a reader of `SHARED` and its copies finds."""
    names = {called(name) for name in bench.catalog.tables.names if called(name).startswith(SHARED)}
    return sorted(states_of(bench.core.ctx, name)[0].digest for name in names)


@pytest.mark.parametrize("is_reversed", [False, True])
def test_hosts_with_the_same_session_both_keep_their_last_state(is_reversed: bool) -> None:
    states = twins()
    alpha = holder_of(*(reversed(states) if is_reversed else states))
    assert newest_digests(alpha) == [state.digest for state in states]


def test_hosts_with_the_same_session_both_keep_their_last_state_beside_a_successors() -> None:
    successor = machine("image", 5)
    name = index_name(SHARED, Position(f"{3:016x}", 3))
    states = (*twins(), successor.accepted(name, 3, watched=False, meta=(("pages", "sqlite"), (NEEDS, ""))))
    assert newest_digests(holder_of(*states)) == [state.digest for state in states]


def test_the_copy_of_another_host_with_the_same_session_does_not_keep_a_state() -> None:
    first, second = twins()
    others = set_apart(replace(second, name=SHARED), kept_label(second))
    alpha = holder_of().has(first, others, *copies(others))
    view = alpha.core.streams
    assert not is_kept(view, first)
    assert judge(view, SHARED, first.hlc, is_wanted=True) is Standing.ONLY_COPY


def test_an_upgrade_and_restarts_keep_no_copy() -> None:
    meta = ((NEEDS, ""), ("pages", "sqlite"), (STORE, store_of("old").hex()[:8]))
    made = [record(index_name(NAME, Position("0" * 16, 0)), 99, meta=meta)]
    assert keeps(trainer(*made, write(machine("new", 5), "database", 1)), *made)
    for number in range(1, UNSEEN_MAX + 5):
        made.append(write(machine("old", number, tuple(made)), FORMS[number % 3], number))
    assert keeps(trainer(*made))


def test_a_stream_that_replaces_the_whole_versions_does_not_delete_a_predecessors() -> None:
    old = write(machine("old"), "file", 1)
    beta = machine("new", 5, (old,))
    write(beta, "snapshot", 2)
    beta.done(e.Remove(1, NAME, superseded=True))
    assert keeps(trainer(old, beta.catalog.versions(NAME)[0]), old)


def test_the_pre_existing_databases_of_two_machines_are_two_records() -> None:
    machines = (machine("old"), machine("new", 1))
    meta = ((MODIFIED, 1_700_000_000 * 10**9),)  # both are from one image
    first, second = (each.accepted(NAME, 1, watched=False, known=False, meta=meta) for each in machines)
    assert first.key != second.key


@pytest.mark.parametrize("store", ["old", "another"])
@pytest.mark.parametrize("offset", [-1, 1])
def test_an_older_releases_version_and_snapshot_are_both_kept(offset: int, store: str) -> None:
    """One store id proves nothing, because two machines may have started from one image."""
    whole = record(NAME, 1)
    whole = replace(whole, meta=((LINEAGE, lineage_of(store_of("old"))), SNAPSHOT_MARK, (UNSEEN, f"0-{whole.hlc}")))
    meta = ((NEEDS, ""), ("pages", "sqlite"), (STORE, store_of(store).hex()[:8]))
    index = replace(record(index_name(NAME, Position("0" * 16, 0)), 2, meta=meta), hlc=whole.hlc + offset)
    written = Holding("beta", store_of("old"), whole.digest, whole.hlc)
    beta = machine("new", 5)
    beta.has(written, written._replace(store=store_of("new")))  # a repair has sent the version to the successor
    beta.told("alpha", whole, index, *copies(whole), *copies(index))
    new = write(beta, "database", 3)
    alpha = trainer(whole, index)
    alpha.told("gamma", written, new)
    for _ in range(20):
        alpha.tick(10_000)
    expected = {whole.hlc, index.hlc}
    assert {copy.hlc for copy in kept(alpha) if alpha.core.policy.wants(copy)} == expected


def test_a_deleted_copy_does_not_return() -> None:
    old, new = write(machine("old"), "snapshot", 1), write(machine("new", 5), "snapshot", 2)
    alpha = trainer(old, new)
    for event in pruning.delete_stream(alpha.core.streams, called(kept(alpha)[0].name)):
        alpha.done(event)
    alpha.tick()
    alpha.told("gamma", write(machine("new", 9, (new,)), "snapshot", 3))
    alpha.tick()
    assert keeps(alpha)


def test_a_predecessors_history_is_thinned_and_ends_after_a_day_while_its_copy_stays() -> None:
    beta = machine("old")
    first, last = write(beta, "snapshot", 1), write(beta, "snapshot", 2)
    new = write(machine("new", 5 * 3600), "snapshot", 3)
    alpha = trainer(first, last, new)
    for hours, left in ((26, [new, last]), (4, [new])):
        alpha.tick(hours * HOUR_MS)
        alpha.compares("gamma", "delta")
        for event in retire_history(alpha.core.streams, NAME, LivePolicy()):
            alpha.done(event)
        alpha.tick()
        assert alpha.core.streams.snapshots(NAME) == left
        assert keeps(alpha, last)


def test_the_copy_after_a_reset_has_a_path_and_a_temporary_one_has_none() -> None:
    policy = trainer().core.policy
    copy = set_apart(record("game/beta/x.jsonl", 1), "20260301T143000Z")
    assert (policy.wants(copy), policy.wished_path(copy)) == (True, "peers/beta/x~20260301T143000Z.jsonl")
    temporary = replace(copy, meta=(*copy.meta, (UNTIL, 1)))
    assert (policy.wants(temporary), policy.wished_path(temporary)) == (False, None)


@pytest.mark.costly
def test_a_label_is_a_utc_time_and_gives_a_valid_name_whatever_a_record_states() -> None:
    random = Random(0)
    for _ in range(300):
        seconds = random.randrange(1 << 33)
        assert utc_label(seconds) == time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(seconds))
        session = list(f"{utc_label(seconds)}-0123abcd")
        session[random.randrange(len(session))] = random.choice(("/../", "\n", "7", "", "é" * 200))
        label = kept_label(record(NAME, 1, meta=((SESSION, "".join(session)),)))
        assert check_name(name_apart(NAME, label)).count("/") == NAME.count("/")


@pytest.mark.parametrize("played_on", [False, True])
@pytest.mark.parametrize("form", FORMS)
def test_a_state_whose_replica_was_deleted_does_not_return_as_a_copy(form: str, played_on: bool) -> None:
    beta = machine("old")
    old = [write(beta, form, number) for number in range(1, 2 + played_on)]
    alpha = trainer(*old)
    alpha.done(e.ReplicaDeleted(NAME, old[0].hlc))
    alpha.told("gamma", write(machine("new", 5), form, 3))
    alpha.tick()
    assert keeps(alpha, old[-1])
    assert alpha.core.policy.wants(kept(alpha)[0]) == played_on


def test_a_whole_version_continues_a_first_snapshot_that_is_still_being_committed() -> None:
    beta = machine("old")
    name = index_name(NAME, Position("0" * 16, 0))
    beta.handle(beta.put(name, 1, watched=False, meta=(("pages", "sqlite"), (NEEDS, ""))))
    write(beta, "database", 2)
    assert keeps(trainer(*states_of(beta.core.ctx, NAME)))


@pytest.mark.parametrize("is_root_lost", [False, True])
def test_a_predecessors_file_that_the_user_deletes_at_its_own_path_is_not_delivered(is_root_lost: bool) -> None:
    old = write(machine("old"), "file", 1)
    own_file = place("x.db", 1)
    trainers = fleet(Host("beta", address="beta:7946", role="training"), kinds=FLEET.kinds)
    beta = Bench("beta", trainers, store_of("new"))
    held = Holding("beta", store_of("old" if is_root_lost else "new"), old.digest, old.hlc)
    beta.has(old, held, *copies(old), places=[own_file]).boot().connect("alpha", "gamma")
    beta.done(e.Withdrawn(own_file, "the file was removed", vacated=True))
    assert beta.core.policy.places_here(old) == is_root_lost
    (publish,) = only(beta.done(e.Follow(1, NAME)), Publish)
    assert [item.path for item in publish.items] == ["x.db"]


def test_a_successor_whose_clock_is_behind_takes_another_snapshot() -> None:
    old = write(machine("old", 3600), "snapshot", 1)
    beta = machine("new")
    early = write(beta, "snapshot", 2)
    writer = EpochWriter(beta.core.streams, NAME, Random(0), early)
    assert writer.lost() == []
    beta.told("alpha", old, *copies(old))
    assert writer.lost() == [early.digest]
    writer.committed(write(beta, "snapshot", 3))
    assert writer.lost() == []
    assert states_of(beta.core.ctx, NAME)[0] == writer.head
    assert keeps(beta, old)


def test_an_outranked_successor_that_takes_no_other_snapshot_gets_a_copy() -> None:
    old = write(machine("old", 3600), "snapshot", 1)
    beta = machine("new")
    early = write(beta, "snapshot", 2)
    beta.told("alpha", old, *copies(old))
    beta.tick(1_000)
    beta.tick(SUCCESSOR_MS)
    assert keeps(beta, early)


def test_an_unchanged_file_of_a_restored_machine_does_not_outrank_its_later_states() -> None:
    beta = machine("old")
    imaged, lost = write(beta, "snapshot", 1), write(beta, "snapshot", 2)
    beta = machine("old", 5, (imaged,))
    beta.told("alpha", lost, *copies(imaged), *copies(lost))
    assert EpochWriter(beta.core.streams, NAME, Random(0), imaged).lost() == []


@pytest.mark.parametrize("form", ["database", "snapshot"])
def test_the_first_games_of_a_successor_whose_clock_is_behind_get_no_second_name(form: str) -> None:
    old = write(machine("old", 3600), form, 1)
    beta = machine("new")
    early = write(beta, form, 2)
    beta.told("alpha", old, *copies(old), *copies(early))
    for _ in range(3):
        beta.tick(10_000)
    write(beta, form, 3)
    beta.tick(SUCCESSOR_MS)
    assert keeps(beta, old)


@pytest.mark.parametrize("arrivals", ["old tick first second", "old first second"])
def test_a_holder_waits_for_the_member_row_of_a_successor_whose_clock_is_behind(arrivals: str) -> None:
    """A copy of the successor's first snapshots would deliver their games twice."""
    old = write(machine("old", 3600), "snapshot", 1)
    beta = machine("new")
    states = {"old": old, "first": write(beta, "snapshot", 2), "second": write(beta, "snapshot", 3)}
    alpha = Bench(of=FLEET).boot().connect("gamma", "delta")
    alpha.has(*(copy for state in states.values() for copy in copies(state)))
    for arrival in arrivals.split():
        if arrival == "tick":
            alpha.tick()
        else:
            alpha.told("gamma", states[arrival])
    alpha.tick()
    assert keeps(alpha)
    for _ in range(3):
        alpha.tick(10_000)
    assert keeps(alpha, states["second"])  # the successor has not appeared


@pytest.mark.parametrize("last_form", FORMS)
@pytest.mark.parametrize("first_form", FORMS)
def test_deleting_a_copy_does_not_cover_a_later_state_of_its_session(first_form: str, last_form: str) -> None:
    beta = machine("old")
    first, last = write(beta, first_form, 1), write(beta, last_form, 2)
    alpha = trainer(first, write(machine("new", 5), "snapshot", 3))
    name = called(kept(alpha)[0].name)
    for event in (e.Remove(1, name), *pruning.delete_stream(alpha.core.streams, name)):
        alpha.done(event)
    alpha.tick()
    assert keeps(alpha)
    alpha.has(*copies(last)).told("gamma", last)
    for _ in range(8):
        alpha.tick(10_000)
    assert keeps(alpha, last)


@pytest.mark.parametrize(
    ("ephemeral", "hours", "is_thinned"), [(True, 25, True), (True, 23, False), (False, 25, False)]
)
def test_holders_thin_a_departed_writers_history_and_keep_its_last_games(
    ephemeral: bool, hours: int, is_thinned: bool
) -> None:
    beta = machine("old")
    states = []
    for number, size in enumerate((10, 20, 30, 5, 6, 7, 8), 1):
        state = write(beta, "snapshot", number)
        states.append(replace(state, meta=(*state.meta, (USED, size), (NOTE, "rows") if number <= 2 else STEADY_MARK)))
    _, sampled, before_reset, _, _, durable, half_sent = states
    alpha = trainer(*states, half_sent=(half_sent,))
    alpha.told("gamma", member("beta", ephemeral=ephemeral))
    alpha.tick(hours * HOUR_MS)
    alpha.compares("gamma", "delta")
    for event in thin_departed(alpha.core.streams, NAME):
        alpha.done(event)
    alpha.tick()
    left = [half_sent, durable, before_reset, sampled] if is_thinned else states[::-1]
    assert alpha.core.streams.snapshots(NAME) == left
    assert not thin_departed(alpha.core.streams, NAME)


def test_thinning_keeps_the_snapshot_before_an_unchecked_reset_that_did_not_shrink_the_database() -> None:
    beta = machine("old")
    states = []
    for number, marks in enumerate(([(NOTE, "rows")], [STEADY_MARK], [STEADY_MARK], []), 1):
        state = write(beta, "snapshot", number)
        states.append(replace(state, meta=(*state.meta, (USED, number), *marks)))
    sampled, _, before_reset, last = states
    alpha = trainer(*states)
    alpha.told("gamma", member("beta", ephemeral=True))
    alpha.tick(25 * HOUR_MS)
    alpha.compares("gamma", "delta")
    for event in thin_departed(alpha.core.streams, NAME):
        alpha.done(event)
    alpha.tick()
    assert alpha.core.streams.snapshots(NAME) == [last, before_reset, sampled]


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_replica_that_outlived_all_stores_stays_until_its_own_state_is_stored(has_successor: bool) -> None:
    beta = machine("old")
    older, lost = write(beta, "snapshot", 1), write(beta, "snapshot", 2)
    successors = [write(machine("new", 5), "snapshot", 3)] * has_successor
    alpha = trainer(older, lost, *successors, half_sent=(lost,))
    alpha.has(Holding("gamma", store_of("deleted"), lost.digest, lost.hlc)).compares("gamma", "delta")
    view = alpha.core.streams
    assert judge(view, NAME, lost.hlc, is_wanted=True) is (Standing.IN_THE_WAY if successors else Standing.ONLY_COPY)
    assert not is_covered(view, lost)
    version = version_for(view, replace(lost, name=NAME, digest=bytes([9]) * 32))
    assert version.name == (name_apart(NAME, kept_label(lost)) if successors else NAME)
    alpha.has(*copies(version)).told("gamma", version)
    assert judge(view, NAME, lost.hlc, is_wanted=True) is Standing.REPLACEABLE
    assert is_covered(view, lost)


def test_an_adopted_survivor_does_not_outrank_a_later_state_to_get_above_a_tombstone() -> None:
    beta = machine("old")
    older, newer, whole = write(beta, "snapshot", 1), write(beta, "snapshot", 2), write(beta, "database", 3)
    tombstone = replace(whole, state=State.DELETED, meta=(STREAMED_MARK,))
    view = Bench(of=FLEET).has(older, newer, tombstone).boot().core.streams
    low, high = (version_for(view, replace(each, name=NAME, digest=bytes([9]) * 32)) for each in (older, newer))
    assert (low.conflict_of, high.name) == (NAME, NAME)
    assert low.hlc < newer.hlc < tombstone.hlc < high.hlc


@pytest.mark.parametrize("days", [6, 8])
def test_a_departed_writers_snapshot_before_a_rewrite_stays_for_seven_days(days: int) -> None:
    beta = machine("old")
    before, last = write(beta, "snapshot", 1), write(beta, "snapshot", 2)
    found = {rewrites.REWRITTEN: rewrites.Rewrite(1, beta.now_ms, before.hlc)}
    last = replace(last, meta=(*last.meta, STEADY_MARK, *rewrites.meta_after(before, found, beta.now_ms)))
    alpha = trainer(before, last)
    alpha.told("gamma", member("beta", ephemeral=True))
    alpha.tick(days * 24 * HOUR_MS)
    alpha.compares("gamma", "delta")
    assert bool(thin_departed(alpha.core.streams, NAME)) == (days > 7)
