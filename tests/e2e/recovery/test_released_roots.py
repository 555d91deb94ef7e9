"""A run that release 0.4.0 has stored survives an upgrade, and the loss of the manifest."""

import shutil

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.old_roots import copied, new_cluster, restored_step, train
from tests.support.clusters.released import BEFORE_CATALOG, keep_released, unpacked
from tests.support.clusters.rented import Machine, token_of
from tests.support.components.command_line import spore

pytestmark = [pytest.mark.soak, pytest.mark.system, pytest.mark.release("upgrades")]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    top = tmp_path_factory.mktemp("released")
    with new_cluster() as fleet:
        keep_released(fleet, unpacked(top / "code", commit=BEFORE_CATALOG), "home")
        fleet.start()
        with Machine(top / "gpu").join(token_of(fleet), "gpu") as machine:
            train(machine, "run7", 3)
        fleet.terminate("home")
        shutil.move(fleet.nodes["home"].folder, top / "home")
    assert not (top / "home/files/.spore/catalog").exists()
    yield top / "home"
    shutil.rmtree(top)


@pytest.mark.parametrize("damaged_bytes", [0, 4096])
def test_the_root_describes_the_run_after_the_upgrade(old, tmp_path, damaged_bytes):
    with copied(old) as fleet:
        home = fleet.nodes["home"]
        if damaged_bytes:
            with (home.folder / "manifest.db").open("r+b") as file:
                file.write(bytes(damaged_bytes))
            fleet.spore("home", "verify", "--rebuild")
        fleet.start()
        assert restored_step(fleet, "home", "run7") == 3
        words = ("restore", "run7", tmp_path / "back", "--store", home.root)
        fleet.until(lambda: spore(*words).exit_code == 0, "the root describes the run", GENEROUS_SECONDS)


def test_the_saves_return_without_names_if_nothing_is_left_of_the_manifest(old):
    with copied(old) as fleet:
        (fleet.nodes["home"].folder / "manifest.db").write_bytes(b"x" * 8192)
        fleet.spore("home", "verify", "--rebuild")
        fleet.start()
        names = [row["name"] for row in fleet.rows("home", "ls") if "unnamed-" in row["name"]]
        assert 3 in {restored_step(fleet, "home", name) for name in names}
        assert not fleet.ask("home", "safe", deadline_seconds=1)["safe"]
