"""Everything can be read from a copy of one holder's root, or from a downloaded bucket, while no agent runs."""

import json
import os
import re
import shlex
import shutil
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from random import Random

import pytest
from blake3 import blake3

from node.reader.catalog import CATALOG
from tests.docs.pages import DOCS
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running, written
from tests.support.clusters.jobs import below, saves
from tests.support.clusters.old_roots import new_cluster
from tests.support.clusters.rented import Machine
from tests.support.components.command_line import spore, until
from tests.support.disks.trees import contents, files_of, flip, safetensors, write
from tests.support.lengths import sampled
from tests.support.programs.desks import Mac
from tests.support.programs.layouts import LAYOUTS
from tests.support.servers.buckets import served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.processes
DATABASE = "game/gpu/games/live.db"
GAMES = 300


@dataclass
class Disk:
    root: Path
    directories: dict[str, dict[str, bytes]]  # the files that a restore of each name must give
    files: dict[str, bytes]


def outputs(step, random):
    small = {f"samples/{number}.txt": random.randbytes(random.randrange(40, 9000)) for number in range(12)}
    return small | {f"model-{step}.safetensors": safetensors(random.randbytes(5 << 20))}


def write_all(top, files):
    shutil.rmtree(top, ignore_errors=True)
    for path, content in files.items():
        write(top / path, content)
    return top


def attempt(machine, files, *options):
    """Run a command that replaces the files of run7, and fails."""
    write_all(machine.disk / "next", files)
    script = 'cd $0; cat ./*.safetensors > /dev/null 2>&1; cp -r ../../next/. .; echo "loss 0.5"; exit 3'
    assert machine.run("run7", ["sh", "-c", script, machine.outputs], *options) == 3, machine.said()
    return files_of(machine.outputs)


def copy_plainly(source, target):
    """Keep no times, modes, hard links, symlinks or empty directories."""
    for path in source.rglob("*"):
        if path.is_file() and not path.is_symlink():
            write(target / path.relative_to(source), path.read_bytes())
    return target


