"""With `newest`, players have only the newest models, whatever their form, and the older ones stay available."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import copies_below, durable, holders, running, written

pytestmark = pytest.mark.processes

PLAYERS = ("b", "c")
HOSTS = {name: {} for name in ("a", *PLAYERS)}
NEWEST = {"strategy": "broadcast", "newest": 1, "min_copies": 1, "delete": "propagate"}
KINDS = {
    "single": {**NEWEST, "paths": ["single/*"]},
    "archive": {**NEWEST, "folders": ["archive/*/"], "complete": "READY"},
}
NO_RESCAN_SECONDS = 600  # everything must follow from events


@pytest.fixture(scope="module", params=["own", "shared"])
def fleet(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFleet]:
    hosts = dict(HOSTS)
    routing = {"auto_sync_interval_seconds": NO_RESCAN_SECONDS}
    if request.param == "shared":
        root = tmp_path_factory.mktemp("root")
        hosts["c"] = hosts["d"] = {"root": str(root)}
        routing["nfs_sharing_groups"] = [["c", "d"]]
    with running(hosts, {"kinds": KINDS}, **routing) as cluster:
        if request.param == "shared":
            cluster.nodes["c"].root.symlink_to(root)  # where the helpers expect its files
        yield cluster


def publish(fleet: LocalFleet, kind: str, model: str) -> bytes:
    content = os.urandom(2_000_000)
    if kind == "single":
        written(fleet, "a", f"single/{model}", content)
    else:
        written(fleet, "a", f"archive/{model}/weights", content)
        written(fleet, "a", f"archive/{model}/READY", b"")
    return content


def expect(fleet: LocalFleet, kind: str, *models: str) -> None:
    def agree() -> bool:
        return all({path.name for path in fleet.nodes[node].root.glob(f"{kind}/*")} == {*models} for node in PLAYERS)

    fleet.until(agree, f"the players have exactly {models}")


@pytest.mark.ci
@pytest.mark.slow(cases=["*single", "shared-*"])
@pytest.mark.parametrize("kind", KINDS)
def test_players_follow_the_newest_model_through_a_rollback(fleet: LocalFleet, kind: str, tmp_path: Path) -> None:
    contents = {}
    for model in ("red", "green", "blue"):
        contents[model] = publish(fleet, kind, model)
        expect(fleet, kind, model)
    oldest = f"{kind}/{kind}/red"
    fleet.until(lambda: len(holders(fleet, "a", oldest) & {*PLAYERS}) == 1, "one player has evicted the oldest model")
    durable(fleet, "a", oldest)
    (evicted,) = set(PLAYERS) - holders(fleet, "a", oldest)
    fleet.until(lambda: not copies_below(fleet, evicted, contents["red"]), "its space is free")
    fleet.spore(evicted, "get", oldest, "-o", str(tmp_path / "got"))
    assert (tmp_path / ("got" if kind == "single" else "got/weights")).read_bytes() == contents["red"]
    assert (fleet.nodes["a"].root / kind / "red").exists()

    fleet.spore("a", "rm", f"{kind}/{kind}/blue", "--yes")
    expect(fleet, kind, "green")
    for node in PLAYERS:
        fleet.spore(node, "pin", oldest)
    expect(fleet, kind, "red", "green")
    for node in PLAYERS:
        fleet.spore(node, "unpin", oldest)
    expect(fleet, kind, "green")
    for node in PLAYERS:
        delivery = fleet.ask(node, "status")["delivery"]
        assert (delivery["files"], delivery["extra"]) == ([], [])
        fleet.spore(node, "get", oldest, "--here")
    expect(fleet, kind, "red", "green")
    for node in PLAYERS:
        assert len(copies_below(fleet, node, contents["green"])) == 1
