"""The kind setting `replicas`: which values are accepted, and which paths they give."""

import json
from random import Random

import pytest

from node.config import parse_fleet
from protocol.names import check_path, plain_name
from tests.support.components.hosts_files import errors, sync

SYNCED = "data/games/synced"


def hosts_file(replicas: str, other: dict | None = None, **settings: object) -> str:
    kinds = {"game": {"paths": ["data/games/**/*.db"], "replicas": replicas, **settings}, "other": other or {}}
    return sync(f"kinds: {json.dumps(kinds)}\n")


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (hosts_file("data/*/synced"), "is a pattern"),
        (hosts_file("/mnt/synced"), "is absolute"),
        (hosts_file("~/synced"), "not relative"),
        (hosts_file("../synced"), "'..'"),
        (hosts_file("peers/games"), "reserved"),
        (hosts_file("data/.synced"), "is hidden"),
        (hosts_file("data/games"), "the kind game has data/games/**/*.db"),
        (hosts_file("models"), "the kind model has"),
        (hosts_file(SYNCED, namespace="cluster"), "cluster-wide"),
        (hosts_file("in/games", {"namespace": "node", "replicas": "in"}), "inside the replicas directory"),
        (hosts_file("runs/one/synced", {"folders": ["runs/*"]}), "as one artifact"),
    ],
    ids=lambda value: value[:20],
)
def test_a_bad_value_is_refused_with_its_cause(text: str, cause: str) -> None:
    (error,) = errors(text)
    assert cause in error


@pytest.mark.costly
def test_every_accepted_value_gives_valid_paths_that_no_kind_matches() -> None:
    random = Random(83)
    for _ in range(100):
        value = "".join(random.choices(["data/games/", "x", "é ", "/", ".", "*", "peers", "y" * 120], k=3))
        if not errors(hosts_file(value)):
            fleet = parse_fleet(hosts_file(value))
            for path in ("one.db", "long/" * 195 + "one.db"):
                replica = check_path(fleet.path_of(f"game/a/{path}", "a", "b"))
                assert fleet.is_for_replicas(replica)
                assert fleet.kind_of_path(replica) is None


def test_no_other_artifact_is_written_among_the_replicas() -> None:
    fleet = parse_fleet(hosts_file(SYNCED))
    path = f"{SYNCED}/a/one.db"
    assert fleet.possible_paths("game/a/one.db", "a", "b", path) == [path]
    assert fleet.possible_paths(f"file/{path}", "guest", "b", path) == [f"peers/file/{path}"]


def test_only_a_kept_copy_has_its_label_before_the_extension() -> None:
    stream = f"spore-index/game/a/x.db~20270101T000000Z-2/{0:016x}/{1:08x}"
    assert plain_name(stream, "") == "game/a/x~20270101T000000Z-2.db"
    assert plain_name("game/a/x.db~gpu.1", "game/a/x.db") == "game/a/x~gpu.1.db"
    assert plain_name("game/a/x.db~2027~before-crash", "game/a/x.db") == "game/a/x.db~2027~before-crash"
    assert plain_name("game/a/x.db~backup", "") == "game/a/x.db~backup"
