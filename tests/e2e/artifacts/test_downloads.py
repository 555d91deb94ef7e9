"""`get` and `restore` write straight into their destination, also on a node whose disk is above its cap."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from blake3 import blake3

import spore
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.scan import MANY_FILES
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.live_databases import CREATE, FILL
from tests.support.clusters.many_files import knows
from tests.support.components.live_files import dump_of, program
from tests.support.disks.blobstores import some_bytes
from tests.support.disks.folders import read_folder, write_folder
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

MIB = 1 << 20
FILES = {"config.json": b"{}", "one.bin": some_bytes(9 * MIB + 5, seed=1), "two.bin": some_bytes(40 * MIB, seed=2)}
FULL = {"max_disk_usage_percent": 1, "min_free_disk_percent": 99}
KINDS = {"kinds": {"game": {"rows": "games.id"}}}


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFleet]:
    """Nodes a and b have the files as `file/step`, `file/two.bin` and the watch `step`. Node c accepts no replica."""
    folder = tmp_path_factory.mktemp("downloads") / "step"
    write_folder(folder, FILES)
    with running({"a": {}, "b": {}, "c": FULL}, sections=KINDS, min_copies=1, copy_max="1 MiB") as fleet:
        for path in (folder, folder / "two.bin"):
            fleet.spore("a", "put", str(path), "--kind", "file", "--wait", "1")
        fleet.spore("a", "watch", str(folder), "--wait")
        fleet.spore("a", "unwatch", "step")
        fleet.until(lambda: [row for row in fleet.ask("c", "watches") if row["durable"]], "c knows the snapshot")
        yield fleet


def sent_bytes(fleet: LocalFleet) -> int:
    return sum(fleet.ask(node, "status")["sent_bytes"] for node in "ab")


def large_files(top: Path) -> list[Path]:
    """A running command renames and deletes files, so the listing may have missing ones."""
    found = []
    for folder, _, names in os.walk(top):
        for path in (Path(folder, name) for name in names):
            with suppress(FileNotFoundError):
                if path.lstat().st_blocks * 512 > 20 * MIB:
                    found.append(path)
    return found


def kill_midway(fleet: LocalFleet, top: Path, *words: str) -> Path:
    """Kill a command once it has written half of the largest file, and return that file."""
    staging = fleet.nodes["c"].root / ".spore/staging/c"
    staged_before = set(staging.glob("*.leaves"))
    for node in "ab":
        fleet.ask(node, "limit", rate="60 Mbit/s")
    with subprocess.Popen(fleet.command("c", *words), cwd=ROOT) as command:
        fleet.until(lambda: large_files(top), "half of the file has arrived", GENEROUS_SECONDS)
        command.kill()
    for node in "ab":
        fleet.spore(node, "limit", "default")
    assert set(staging.glob("*.leaves")) <= staged_before
    return large_files(top)[0]


@pytest.mark.parametrize("words", [("get", "file/step", "-o"), ("get", "file/two.bin", "-o"), ("restore", "step")])
def test_a_killed_download_continues_in_its_destination(fleet: LocalFleet, tmp_path: Path, words: tuple[str]) -> None:
    back = tmp_path / "back"
    kill_midway(fleet, tmp_path, *words, str(back))
    assert not (back / "two.bin").exists()
    before = sent_bytes(fleet)
    fleet.spore("c", *words, str(back))
    assert read_folder(back) == FILES if back.is_dir() else back.read_bytes() == FILES["two.bin"]
    assert sent_bytes(fleet) - before < len(FILES["two.bin"])
    assert list(tmp_path.iterdir()) == [back]


@pytest.mark.main
def test_a_get_whose_kept_bytes_are_damaged_starts_again(fleet: LocalFleet, tmp_path: Path) -> None:
    words = ("get", "file/step", "-o", str(tmp_path / "back"))
    with kill_midway(fleet, tmp_path, *words).open("r+b") as file:
        file.write(bytes(100))
    fleet.spore("c", *words)
    assert read_folder(tmp_path / "back") == FILES


@pytest.mark.ci
def test_the_cap_applies_to_no_kind_of_download(fleet: LocalFleet, tmp_path: Path) -> None:
    spore.get("file/step", tmp_path / "by-client", directory=fleet.nodes["c"].folder)
    assert read_folder(tmp_path / "by-client") == FILES
    facts = json.loads(fleet.spore("c", "get", "file/step/one.bin", "-o", str(tmp_path / "one"), "--json").stdout)
    assert ((tmp_path / "one").read_bytes(), facts["blake3"]) == (
        FILES["one.bin"],
        blake3(FILES["one.bin"]).hexdigest(),
    )
    (tmp_path / "small").write_text("staged, because it has one chunk")
    fleet.spore("a", "put", str(tmp_path / "small"), "--kind", "file", "--wait", "1")
    fleet.until(lambda: (fleet.where("c", "file/small") or {}).get("holders"), "c knows the holders")
    assert fleet.spore("c", "get", "file/small", "-o", "-").stdout == "staged, because it has one chunk"


def test_the_cap_does_not_apply_to_a_live_database(fleet: LocalFleet, tmp_path: Path) -> None:
    name = "game/a/games/live.db"
    with program(fleet.nodes["a"].root / "games/live.db") as writer:
        writer.path.parent.mkdir(exist_ok=True)
        writer.run(f"{CREATE}; {FILL}; {FILL}")
        fleet.until(lambda: name in fleet.ask("a", "status")["lag_seconds"], "it is a stream", GENEROUS_SECONDS)
        assert fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        fleet.until(lambda: (fleet.where("c", name) or {}).get("holders"), "c knows the holders")
        fleet.spore("c", "get", name, "-o", str(tmp_path / "back.db"))
        assert dump_of(tmp_path / "back.db") == writer.run("dump")


@pytest.mark.slow
def test_a_killed_get_of_a_live_database_continues_in_its_destination(fleet: LocalFleet, tmp_path: Path) -> None:
    name, back = "game/a/games/large.db", tmp_path / "back.db"
    words = ("get", name, "-o", str(back))
    with program(fleet.nodes["a"].root / "games/large.db") as writer:
        writer.path.parent.mkdir(exist_ok=True)
        writer.run(f"{CREATE}; {FILL.replace('2000', '66000')}")
        fleet.until(lambda: name in fleet.ask("a", "status")["lag_seconds"], "it is a stream", GENEROUS_SECONDS)
        writer.run("UPDATE games SET moves = 'changed' WHERE id % 100 = 0")
        assert fleet.ask("a", "wait", name=name, copies=1, timeout_seconds=GENEROUS_SECONDS)["durable"]
        staged = json.loads(fleet.spore("a", "get", name, "-o", str(tmp_path / "own.db"), "--json").stdout)
        (tmp_path / "own.db").unlink()
        knows(fleet, "c", staged["digest"], name)
        words += ("--version", staged["digest"])
        for is_damaged in (False, True):
            with kill_midway(fleet, tmp_path, *words).open("r+b") as file:
                file.seek(MIB)
                file.write(bytes(100 * is_damaged))
            before = sent_bytes(fleet)
            assert json.loads(fleet.spore("c", *words, "--json").stdout) == staged | {"path": str(back)}
            assert is_damaged or sent_bytes(fleet) - before < staged["size"]
            assert blake3(back.read_bytes()).hexdigest() == staged["blake3"]
            assert list(tmp_path.iterdir()) == [back]
            back.unlink()


def test_a_killed_get_of_many_files_continues_in_its_destination(fleet: LocalFleet, tmp_path: Path) -> None:
    source, back = tmp_path / "many", tmp_path / "downloads/back"
    files = FILES | {f"{number % 7}/{number}.txt": b"%d" % number for number in range(MANY_FILES)}
    write_folder(source, files)
    (source / "empty").mkdir(0o750)
    (source / "link").symlink_to("config.json")
    saved = spore.put(source, kind="file", wait=1, directory=fleet.nodes["a"].folder)
    knows(fleet, "c", saved.digest, saved.name)
    from_archive = json.loads(fleet.spore("a", "get", saved.name, "-o", str(tmp_path / "own"), "--json").stdout)

    back.parent.mkdir()
    words = ("get", saved.name, "-o", str(back))
    kill_midway(fleet, back.parent, *words)
    before = sent_bytes(fleet)
    assert json.loads(fleet.spore("c", *words, "--json").stdout) == from_archive | {"path": str(back)}
    assert sent_bytes(fleet) - before < len(FILES["two.bin"])
    assert list(back.parent.iterdir()) == [back]
    assert modes_in(back) == modes_in(tmp_path / "own")
    assert subprocess.run(["diff", "-r", source, back], check=False).returncode == 0

    fleet.spore("c", "get", f"{saved.name}/one.bin", "-o", str(tmp_path / "one.bin"))
    assert (tmp_path / "one.bin").read_bytes() == FILES["one.bin"]


def modes_in(top: Path) -> dict[Path, int]:
    return {path.relative_to(top): path.lstat().st_mode for path in (top, *top.rglob("*"))}


def test_a_partial_restore_downloads_only_its_paths_and_continues_no_watch(fleet: LocalFleet, tmp_path: Path) -> None:
    before = sent_bytes(fleet)
    fleet.spore("c", "restore", "step", str(tmp_path), "--only", "*.json", "--only", "one.bin")
    assert read_folder(tmp_path) == {path: FILES[path] for path in ("config.json", "one.bin")}
    assert sent_bytes(fleet) - before < len(FILES["one.bin"]) + MIB
    watching = subprocess.run(
        fleet.command("c", "watch", str(tmp_path), "--name", "step"), capture_output=True, cwd=ROOT, check=False
    )
    assert b"[conflict]" in watching.stderr
