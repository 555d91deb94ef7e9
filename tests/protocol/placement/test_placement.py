"""Placement is deterministic, chooses only eligible stores, and moves little when the fleet changes."""

from collections.abc import Iterable, Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.fleet import Kind
from protocol.placement.ranking import (
    CandidateTable,
    PlacementCandidate,
    PlacementCandidates,
    Pool,
    candidate_of,
    durable,
    eligible,
    is_target,
    pool,
    targets,
)
from protocol.values import Member

UNHURRIED = settings(deadline=None)  # a loaded machine is no failure
NOBODY = bytes(range(16))  # the store of an origin outside the group


def store(number: int) -> bytes:
    return bytes([1, number]) * 8


def digest(number: int) -> bytes:
    return number.to_bytes(2, "big") * 16


def member(name: str, number: int, domain: str = "x", **facts: object) -> Member:
    return Member(name, 1, domain=domain, store=store(number), **{"accepting": True, **facts})  # type: ignore[arg-type]


def candidate(number: int, domain: str = "x", ephemeral: bool = False) -> PlacementCandidate:
    return PlacementCandidate(f"node-{number:02}", store(number), domain, ephemeral)


def candidates_of(some: Iterable[PlacementCandidate]) -> PlacementCandidates:
    return PlacementCandidates(CandidateTable(some))


members = st.lists(
    st.builds(
        Member,
        node=st.sampled_from([f"node-{number:02}" for number in range(12)]),
        seq=st.just(1),
        domain=st.sampled_from(["x", "y", "z"]),
        store=st.integers(0, 7).map(store),  # fewer than nodes: some share one
        ephemeral=st.booleans(),
        excluded=st.booleans(),
        accepting=st.booleans(),
    ),
    max_size=12,
    unique_by=lambda member: member.node,
)
candidates = st.lists(
    st.builds(candidate, st.integers(0, 11), st.sampled_from(["x", "y", "z"]), st.booleans()),
    max_size=12,
    unique_by=lambda candidate: candidate.store,
).map(candidates_of)
digests = st.integers(0, 999).map(digest)
copies = st.integers(1, 4)


# --- eligibility ---


@pytest.mark.costly
@UNHURRIED
@given(members, st.integers(0, 7).map(store))
def test_only_accepting_non_excluded_nodes_with_another_store_are_eligible(group: list[Member], own: bytes) -> None:
    stated = {(m.node, m.store): m for m in group}
    for chosen in eligible(group, own):
        its = stated[chosen.node, chosen.store]
        assert (its.accepting, its.excluded, its.store != own) == (True, False, True)
        assert chosen == candidate_of(its)


@pytest.mark.costly
@UNHURRIED
@given(members, st.integers(0, 7).map(store))
def test_every_eligible_store_has_one_candidate(group: list[Member], own: bytes) -> None:
    stores = [chosen.store for chosen in eligible(group, own)]
    assert len(stores) == len({*stores})
    assert {*stores} == {m.store for m in group if m.accepting and not m.excluded} - {own}


def test_the_first_eligible_member_in_name_order_receives_for_a_shared_store() -> None:
    group = [member("c", 1), member("b", 1), member("a", 1, excluded=True), member("d", 2)]
    assert [chosen.node for chosen in eligible(group, NOBODY)] == ["b", "d"]
    assert [*eligible(group, store(1))] == [candidate_of(member("d", 2))]


# --- the pool ---


@pytest.mark.costly
@UNHURRIED
@given(members, st.randoms(), digests, copies)
def test_equal_facts_in_any_order_give_equal_answers(group: list[Member], chance: object, what: bytes, k: int) -> None:
    shuffled = list(group)
    chance.shuffle(shuffled)  # type: ignore[attr-defined]
    one, other = (pool(what, eligible(order, NOBODY), k) for order in (group, shuffled))
    assert one == other
    assert targets(one.candidates, k, one.domains) == targets(other.candidates, k, other.domains)


@pytest.mark.costly
@UNHURRIED
@given(candidates, st.randoms(), digests, copies)
def test_a_pool_does_not_depend_on_the_order_of_its_candidates(
    group: PlacementCandidates, chance: object, what: bytes, k: int
) -> None:
    shuffled = list(group)
    chance.shuffle(shuffled)  # type: ignore[attr-defined]
    assert pool(what, group, k) == pool(what, candidates_of(shuffled), k)


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies)
def test_ephemeral_stores_are_in_the_pool_only_when_persistent_ones_are_too_few(
    group: PlacementCandidates, what: bytes, k: int
) -> None:
    persistent = [s for s in group if not s.ephemeral]
    chosen = pool(what, group, k).candidates
    assert {s.store for s in chosen} == {s.store for s in (persistent if len(persistent) >= k else group)}
    assert sorted(chosen, key=lambda s: s.ephemeral) == list(chosen)  # persistent ones come first