def answer(*words):
    result = spore(*words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def store_runs(fleet, top, random):
    first, second = ({"SPORE_DIR": str(fleet.nodes[node].folder)} for node in ("gpu", "other"))
    states, ids = [], {}
    with Machine(top / "solo", first) as machine:
        for step in (100, 200, 300):
            states.append(attempt(machine, outputs(step, random)))
            ids[step] = fleet.ask("gpu", "snapshots", name="run7")[0]["snapshot"]
    fleet.spore("home", "restore", "run7", "--snapshot", ids[100], "--hold", "paper")
    fleet.spore("home", "restore", "run7", "--rollback", ids[200])
    shares = [below(LAYOUTS["DCP"].name, share) for share in LAYOUTS["DCP"].shares()]
    with Machine(top / "a", first) as one, Machine(top / "b", second) as two:
        saves([one, two], "sharded", shares)
    return {"run7": states[1], "sharded": shares[1] | shares[0]}


def store_artifacts(fleet, top, random):
    directories = {
        "notes": {"plan.txt": random.randbytes(99), "deep/ü.txt": random.randbytes(99)},
        "model/few": {"a.bin": random.randbytes(70_000), "b/c.txt": random.randbytes(99)},
        "model/many": {f"{number}.txt": random.randbytes(40) for number in range(1_100)},
    }
    for name, files in directories.items():
        write_all(top / name, files)
    fleet.spore("gpu", "watch", str(top / "notes"), "--name", "notes")
    files = {"model/models/found.pt": random.randbytes(3 << 20), "model/put.bin": random.randbytes(500)}
    written(fleet, "gpu", "models/found.pt", files["model/models/found.pt"])
    write(top / "model/put.bin", files["model/put.bin"])
    for name in ("few", "many", "put.bin"):
        fleet.spore("gpu", "put", str(top / "model" / name), "--kind", "model", "--name", name)
    (fleet.nodes["gpu"].root / "games").mkdir()
    with closing(sqlite3.connect(fleet.nodes["gpu"].root / "games/live.db", isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games (moves BLOB)")
        durable(fleet, "gpu", DATABASE)
        database.executemany("INSERT INTO games VALUES (?)", [(random.randbytes(2000),) for _ in range(GAMES)])
        assert fleet.ask("gpu", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
    return directories, files


@pytest.fixture(scope="module")
def disk(tmp_path_factory):
    top, random = tmp_path_factory.mktemp("recovery"), Random(7)
    with running({"home": {"provider": "one"}, "gpu": {"ephemeral": True}, "other": {"ephemeral": True}}) as fleet:
        runs = store_runs(fleet, top, random)
        directories, files = store_artifacts(fleet, top, random)
        fleet.kill("home")
        root = copy_plainly(fleet.nodes["home"].root, top / "old-root")
    return Disk(root, runs | directories, files)


def games_in(path):
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return database.execute("SELECT count(*) FROM games").fetchone()[0]


@pytest.mark.ci
def test_each_kind_of_data_returns_from_a_plain_copy_of_one_root(disk, tmp_path):
    before = contents(disk.root)
    for name in (*disk.directories, *disk.files, DATABASE):
        answer("restore", name, tmp_path / name, "--store", disk.root)
    assert {name: files_of(tmp_path / name) for name in disk.directories} == disk.directories
    assert {name: (tmp_path / name).read_bytes() for name in disk.files} == disk.files
    assert games_in(tmp_path / DATABASE) == GAMES
    rows = {row["name"]: (row["state"], row["durable_step"]) for row in answer("runs", "--store", disk.root)}
    assert (rows["run7"][1], rows["sharded"], rows["notes"]) == (200, ("finished", 100), ("watched", None))
    assert " -  finished" in spore("runs", "--store", disk.root).stdout  # the copies are unknown, not 0
    assert len(answer("runs", "run7", "--store", disk.root)["attempts"]) == 3
    snapshots = answer("restore", "run7", "--list", "--store", disk.root)
    assert [(row["step"], row["hold"]) for row in snapshots if row["hold"]] == [(100, "paper")]
    stored = {row["name"] for row in answer("verify", "--store", disk.root)["stored"] if row["whole"]}
    assert stored >= {DATABASE, "watch/run7", "model/few", "model/many", *disk.files}
    assert contents(disk.root) == before


@pytest.mark.soak
def test_each_kind_of_data_returns_on_a_mac(disk, tmp_path):
    mac = Mac(tmp_path / "mac")
    for name in (*disk.directories, "model/put.bin", DATABASE):
        mac.spore("restore", name, tmp_path / name, "--store", disk.root)
        assert mac.has_flushed_drive()
    write(tmp_path / "run7/model-200.safetensors", b"edited")
    for words in (("restore", "run7", tmp_path / "run7"), ("runs",), ("logs", "run7"), ("verify",)):
        mac.spore(*words, "--store", disk.root)
    shutil.rmtree(tmp_path / "run7/.spore-aside")
    assert {name: files_of(tmp_path / name) for name in disk.directories} == disk.directories
    assert (tmp_path / "model/put.bin").read_bytes() == disk.files["model/put.bin"]
    assert games_in(tmp_path / DATABASE) == GAMES


def test_the_commands_of_the_guide_recover_a_run(disk, tmp_path, monkeypatch):
    *offline, importing = re.findall(r"```sh\n(.*?)```", (DOCS / "guides/recovery.md").read_text(), re.DOTALL)
    shutil.copytree(disk.root, tmp_path / "old-root")

    def run(block):
        with monkeypatch.context() as patch:
            patch.chdir(tmp_path)
            results = [spore(*shlex.split(line)[1:]) for line in block.splitlines()]
        assert not [result.output for result in results if result.exit_code]
        return "".join(result.stdout for result in results)

    assert run("".join(offline)).count("loss 0.5") == 3
    assert files_of(tmp_path / "outputs") == disk.directories["run7"]
    assert games_in(tmp_path / "live.db") == GAMES
    with running({"new": {}}) as fleet:
        monkeypatch.setenv("SPORE_DIR", str(fleet.nodes["new"].folder))
        assert re.search(r"run7 +200", run(importing))
        answer("restore", "run7", tmp_path / "adopted")
    assert files_of(tmp_path / "adopted") == disk.directories["run7"]


def test_a_root_without_a_catalog_lists_its_snapshots_by_time_and_content(disk, tmp_path):
    root = shutil.copytree(disk.root, tmp_path / "root")
    shutil.rmtree(root / CATALOG)
    rows = [row for row in answer("runs", "--store", root) if row["checkpoint"] == "model-200.safetensors"]
    assert "samples" in max(rows, key=lambda row: row["time"])["why"]
    assert "peers/" in spore("verify", "--store", root).output
    for row in rows:  # the next attempt may have had a snapshot between its samples and its own checkpoint
        answer("restore", row["name"], tmp_path / row["name"], "--store", root)
    assert any(files_of(tmp_path / row["name"]) == disk.directories["run7"] for row in rows)


def test_two_damaged_copies_complete_each_other(disk, tmp_path):
    roots = [shutil.copytree(disk.root, tmp_path / name) for name in "ab"]
    for number, name in enumerate(os.listdir(disk.root / ".spore/versions")):
        flip(roots[number % 2] / ".spore/versions" / name, 0)
    assert spore("verify", "--store", roots[0]).exit_code == 1
    answer("restore", "run7", tmp_path / "back", "--store", roots[0], "--store", roots[1])
    assert files_of(tmp_path / "back") == disk.directories["run7"]


def test_a_command_that_would_change_a_store_is_refused(disk, tmp_path):
    for words in (["run7", "--hold", "x"], ["run7", disk.root], ["model/put.bin", write(tmp_path / "mine")]):
        assert spore("restore", *words, "--store", disk.root).exit_code == 2
    assert "hidden files" in spore("runs", "--store", tmp_path).output


def test_a_directory_after_to_is_read_as_a_store(disk):
    for words in (["runs"], ["logs", "run7"], ["restore", "run7", "--list"]):
        assert spore(*words, "--to", disk.root).exit_code == 0


@pytest.fixture
def root(disk, tmp_path):
    """A copy in which each artifact has one file, as it has with hard links."""
    return shutil.copytree(disk.root, tmp_path / "root", ignore=shutil.ignore_patterns("links", "many"))


def test_a_directory_artifact_loses_only_its_damaged_files(disk, root, tmp_path):
    expected = disk.directories["model/few"]
    write(root / "few/added by a file manager")
    answer("restore", "model/few", tmp_path / "whole", "--store", root)
    assert files_of(tmp_path / "whole") == expected
    flip(root / "few/b/c.txt", 0)
    result = spore("restore", "model/few", tmp_path / "part", "--store", root)
    assert (result.exit_code, "b/c.txt was not restored" in result.output) == (1, True)
    assert files_of(tmp_path / "part") == {"a.bin": expected["a.bin"]}


@pytest.mark.parametrize("name", ["run7", DATABASE])
@pytest.mark.parametrize(("harm", "code"), [("other lines", 0), ("the same line", 1), ("a full disk", 1)])
def test_a_restore_fails_if_the_catalog_may_lack_a_later_change(root, tmp_path, name, harm, code):
    for number, path in enumerate(sorted((root / CATALOG).iterdir())):
        if harm == "a full disk":
            path.with_stem(path.stem[:-8] + "0" * 8).touch()
        else:
            content = path.read_bytes()
            flip(path, content.rindex(b" writer ") if number and harm == "other lines" else content.index(b" writer "))
    assert spore("restore", name, tmp_path / "back", "--store", root).exit_code == code
    assert (tmp_path / "back").exists()


def test_a_snapshot_that_shares_the_damage_is_not_advised(disk, root, tmp_path):
    for path in (root / ".spore/versions").iterdir():
        if path.read_bytes() == disk.directories["run7"]["model-100.safetensors"]:
            flip(path, 0)
    result = spore("restore", "run7", tmp_path / "back", "--store", root)
    assert (result.exit_code, "--store" in result.output) == (1, True)
    for row in answer("restore", "run7", "--list", "--store", root):
        assert row["step"] is None or row["snapshot"] not in result.output


def test_a_database_with_a_damaged_segment_returns_while_its_pages_survive(tmp_path):
    replica = "peers/gpu/games/live.db"
    with running({"home": {"provider": "one"}, "gpu": {"ephemeral": True}}) as fleet:
        home = fleet.nodes["home"].root
        (fleet.nodes["gpu"].root / "games").mkdir()
        with closing(sqlite3.connect(fleet.folder / "new.db")) as database:
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games AS SELECT randomblob(20000000)")
        source = (fleet.folder / "new.db").rename(fleet.nodes["gpu"].root / "games/live.db")
        with closing(sqlite3.connect(source, isolation_level=None)) as database:
            assert fleet.ask("gpu", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
            until((home / replica).exists)  # so that the holder updates it in place
            database.execute("INSERT INTO games VALUES (randomblob(9000))")
            assert fleet.ask("gpu", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]
            until(lambda: games_in(home / replica) == 2)
            fleet.kill("home")
        root = copy_plainly(home, tmp_path / "root")
    shutil.rmtree(root / ".spore/trash", ignore_errors=True)  # it may have a whole version
    shutil.rmtree(root / ".spore/links", ignore_errors=True)
    segment = max((root / ".spore/versions").iterdir(), key=os.path.getsize)
    flip(segment, 200)  # the first page has been replaced since
    flip(root / replica, 1 << 20)
    answer("restore", DATABASE, tmp_path / "a.db", "--store", root)
    assert games_in(tmp_path / "a.db") == 2
    flip(segment, 1 << 20)
    result = spore("restore", DATABASE, tmp_path / "b.db", "--store", root)
    assert (result.exit_code, replica in result.output, (tmp_path / "b.db").exists()) == (1, True, False)
    flip(root / replica, 1 << 20)
    segment.unlink()
    answer("restore", DATABASE, tmp_path / "b.db", "--store", root)
    assert (tmp_path / "b.db").read_bytes() == (tmp_path / "a.db").read_bytes()


def damage(root, random):
    """Flip, cut, zero or delete a few files. The two copies of the catalog are hit more often than by chance."""
    files = sorted(path for path in (root / ".spore").rglob("*") if path.is_file() and path.stat().st_size)
    files = [path for path in files if "/links/" not in str(path) and path.name != ".gitignore"]
    chosen = random.sample(files, random.randint(1, 1 + len(files) // 6))
    chosen += [path for path in files if CATALOG in str(path) and path not in chosen and random.random() < 0.3]
    for path in chosen:
        content = bytearray(path.read_bytes())
        at, how = random.randrange(len(content)), random.randrange(4)
        path.unlink()
        if how == 0:
            content[at] ^= 1 << random.randrange(8)
        elif how == 1:
            del content[at:]
        elif how == 2:
            content[at : at + 512] = bytes(len(content[at : at + 512]))
        if how != 3:
            path.write_bytes(content)


def check_damaged(source, name, expected, top, seed):
    """The oracle searches the damaged files for each file's bytes, and for an index that gives the file its name."""
    root = shutil.copytree(source, top / "root", copy_function=os.link)
    damage(root, Random(seed))
    result = spore("restore", name, top / "back", "--store", root)
    assert result.exit_code in (0, 1), (seed, result.output)
    assert "internal" not in result.output, seed
    restored = files_of(top / "back") if (top / "back").exists() else {}
    is_described = "not be the current" not in result.output
    assert restored == expected or result.exit_code == 1, (seed, result.output)
    if is_described:
        assert restored.items() <= expected.items(), seed
    found = set(restored.items())
    if result.exit_code:
        assert spore("verify", "--store", root).exit_code == 1 or "not stored" in result.output or not is_described
        for row in answer("runs", "--store", root):
            is_candidate = row["name"] == name or row["name"].startswith("unnamed-")
            for each in answer("restore", row["name"], "--list", "--store", root) if is_candidate else ():
                if row["name"] != name or not is_described:
                    spore("restore", row["name"], top / "other", "--snapshot", each["snapshot"], "--store", root)
                    found |= files_of(top / "other").items()
                    shutil.rmtree(top / "other")
    assert surviving(source, root, expected) <= {path for path, _ in found & expected.items()}, (seed, result.output)
    shutil.rmtree(top)


def surviving(source, damaged, expected):
    def stored(root):
        return [path.read_bytes() for path in (root / ".spore").rglob("*") if path.is_file()]

    left = stored(damaged)
    hashes = [blake3(content).hexdigest().encode() for content in expected.values()]
    indexes = [each for content in stored(source) for each in re.findall(rb'\{"format":1,"mode"[^\0]*', content)]
    current = [index for index in indexes if all(each in index for each in hashes)]
    assert current
    if not all(any(index in content for content in left) for index in current):
        return set()
    return {path for path, wanted in expected.items() if any(wanted in content for content in left)}


SEEDS = [(*range(7), 134), pytest.param(sampled(range(8, 150)), marks=pytest.mark.soak)]


@pytest.mark.ci
@pytest.mark.parametrize("seeds", SEEDS, ids=["few", "many"])
def test_damage_to_a_root_costs_only_the_files_that_it_touches(disk, tmp_path, seeds):
    source = tmp_path / "source"
    shutil.copytree(disk.root / ".spore", source / ".spore", ignore=shutil.ignore_patterns("links"))
    for seed in seeds:
        check_damaged(source, "run7", disk.directories["run7"], tmp_path / "case", seed)


@pytest.mark.system
@pytest.mark.parametrize("seeds", SEEDS, ids=["few", "many"])
def test_damage_to_a_downloaded_bucket_costs_only_the_files_that_it_touches(store, tmp_path, seeds):
    random, url = Random(7), f"{store.new_bucket()}/runs"
    with Machine(tmp_path / "disk", store.env) as machine:
        for step in (100, 200):
            expected = attempt(machine, outputs(step, random), "--to", url)
    source = write_all(tmp_path / "download", store.contents(url))
    assert [(row["name"], row["state"]) for row in answer("runs", "--store", source)] == [("run7", "failed")]
    assert spore("logs", "run7", "--store", source).stdout.count("loss 0.5") == 2
    answer("verify", "--store", source)
    answer("restore", "run7", tmp_path / "whole", "--store", source)
    assert files_of(tmp_path / "whole") == expected
    for seed in seeds:
        check_damaged(source, "run7", expected, tmp_path / "case", seed)


def test_a_new_cluster_imports_each_kind_of_directory_at_its_start(disk, tmp_path):
    with new_cluster("new", {}) as fleet:
        copy_plainly(disk.root, fleet.nodes["new"].root)
        fleet.start()
        for name in ("run7", "sharded", "notes"):
            fleet.spore("new", "restore", name, str(tmp_path / name))
            assert files_of(tmp_path / name) == disk.directories[name]


def test_adopt_names_the_plain_objects_of_a_downloaded_bucket(store, tmp_path):
    url = f"{store.new_bucket()}/runs"
    with Machine(tmp_path / "disk", store.env) as machine:
        expected = attempt(machine, {"result.txt": b"1"}, "--to", url)
    source = write_all(tmp_path / "download", store.contents(url) | {"model/best.pt": b"weights"})
    with running({"new": {}}) as fleet:
        result = spore("adopt", source, "--dir", fleet.nodes["new"].folder)
        assert result.exit_code == 1
        assert "1 plain object not adopted, such as model/best.pt" in result.output
        fleet.spore("new", "restore", "run7", str(tmp_path / "back"))
    assert files_of(tmp_path / "back") == expected
