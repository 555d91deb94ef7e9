"""A name that is saved faster than the uplink carries it: one version finishes, and then the newest goes."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import Bandwidth, Fleet, Host
from simulations.workloads.fleets import ROUTING
from simulations.workloads.options import Options
from simulations.world import World

pytestmark = pytest.mark.costly

SIZE = 20_000_000
PAUSE_MS = 3_000
UPLOAD_SAVES = 4  # saves during one upload
SAVES = 24


@pytest.mark.parametrize(("path", "nodes"), [("models/best.pth", 4), ("checkpoints/last", 3)])
def test_the_peers_follow_a_name_at_a_bounded_distance(path: str, nodes: int) -> None:
    rate = Bandwidth(SIZE * 1000 // (UPLOAD_SAVES * PAUSE_MS))
    hosts = {name: Host(name, f"10.0.0.{index}:7946", name) for index, name in enumerate("abcdef"[:nodes], 1)}
    hosts["a"] = replace(hosts["a"], bandwidth_limit=rate)
    world = World(Options(nodes=nodes, budgets=True), Fleet("simulated", ROUTING, hosts=hosts), 1)
    world.start()
    peers = [node for name, node in world.nodes.items() if name != "a"]
    saves: list[bytes] = []
    lags: list[int] = []
    backlogs: list[int] = []

    def wait(duration_ms: int) -> None:
        world.schedule.run_until(world.schedule.now_ms + duration_ms)

    def lag(files: dict) -> int:
        return saves[::-1].index(files[path].digest) if path in files else len(saves)

    wait(5_000)
    for number in range(SAVES):
        saves.append(Random(number).randbytes(32))
        world.nodes["a"].watcher.user_writes(path, saves[-1], SIZE)
        wait(PAUSE_MS)
        lags.append(max(lag(peer.store.files) for peer in peers))
        backlogs.append(len(world.nodes["a"].core.backlog.open))
    assert max(lags) <= 3 * UPLOAD_SAVES + 1
    assert max(backlogs) <= 4 * UPLOAD_SAVES

    wait(2 * UPLOAD_SAVES * PAUSE_MS + 5_000)
    assert [lag(peer.store.files) for peer in peers] == [0] * len(peers)
    wait(3 * UPLOAD_SAVES * PAUSE_MS)
    assert not world.nodes["a"].core.backlog.open
    assert world.oracle.violations == []
