"""Which members would reject a directory artifact."""

from dataclasses import replace

import pytest

from protocol.clock import COUNTER_BITS
from protocol.gossip.capabilities import PATIENCE_MS, folders_name, older_name
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.gossip.removed_nodes import removed_name
from protocol.values import Member
from tests.support.core.cores import NOW, Bench, member, record


def without_folders(alpha: Bench) -> list[str]:
    return alpha.core.capabilities.without_folders()


def long_there(node: str) -> Member:
    """Return a member that an earlier run of this node knew for a long time."""
    return replace(member(node), seq=NOW - PATIENCE_MS << COUNTER_BITS)


def test_a_members_hello_counts_at_once() -> None:
    alpha = Bench().boot().connect("beta", folders=True).connect("gamma", folders=False)
    assert without_folders(alpha) == ["gamma"]
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["gamma"]


def test_a_member_that_keeps_restarting_does_not_disable_directory_artifacts() -> None:
    """Its agent is killed before each new run can send anything."""
    alpha = Bench().has(record(folders_name("beta"), 0, "beta")).boot()
    for _ in range(3):
        alpha.connect("beta")
        alpha.loses("beta")
        assert without_folders(alpha) == []


def test_a_downgrade_is_detected_at_the_members_next_session() -> None:
    alpha = Bench().has(record(folders_name("beta"), 0, "beta")).boot().connect("beta")
    assert without_folders(alpha) == []
    alpha.loses("beta")
    alpha.connect("beta", folders=False)
    assert without_folders(alpha) == ["beta"]
    alpha.loses("beta")
    alpha.connect("beta")
    assert without_folders(alpha) == []


def test_an_unconnected_member_has_time_to_announce_its_support() -> None:
    alpha = Bench().boot().connect("gamma")
    alpha.told("gamma", member("beta"))
    assert without_folders(alpha) == []
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["beta"]
    alpha.told("gamma", record(folders_name("beta"), 0, "beta"))
    assert without_folders(alpha) == []


def test_a_member_known_before_the_start_without_a_record_counts_as_older() -> None:
    alpha = Bench().has(long_there("beta"), member("gamma"), record(folders_name("gamma"), 0, "gamma")).boot()
    assert without_folders(alpha) == ["beta"]


def test_a_restart_in_a_brand_new_fleet_counts_no_member_as_older() -> None:
    young = replace(member("beta"), seq=NOW - 2_000 << COUNTER_BITS)
    alpha = Bench().has(young).boot()
    assert without_folders(alpha) == []
    alpha.connect("gamma").told("gamma", young)
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == ["beta"]


def test_a_restart_before_the_records_arrived_counts_no_member_as_older_without_evidence() -> None:
    """Both nodes may have been killed right after the cluster was created."""
    alpha = Bench().has(long_there("beta"), record(folders_name("alpha"), 0, "alpha")).boot()
    assert without_folders(alpha) == []
    alpha.tick(PATIENCE_MS)
    assert without_folders(alpha) == []
    alpha.connect("gamma", folders=False)
    assert without_folders(alpha) == ["beta", "gamma"]


def restarted(alpha: Bench) -> Bench:
    """Restart alpha with all its rows, including the record of its own support."""
    tables = alpha.catalog.tables
    return Bench(boot=2).has(*tables.records.values(), member("beta"), record(folders_name("alpha"), 0, "alpha")).boot()


def test_an_older_member_is_remembered_through_a_restart_until_it_is_upgraded() -> None:
    alpha = restarted(Bench().boot().connect("beta", folders=False))
    assert without_folders(alpha) == ["beta"]
    alpha.connect("gamma").told("gamma", record(folders_name("beta"), 0, "beta"))
    assert without_folders(alpha) == []


def test_an_older_member_is_recorded_once() -> None:
    alpha = Bench().boot().connect("beta", folders=False)
    alpha.loses("beta")
    alpha.connect("beta", folders=False).connect("gamma")
    assert [key.name for key in alpha.catalog.tables.records] == [older_name("beta")]


@pytest.mark.parametrize(("node", "waited_for"), [("beta", ["beta"]), ("spot-7", [])])
def test_an_older_member_that_is_down_counts_while_the_hosts_file_lists_it(node: str, waited_for: list[str]) -> None:
    """It will return, and a directory ingested meanwhile may have too few eligible holders."""
    alpha = Bench().boot().connect("gamma").connect(node, folders=False)
    alpha.loses(node)
    alpha.tick(REPAIR_GRACE_MS)
    assert without_folders(alpha) == waited_for
    alpha.told("gamma", record(removed_name(node), 0, "gamma", meta=(("removed", 1),)))
    assert without_folders(alpha) == []


def test_a_node_records_its_support_only_once() -> None:
    said = record(folders_name("alpha"), 0, "alpha")
    assert Bench().boot().core.capabilities.declaration().name == folders_name("alpha")
    assert Bench().has(said).boot().core.capabilities.declaration() is not None  # it lists no features
    alpha = Bench().boot()
    alpha.done(alpha.core.capabilities.declaration())
    assert alpha.core.capabilities.declaration() is None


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
