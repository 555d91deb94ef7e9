"""A reload names every changed setting that it cannot apply."""

import json
from typing import Any

import pytest

from node.config import parse_fleet
from node.config.reloading import needing_restart, overridden
from protocol.fleet import Fleet


def fleet(groups: tuple[list[str], ...] = (), **own: Any) -> Fleet:
    hosts = {"a": {"address": "192.0.2.1:7000", **own}, "b": {"address": "192.0.2.2"}}
    return parse_fleet(json.dumps({"sync_routing": {"nfs_sharing_groups": groups}, "hosts": hosts}))


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("root", "/data"),
        ("address", "192.0.2.1:7001"),
        ("provider", "aws"),
        ("metrics_port", 9000),
        ("wal_bytes_max", "77 MiB"),
        ("staging_bytes_max", "77 MiB"),
        ("copy_max", "77 MiB"),
        ("dial_seconds_max", 3),
    ],
)
def test_a_setting_that_is_read_only_at_the_start_needs_a_restart(name: str, value: object) -> None:
    assert needing_restart(fleet(), fleet(**{name: value}), "a") == [name]
    assert needing_restart(fleet(), fleet(**{name: value}), "b") == []


def test_another_interface_or_a_new_sharing_group_needs_a_restart() -> None:
    assert needing_restart(fleet(), fleet(listen="127.0.0.1:7000"), "a") == ["listen"]
    assert needing_restart(fleet(), fleet((["a", "b"],)), "a") == ["nfs_sharing_groups"]


def test_other_changes_need_no_restart() -> None:
    assert needing_restart(fleet(), fleet(address="192.0.2.9:7000", root="files", min_copies=1, role="x"), "a") == []


def test_a_change_that_the_environment_overrides_is_named() -> None:
    env = {"SPORE_FLUSH_SECONDS": "9", "SPORE_REGION": "north", "SPORE_SYNC_BANDWIDTH_MBPS": "5"}
    changed = fleet(flush_seconds=3, region="south", gossip_interval_seconds=7)
    assert overridden(fleet(), changed, "a", env) == {"flush_seconds": "SPORE_FLUSH_SECONDS", "region": "SPORE_REGION"}
