"""Tests `spore put` of a directory of many small files, which nodes store as its archive before they extract it."""

import os
from pathlib import Path

from storage.blobstore.stored_archives import ENTRIES_MIN
from tests.support.agents import GENEROUS_SECONDS, running, started
from tests.support.folders import read_folder, write_folder

NAME = "checkpoint/set"
FILES = {f"{number % 4}/{number}.npz": os.urandom(9_000) for number in range(ENTRIES_MIN)}
CHANGED = FILES | {"0/0.npz": b"a shorter file moves all later ones"}


def test_a_directory_of_many_files_is_recovered_extracted_updated_and_undeleted(tmp_path: Path) -> None:
    source = write_folder(tmp_path / "set", FILES)
    with running(only=("a",)) as fleet:

        def settled(files: dict[str, bytes], *nodes: str) -> None:
            for root in (fleet.nodes[node].root for node in nodes):

                def is_extracted(root: Path = root) -> bool:
                    is_new = (root / "set").is_dir() and (root / "set/0/0.npz").read_bytes() == files["0/0.npz"]
                    return is_new and not any((root / ".spore/versions").iterdir())

                fleet.until(is_extracted, f"{root} has the directory instead of its archive", GENEROUS_SECONDS)
                assert read_folder(root / "set") == files

        fleet.spore("a", "put", str(source), "--kind", "checkpoint")
        assert len(list((fleet.nodes["a"].root / ".spore/versions").iterdir())) == 1
        fleet.spore("a", "get", NAME, "-o", str(tmp_path / "first"))
        assert read_folder(tmp_path / "first") == FILES
        fleet.kill("a")
        started(fleet, "b", "c")
        fleet.spore("b", "adopt", str(fleet.nodes["a"].folder))
        settled(FILES, "b", "c")

        write_folder(source, CHANGED)
        sent_bytes = fleet.ask("b", "status")["sent_bytes"]
        fleet.spore("b", "put", str(source), "--kind", "checkpoint", "--wait", "1")
        settled(CHANGED, "c")
        assert fleet.ask("b", "status")["sent_bytes"] - sent_bytes < sum(map(len, FILES.values())) / 3

        fleet.spore("b", "rm", NAME)
        fleet.until(lambda: not (fleet.nodes["c"].root / "set").exists(), "c deletes it", GENEROUS_SECONDS)
        fleet.spore("c", "undelete", NAME)
        fleet.spore("c", "get", f"{NAME}/0/0.npz", "-o", str(tmp_path / "one"))
        assert (tmp_path / "one").read_bytes() == CHANGED["0/0.npz"]
