"""The simulator runs `delete_originals_after`, and its oracle finds each planted bug."""

import pytest

from protocol.retention.files import propagation
from protocol.retention.files.originals import Originals
from protocol.retention.space.eviction import Eviction
from protocol.retention.versions import aged_originals, lineage
from simulations.scenarios import Case, build_case

pytestmark = pytest.mark.system

BUGS = {  # the replaced function, and the oracle's words
    "no confirmation": (
        Eviction,
        "_add_originals",
        lambda self, versions: [*map(self.originals.delete, versions)],
        "has not just asked",
    ),
    "ephemeral holders count": (Originals, "suffice", lambda *_: True, "persistent stores have it"),
    "no age": (aged_originals, "age_limit_ms", lambda ctx, version: 0, "too young"),
    "logs are deleted": (aged_originals, "is_plain", lambda state: True, "it is a log"),
    "the deletion spreads": (propagation, "may_be_deleted", lambda *_: False, "which no user meant"),
    "a later file succeeds it": (lineage, "may_be_deleted", lambda *_: False, "is lost"),
}


@pytest.mark.parametrize("seed", [pytest.param(3, marks=pytest.mark.main), 4, 44, 114])
def test_members_and_guests_delete_their_files_and_lose_nothing(seed: int) -> None:
    world = build_case(Case("originals", seed))
    world.run()
    assert world.oracle.violations == []
    assert {node.partition("-")[0] for node, _ in world.oracle.deleted_originals} == {"node", "guest"}


@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_is_found(bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, wrong, words = BUGS[bug]
    monkeypatch.setattr(owner, name, wrong)
    for seed in range(1, 31):
        world = build_case(Case("originals", seed))
        world.run()
        if any(words in violation for violation in world.oracle.violations):
            return
    pytest.fail("no seed has found the bug")