@pytest.mark.parametrize(
    ("domains", "k", "spread"), [("xyz", 2, 2), ("xyz", 4, 3), ("xxx", 2, 1), ("", 2, 0), ("x", 3, 1)]
)
def test_copies_must_span_as_many_domains_as_exist(domains: str, k: int, spread: int) -> None:
    around = pool(digest(1), candidates_of(candidate(number, domain) for number, domain in enumerate(domains)), k)
    assert around.domains == spread
    assert around.enough == (len(domains) >= k)


def test_an_explicit_number_of_domains_is_kept() -> None:
    assert pool(digest(1), candidates_of([candidate(1), candidate(2)]), 2, domains=2).domains == 2


@pytest.mark.costly
@UNHURRIED
@given(candidates, st.integers(0, 11).map(store))
def test_omitting_a_store_equals_never_having_had_it(group: PlacementCandidates, left: bytes) -> None:
    without, just_accepted = (
        CandidateTable(group).without(left),
        candidates_of(candidate for candidate in group if candidate.store != left),
    )
    assert ([*without], [*without.persistent]) == ([*just_accepted], [*just_accepted.persistent])
    assert (len(without), len(without.persistent)) == (len(just_accepted), len(just_accepted.persistent))
    assert (without.domains, without.persistent.domains) == (just_accepted.domains, just_accepted.persistent.domains)
    assert without.at(left) is None
    assert all(without.at(candidate.store) is candidate for candidate in just_accepted)
    assert {*without.roles} >= {*just_accepted.roles}


# --- the targets ---


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies)
def test_there_are_as_many_targets_as_copies_or_as_stores(group: PlacementCandidates, what: bytes, k: int) -> None:
    around = pool(what, group, k)
    chosen = targets(around.candidates, k, around.domains)
    assert len(chosen) == min(k, len(around.candidates))
    assert len({s.store for s in chosen}) == len(chosen)
    assert {s.store for s in chosen} <= {s.store for s in around.candidates}


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies)
def test_targets_span_two_domains_when_there_are_two(group: PlacementCandidates, what: bytes, k: int) -> None:
    around = pool(what, group, k)
    chosen = targets(around.candidates, k, around.domains)
    there = {s.domain for s in around.candidates}
    assert len({s.domain for s in chosen}) == min(k, len(there))


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies)
def test_no_ephemeral_store_is_chosen_before_a_persistent_one(group: PlacementCandidates, what: bytes, k: int) -> None:
    around = pool(what, group, k)
    chosen = targets(around.candidates, k, around.domains)
    if any(s.ephemeral for s in chosen) and around.domains <= 1:
        left = {s.store for s in around.candidates} - {s.store for s in chosen}
        assert not [s for s in around.candidates if s.store in left and not s.ephemeral]


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies, st.data())
def test_an_existing_holder_is_not_a_target_again(
    group: PlacementCandidates, what: bytes, k: int, choice: st.DataObject
) -> None:
    around = pool(what, group, k)
    have = (
        choice.draw(st.lists(st.sampled_from(around.candidates), unique=True, max_size=4)) if around.candidates else []
    )
    chosen = targets(around.candidates, k, around.domains, have)
    assert not {s.store for s in chosen} & {s.store for s in have}
    together = [*have, *chosen]
    if around.enough:
        assert len(together) >= k
        assert len({s.domain for s in together}) >= around.domains


@pytest.mark.costly
@UNHURRIED
@given(candidates, digests, copies)
def test_an_artifact_is_durable_once_its_targets_hold_it(group: PlacementCandidates, what: bytes, k: int) -> None:
    """Otherwise a pending replication could wait forever for a copy that no node is asked for."""
    around = pool(what, group, k)
    chosen = targets(around.candidates, k, around.domains)
    receipts = {s.store: s for s in chosen}
    assert durable(receipts, around, group) is around.enough
    assert targets(around.candidates, k, around.domains, chosen) == []


def test_a_copy_is_added_when_all_are_in_one_domain() -> None:
    """Two copies were made while only one domain was there; another has come."""
    here, there = [candidate(1, "x"), candidate(2, "x")], candidate(3, "y")
    around = pool(digest(1), candidates_of([*here, there]), 2)
    assert targets(around.candidates, 2, around.domains, here) == [there]


# --- stability ---

MANY = candidates_of(candidate(number, "xyz"[number % 3]) for number in range(12))
FIRST, *_ = MANY
OTHERS = candidates_of([*MANY][1:])
SAMPLES = [digest(number) for number in range(300)]


def holders(group: PlacementCandidates, what: bytes, k: int = 2) -> set[bytes]:
    around = pool(what, group, k)
    return {s.store for s in targets(around.candidates, k, around.domains)}


def test_ranks_of_the_others_stay_when_a_store_joins_or_leaves() -> None:
    for what in SAMPLES[:50]:
        all_of_them = pool(what, MANY, 2).candidates
        without = pool(what, OTHERS, 2).candidates
        assert [s for s in all_of_them if s != FIRST] == list(without)


def test_when_a_store_leaves_only_its_own_copies_move() -> None:
    for what in SAMPLES:
        before, after = holders(MANY, what), holders(OTHERS, what)
        assert before - {FIRST.store} <= after
        assert FIRST.store in before or after == before


