"""git ignores spore's directories, and the agent leaves room for a new clone."""

import shutil
from pathlib import Path

import pytest

from node.agent.recovery.recloning import OCCUPIED_SECONDS, awaited_checkout, note_checkout
from node.base.host.atomic_files import make_node_folder
from node.commands.restore.publication import private_folder
from storage.blobstore.store import open_store
from storage.blobstore.volume_links import VolumeLinks
from storage.files import FileLayer
from storage.snapshots.entries import ASIDE, RESTORING
from tests.support.programs.checkouts import commit_player, run_in


def test_git_leaves_all_of_spores_directories_alone(tmp_path: Path) -> None:
    commit_player(tmp_path)
    (open_store(tmp_path, "a", FileLayer()).own / ".gitignore").unlink()  # as earlier releases leave a store
    store = open_store(tmp_path, "a", FileLayer())
    make_node_folder(tmp_path)
    make_node_folder(tmp_path / "node")
    with VolumeLinks(store).new_file(tmp_path, "") as held:
        files = [held.path, tmp_path / "node/key", store.own / "store"]
        files += [Path(private_folder(str(tmp_path), name), "file") for name in (ASIDE, RESTORING)]
        for file in files:
            file.touch()
        (tmp_path / "new.py").touch()
        assert run_in(tmp_path, "git status --porcelain") == "?? new.py\n"
        run_in(tmp_path, "git clean -fd")
        assert all(file.exists() for file in [*files, store.staging])
    assert not (tmp_path / ".spore-held").exists()


@pytest.mark.parametrize("below", ["", "data"])
@pytest.mark.parametrize("created", [".spore", "games"])
def test_the_wait_for_a_clone_ends_if_the_root_is_used_without_one(tmp_path: Path, below: str, created: str) -> None:
    top = tmp_path.resolve() / "project"
    root = top / below
    root.mkdir(parents=True)
    commit_player(top)
    note_checkout(tmp_path, root)
    assert awaited_checkout(tmp_path, root, 0) is None
    shutil.rmtree(top)
    assert awaited_checkout(tmp_path, root, 2 * OCCUPIED_SECONDS) == top
    (root / created).mkdir(parents=True)
    assert awaited_checkout(tmp_path, root, 0) == (top if created == "games" else None)
    assert awaited_checkout(tmp_path, root, 2 * OCCUPIED_SECONDS) is None
