"""Which members would refuse a folder as one artifact: what a node tells its intake now and then."""

from dataclasses import replace

import pytest

from protocol.clock import COUNTER_BITS
from protocol.gossip.capabilities import PATIENCE_MS, folders_name, older_name
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.gossip.removed_nodes import removed_name
from protocol.values import Member
from tests.support.cores import NOW, Bench, member, record


def without_folders(alpha: Bench) -> list[str]:
    return alpha.core.capabilities.without_folders()


def long_there(node: str) -> Member:
    """A member that our earlier life knew well."""
    return replace(member(node), seq=NOW - PATIENCE_MS << COUNTER_BITS)


def test_what_a_member_says_when_a_session_begins_counts_at_once() -> None:
    alpha = Bench().boot().connect("beta", folders=True).connect("gamma", folders=False)
    assert without_folders(alpha) == ["gamma"]
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["gamma"]


def test_a_member_that_starts_again_and_again_keeps_folders_whole() -> None:
    """Its agent is killed before it can say anything of its new life."""
    alpha = Bench().has(record(folders_name("beta"), 0, "beta")).boot()
    for _ in range(3):
        alpha.connect("beta")
        alpha.loses("beta")
        assert without_folders(alpha) == []


def test_a_member_that_went_back_to_an_older_release_is_heard_at_its_next_session() -> None:
    alpha = Bench().has(record(folders_name("beta"), 0, "beta")).boot().connect("beta")
    assert without_folders(alpha) == []
    alpha.loses("beta")
    alpha.connect("beta", folders=False)
    assert without_folders(alpha) == ["beta"]
    alpha.loses("beta")
    alpha.connect("beta")
    assert without_folders(alpha) == []


def test_a_member_without_a_session_to_us_has_time_to_say_so() -> None:
    alpha = Bench().boot().connect("gamma")
    alpha.told("gamma", member("beta"))
    assert without_folders(alpha) == []
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["beta"]
    alpha.told("gamma", record(folders_name("beta"), 0, "beta"))
    assert without_folders(alpha) == []


def test_a_member_that_was_there_before_the_start_and_never_said_so_is_of_an_older_release() -> None:
    alpha = Bench().has(long_there("beta"), member("gamma"), record(folders_name("gamma"), 0, "gamma")).boot()
    assert without_folders(alpha) == ["beta"]


def test_in_a_fleet_of_seconds_a_restart_takes_nobody_for_an_older_release() -> None:
    young = replace(member("beta"), seq=NOW - 2_000 << COUNTER_BITS)
    alpha = Bench().has(young).boot()
    assert without_folders(alpha) == []
    alpha.connect("gamma").told("gamma", young)
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["beta"]


def test_a_node_that_died_before_it_heard_the_others_gives_them_time_again() -> None:
    alpha = Bench().has(long_there("beta"), record(folders_name("alpha"), 0, "alpha")).boot()
    assert without_folders(alpha) == []
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["beta"]


def restarted(alpha: Bench) -> Bench:
    """With all the rows of its last life, in which it has said that it knows folders."""
    tables = alpha.catalog.tables
    return Bench(boot=2).has(*tables.records.values(), member("beta"), record(folders_name("alpha"), 0, "alpha")).boot()


def test_an_older_member_is_remembered_through_a_restart_until_it_is_upgraded() -> None:
    alpha = restarted(Bench().boot().connect("beta", folders=False))
    assert without_folders(alpha) == ["beta"]
    alpha.connect("gamma").told("gamma", record(folders_name("beta"), 0, "beta"))
    assert without_folders(alpha) == []


def test_that_a_member_is_older_is_said_once() -> None:
    alpha = Bench().boot().connect("beta", folders=False)
    alpha.loses("beta")
    alpha.connect("beta", folders=False).connect("gamma")
    assert [key.name for key in alpha.catalog.tables.records] == [older_name("beta")]


@pytest.mark.parametrize(("node", "waited_for"), [("beta", ["beta"]), ("spot-7", [])])
def test_an_older_member_that_is_away_counts_while_the_hosts_file_lists_it(node: str, waited_for: list[str]) -> None:
    """It will be back, and a folder that was taken in meanwhile may have too few who can hold it."""
    alpha = Bench().boot().connect("gamma").connect(node, folders=False)
    alpha.loses(node)
    alpha.tick(REPAIR_GRACE_MS)
    assert without_folders(alpha) == waited_for
    alpha.told("gamma", record(removed_name(node), 0, "gamma", meta=(("removed", 1),)))
    assert without_folders(alpha) == []


def test_a_node_says_once_for_all_that_it_knows_folders() -> None:
    said = record(folders_name("alpha"), 0, "alpha")
    assert Bench().boot().core.capabilities.declaration() == folders_name("alpha")
    assert Bench().has(said).boot().core.capabilities.declaration() == ""


def test_a_silent_newcomer_counts_as_older_only_in_a_fleet_that_has_an_older_member() -> None:
    """A new node may be paused before its record has spread. Checkpoints must not be split into files for that."""
    alpha = Bench().boot().connect("gamma")
    assert without_folders(alpha) == []
    alpha.told("gamma", member("beta"))
    assert without_folders(alpha) == []
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == []
    alpha.connect("delta", folders=False)
    assert without_folders(alpha) == ["beta", "delta"]
