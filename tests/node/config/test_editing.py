"""Tests that changing one setting keeps the rest of a hosts file, in every layout."""

import json

import pytest
import yaml
from hypothesis import given, settings
from hypothesis import strategies as st

from node.config import parse_fleet, starter_hosts_file, tree_of
from node.config.editing import EditError, keys_of, value_at, with_value, without_value

STARTER = starter_hosts_file("fleet", "a", "10.0.0.1:7946", {"gpu.2": "10.0.0.2:7946"})
TREE = {"cluster": "fleet", "sync_routing": {"min_copies": 1}, "hosts": {"a": {"address": "h:1"}, "gpu.2": {}}}
LAYOUTS = {
    "starter": STARTER,
    "crlf": STARTER.replace("\n", "\r\n"),
    "json": json.dumps(TREE),
    "flow": yaml.safe_dump(TREE, default_flow_style=True),
    "no last newline": yaml.safe_dump(TREE, indent=4).rstrip(),
}


def changed(text: str, key: str, value: str) -> str:
    return with_value(text, keys_of(text, key), value)


@pytest.mark.costly
@pytest.mark.parametrize("layout", LAYOUTS)
def test_settings_are_set_and_deleted_in_any_layout(layout: str) -> None:
    text = before = LAYOUTS[layout]
    for key, value in (
        ("min_copies", "3"),
        ("hosts.gpu.2.role", "training"),
        ('hosts."gpu.3"', "{address: '[fd00::3]:7946'}"),
        ("hosts.a.address", "[fd00::1]:7946"),
        ("kinds.log.paths", "['logs/*.txt']"),
        ("bandwidth_limit", "400 Mbit/s"),
    ):
        text = changed(text, key, value)
    fleet = parse_fleet(text)
    assert (fleet.routing.min_copies, fleet.host("gpu.2").role) == (3, "training")
    assert (fleet.host("a").address, fleet.host("gpu.3").address) == ("[fd00::1]:7946", "[fd00::3]:7946")
    assert fleet.kind("log").paths == ("logs/*.txt",)
    assert text.count("#") == before.count("#")
    assert text.count("\r\n") in (0, text.count("\n"))
    assert layout != "json" or json.loads(text)["sync_routing"]["min_copies"] == 3
    for key in ("hosts.gpu.3", "min_copies", "hosts.gpu.2.role"):
        text = without_value(text, keys_of(text, key))
    fleet = parse_fleet(text)
    assert (sorted(fleet.hosts), fleet.routing.min_copies, fleet.host("gpu.2").role) == (["a", "gpu.2"], 2, "worker")


def test_a_new_host_follows_the_commented_settings_of_the_last_one() -> None:
    text = with_value(starter_hosts_file("fleet", "a", "10.0.0.1"), ("hosts", "b"), "{}")
    assert text.index("\n  b: {}\n") > text.index("    # Settings from sync_routing")


def test_a_change_keeps_the_comments_and_the_alignment_of_other_settings() -> None:
    head = "# ours\n---\ncluster:  fleet\nhosts:\n"
    tail = "  # rented until May\n  b:     {issuer: True}\n\n# the limits\nsync_routing: {}\n"
    assert without_value(f"{head}  a:\n    role: worker\n{tail}", ("hosts", "a")) == head + tail


@pytest.mark.parametrize(
    ("key", "value", "message"),
    [("a..b", "1", "is not a key"), ("cluster.x", "1", "not a section"), ("kinds.x", "{paths: [", "not valid YAML")],
)
def test_an_impossible_change_is_explained(key: str, value: str, message: str) -> None:
    with pytest.raises(EditError, match=message):
        changed(STARTER, key, value)


@pytest.mark.costly
@settings(max_examples=60, derandomize=True)
@given(st.sampled_from(["json", "flow", "no last newline"]), st.text("ab1 \n:#,{}[]'\"&*!|-\\\u2028é", max_size=10))
def test_no_value_changes_another_setting(layout: str, value: str) -> None:
    keys = ("hosts", "a", "role")
    try:
        text = with_value(LAYOUTS[layout], keys, value)
    except EditError:
        return
    assert tree_of(with_value(text, keys, value_at(text, keys))) == tree_of(text)
    assert tree_of(without_value(text, keys)) == tree_of(LAYOUTS[layout])
