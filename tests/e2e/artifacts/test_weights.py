"""Tests that repeated saves of weights are sent as small deltas, for each common way of saving them."""

from collections.abc import Callable, Iterator

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    holds,
    running,
    written,
)
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import COMPLETE
from tests.support.programs.weights import trained, weights

pytestmark = pytest.mark.processes
SIZE = 12 << 20
SLOW = {"bandwidth_limit": "50 MB/s"}  # at full loopback speed, whole chunks can be faster than deltas

Save = Callable[[LocalFleet, int, bytes], str]  # takes the step and the weights, and returns the path


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running(**SLOW) as made:
        yield made


def by_put(fleet: LocalFleet, _step: int, content: bytes) -> str:
    (fleet.folder / "put.pth").write_bytes(content)
    fleet.spore("a", "put", str(fleet.folder / "put.pth"), "--kind", "model")
    return "put.pth"


def by_rename(fleet: LocalFleet, _step: int, content: bytes) -> str:
    written(fleet, "a", "models/best.pth", content)
    return "models/best.pth"


def in_place(fleet: LocalFleet, _step: int, content: bytes) -> str:
    (fleet.nodes["a"].root / "models").mkdir(exist_ok=True)
    (fleet.nodes["a"].root / "models/last.pth").write_bytes(content)
    return "models/last.pth"


def as_series(fleet: LocalFleet, step: int, content: bytes) -> str:
    written(fleet, "a", f"checkpoints/step-{step}.pt", content)
    return f"checkpoints/step-{step}.pt"


def in_numbered_folders(fleet: LocalFleet, step: int, content: bytes) -> str:
    written(fleet, "a", f"models/v{step}/weights.pt", content)
    return f"models/v{step}/weights.pt"


def as_trainer(fleet: LocalFleet, step: int, content: bytes) -> str:
    files = {**COMPLETE["Hugging Face Trainer"][1], "a.txt": b"loss" * step, "ema.pt": content}
    write_folder(fleet.folder / "saving", files | {"trainer_state.json": b'{"global_step": %d}' % step})
    (fleet.nodes["a"].root / "checkpoints").mkdir(exist_ok=True)
    (fleet.folder / "saving").rename(fleet.nodes["a"].root / f"checkpoints/checkpoint-{step}")
    return f"checkpoints/checkpoint-{step}/ema.pt"


def sent_bytes(fleet: LocalFleet) -> int:
    return sum(fleet.ask(node, "status")["sent_bytes"] for node in fleet.nodes)


@pytest.mark.main
@pytest.mark.slow(cases=["3-*", "4-*"])
@pytest.mark.parametrize(
    ("seed", "save"), list(enumerate([by_put, by_rename, in_place, as_series, in_numbered_folders, as_trainer]))
)
def test_a_later_save_transfers_a_small_fraction_of_its_bytes(fleet: LocalFleet, seed: int, save: Save) -> None:
    content, costs = weights(SIZE, seed), []
    for step in (500, 1000, 1500)[: 3 if save is in_place else 2]:
        content, before = trained(content, step), sent_bytes(fleet)
        path = save(fleet, step, content)
        for node in "bc":
            holds(fleet, node, path, content)
        fleet.until(lambda: not fleet.ask("a", "status")["at_risk"]["artifacts"], "it is durable", GENEROUS_SECONDS)
        costs.append((sent_bytes(fleet) - before) / (2 * SIZE))
    assert 0.6 < costs[0] < 0.9  # compressed, but no delta
    # a listing is sent in full, and a slow piece is sent twice
    assert costs[-1] < (0.25 if save is as_trainer else 0.1)
