"""A program waits for a model, and then finds it at its path."""

import os
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import spore
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running, written
from tests.support.disks.folders import write_folder

pytestmark = pytest.mark.processes
KINDS = {
    "model": {"paths": ["models/*.pth"], "strategy": "broadcast", "keep": 3},
    "net": {"folders": ["nets/*/"], "strategy": "broadcast"},
    "note": {"paths": ["notes/*"]},
}


@pytest.fixture(scope="module")
def fleet():
    with running(sections={"kinds": KINDS}) as started:
        yield started


def waiter(fleet, node, glob):
    return partial(spore.arrival, glob, timeout=GENEROUS_SECONDS, directory=fleet.nodes[node].folder)


@pytest.mark.parametrize("node", ["a", "b"])
def test_each_promotion_and_a_rollback_arrive_once(fleet, node):
    name = f"model/models/for-{node}.pth"
    wait = waiter(fleet, node, name)
    contents = [os.urandom(2 << 20), os.urandom(2 << 20)]
    model = None
    with ThreadPoolExecutor() as pool:
        for number, content in enumerate(contents):
            waiting = pool.submit(wait, after=model)
            written(fleet, "a", name.removeprefix("model/"), content)
            model = waiting.result()
            assert contents.index(model.path.read_bytes()) == number
            durable(fleet, "a", name)
    assert (model.name, model.path) == (name, fleet.nodes[node].root / name.removeprefix("model/"))
    with pytest.raises(spore.TimedOut):
        wait(after=model, timeout=0.3)
    fleet.ask("a", "rm", name=name, version=fleet.ask("a", "where", name=name)["digest"])
    assert contents.index(wait(after=model).path.read_bytes()) == 0


@pytest.mark.parametrize("files", [2, 1500])
def test_a_glob_waits_for_the_newest_directory_with_all_its_files(fleet, files):
    root = fleet.nodes["a"].root
    (root / "nets").mkdir(exist_ok=True)
    seen = {"a": None, "b": None}
    for step in (1, 2):
        name = f"of-{files}-{step}"
        export = write_folder(root / "export", {f"{number}.bin": name.encode() for number in range(files)})
        export.rename(root / "nets" / name)
        for node, before in seen.items():
            net = seen[node] = waiter(fleet, node, f"net/nets/of-{files}-*")(after=before)
            assert (net.path.name, len(os.listdir(net))) == (name, files)


def test_a_file_that_this_node_does_not_want_is_refused(fleet):
    written(fleet, "a", "notes/one", b"text")
    with pytest.raises(spore.Refused, match="does not deliver note/notes/one"):
        waiter(fleet, "b", "note/*")()