def test_a_store_that_joins_takes_about_its_share() -> None:
    taken = sum(1 for what in SAMPLES if holders(OTHERS, what) != holders(MANY, what))
    assert 20 <= taken <= 90  # 300 artifacts of 2 copies over 12 stores: 50 are expected, with a deviation of 6


def test_the_load_is_spread_over_all_stores() -> None:
    held = dict.fromkeys((s.store for s in MANY), 0)
    for what in SAMPLES:
        for chosen in holders(MANY, what):
            held[chosen] += 1
    assert min(held.values()) >= 20
    assert max(held.values()) <= 90


# --- durable ---


def receipts(*held: PlacementCandidate) -> dict[bytes, PlacementCandidate]:
    return {s.store: s for s in held}


A, B, C = candidate(1, "x"), candidate(2, "x"), candidate(3, "y")
E1, E2 = candidate(8, "z", ephemeral=True), candidate(9, "z", ephemeral=True)


def is_durable(
    held: dict[bytes, PlacementCandidate], around: Sequence[PlacementCandidate], k: int = 2, domains: int = 0
) -> bool:
    candidates = candidates_of(around)
    return durable(held, pool(digest(1), candidates, k, domains), candidates, domains)


def test_k_receipts_over_the_domains_there_are_make_an_artifact_durable() -> None:
    assert not is_durable({}, [A, B])
    assert not is_durable(receipts(A), [A, B])
    assert is_durable(receipts(A, B), [A, B])


def test_two_copies_in_one_domain_are_not_durable_if_another_domain_exists() -> None:
    assert not is_durable(receipts(A, B), [A, B, C])
    assert is_durable(receipts(A, C), [A, B, C])
    assert is_durable(receipts(A, B, C), [A, B, C])


def test_two_receipts_from_one_store_are_one_copy() -> None:
    """An NFS group: two nodes state the same store."""
    root_peer = A._replace(node="mate")
    assert not is_durable(receipts(A, root_peer), [A, B])


def test_too_few_eligible_stores_leave_it_at_risk() -> None:
    assert not is_durable(receipts(A), [A])
    assert not is_durable({}, [])


def test_an_ephemeral_receipt_counts_only_while_persistent_stores_are_too_few() -> None:
    assert is_durable(receipts(A, E1), [A, E1])
    assert not is_durable(receipts(A, E1), [A, B, E1])
    assert not is_durable(receipts(E1, E2), [A, C, E1, E2])
    assert is_durable(receipts(E1, E2), [E1, E2])


def test_a_holder_that_is_full_by_now_is_still_a_persistent_store() -> None:
    """It is no longer eligible but still holds a copy, so an ephemeral copy cannot count as the second one."""
    assert not is_durable(receipts(A, E1), [B, E1])


def test_receipts_of_stores_that_are_gone_from_the_pool_still_count() -> None:
    assert is_durable(receipts(A, B), [])


def test_an_explicit_number_of_domains_is_required() -> None:
    assert not is_durable(receipts(A, B), [A, B], domains=2)
    assert is_durable(receipts(A, C), [A, B, C], domains=2)
    assert is_durable(receipts(A, B), [A, B, C], domains=1)


def test_more_domains_than_copies_need_as_many_copies_as_domains() -> None:
    """`--wait 2 --domains 3` is not answered by two copies."""
    D = candidate(4, "z")
    assert not is_durable(receipts(A, C), [A, C, D], k=2, domains=3)
    assert is_durable(receipts(A, C, D), [A, C, D], k=2, domains=3)


@pytest.mark.costly
@UNHURRIED
@given(candidates, candidates, copies)
def test_one_more_receipt_never_makes_less_durable_among_persistent_stores(
    group: PlacementCandidates, held: PlacementCandidates, k: int
) -> None:
    group, held = (candidates_of(s._replace(ephemeral=False) for s in some) for some in (group, held))
    around = pool(digest(1), group, k)
    for count in range(len(held)):
        if durable(receipts(*[*held][:count]), around, group):
            assert durable(receipts(*[*held][: count + 1]), around, group)


def test_a_pool_says_itself_whether_it_is_enough() -> None:
    assert Pool((A, B), 2, 1).enough
    assert not Pool((A,), 2, 1).enough


# --- is_target ---


@pytest.mark.costly
@UNHURRIED
@given(digests, candidates, copies, st.sampled_from([None, Kind("npz", strategy="hybrid", roles=("a",))]))
def test_is_target_agrees_with_the_full_ranking(
    content: bytes, of: PlacementCandidates, wanted: int, kind: Kind | None
) -> None:
    of = candidates_of(candidate._replace(role="ab"[index % 2]) for index, candidate in enumerate(of))
    around = pool(content, of, wanted, 0, kind)
    first = {candidate.store for candidate in targets(around.candidates, wanted, around.domains)}
    assert {s.store for s in of if is_target(s.store, content, of, wanted, kind)} == first
    assert not is_target(NOBODY, content, of, wanted, kind)
