"""A node's placement candidates stay correct under incremental membership changes."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import Host
from protocol.placement.ranking import PlacementCandidate, eligible
from protocol.values import StoreId
from tests.support.core.cores import NAMES, Bench, fleet, member, store_of

SHARED: StoreId = b"shared".ljust(16, b"-")
CHANGES = 200


def seen(alpha: Bench, store: StoreId, kind: str = "model") -> set[PlacementCandidate]:
    return set(alpha.core.members.candidates(store, kind))


def from_rows(alpha: Bench, store: StoreId, refusing: str = "") -> set[PlacementCandidate]:
    """Compute the candidates from scratch."""
    members = alpha.core.members
    return set(eligible([row for row in (*members.alive.values(), members.own) if row.node != refusing], store))


@pytest.mark.costly
def test_the_candidates_match_the_member_rows_after_any_changes() -> None:
    random = Random(7)
    alpha = Bench(of=fleet(Host(NAMES[1], f"{NAMES[1]}:7946", receive={"model": False}))).boot()
    alpha.connect(*NAMES[1:])
    found = set()
    for number in range(CHANGES):
        node = random.choice(NAMES[1:])
        alpha.now_ms += 1_000
        if node in alpha.gone:
            alpha.connect(node)
        elif random.random() < 0.1:
            alpha.loses(node)
        else:
            store = random.choice([SHARED, store_of(node)])
            facts = {"accepting": random.random() < 0.7, "excluded": random.random() < 0.2}
            alpha.told(node, replace(member(node, store=store, **facts), seq=alpha.now_ms << 16))
        if random.random() < 0.5:  # otherwise several changes are applied together
            but = random.choice([SHARED, store_of(node), alpha.store])
            assert seen(alpha, but) == from_rows(alpha, but, refusing=NAMES[1]), number
            assert seen(alpha, but, "npz") == from_rows(alpha, but), number
            found.add(frozenset(seen(alpha, but)))
    assert len(found) > CHANGES // 8
