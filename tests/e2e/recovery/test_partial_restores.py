"""Restores of runs whose only copy is damaged, on a holder and in a bucket."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import spore
from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from node.reader.backups.layout import CONTROL, CONTROLS
from storage.portable.scan import MANY_FILES
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.backups import keys_of
from tests.support.clusters.jobs import below, saves
from tests.support.clusters.live_databases import CREATE, FILL, KINDS, NAME, PATH, shows
from tests.support.clusters.rented import ROOT, SPORE, Machine, token_of
from tests.support.components.live_files import dump_of, program
from tests.support.disks.folders import write_folder
from tests.support.disks.trees import files_of, safetensors, write
from tests.support.programs.layouts import LAYOUTS
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system
SAVE = "step-100.safetensors"
DATABASES = """
import os, sqlite3, sys, time
os.mkdir(f"{sys.argv[1]}/db")
opened = {name: sqlite3.connect(f"{sys.argv[1]}/db/{name}.db") for name in ("one", "two")}
for name, db in opened.items():
    db.executescript(f"pragma journal_mode=wal; create table t as select '<row of {name}>' a, randomblob(20000000) b")
print("committed", flush=True)
time.sleep(600)
"""


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    """`home` is the only holder."""
    with running({"home": {}, "laptop": {}}, min_copies=1, exclude_from_sync=["laptop"]) as started:
        yield started


def outputs(sample_bytes: int) -> dict[str, bytes]:
    samples = {f"samples/{number}.dat": os.urandom(sample_bytes) for number in range(20)}
    return samples | {SAVE: safetensors(os.urandom(5 << 20))}


def flipped(part: bytes, content: bytes) -> bytes:
    return part.replace(content, bytes([content[0] ^ 1]) + content[1:])


def copies_with(fleet: LocalFleet, content: bytes) -> list[Path]:
    copies = [path for path in fleet.nodes["home"].root.glob(".spore/versions/*") if content in path.read_bytes()]
    assert copies
    return copies


def rot(fleet: LocalFleet, content: bytes) -> None:
    for path in copies_with(fleet, content):
        status = path.stat()
        path.chmod(0o600)
        path.write_bytes(flipped(path.read_bytes(), content))
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def lose(fleet: LocalFleet, content: bytes) -> None:
    for path in copies_with(fleet, content):
        path.unlink()


def leave(fleet: LocalFleet, *machines: Machine) -> None:
    for machine in machines:
        machine.spore("stop")
    for node in fleet.nodes:
        fleet.until(lambda n=node: fleet.ask(n, "status")["members"]["alive"] == 2, "they have left", GENEROUS_SECONDS)


def missing_in(done: subprocess.CompletedProcess[str]) -> set[str]:
    assert done.stdout, done.stderr
    missing = set(json.loads(done.stdout)["missing"])
    assert done.returncode == bool(missing), done.stderr
    assert all(f"{path} was not restored" in done.stderr for path in missing)
    return missing


def restore(fleet: LocalFleet, node: str, target: Path, *options: str) -> set[str]:
    return missing_in(fleet.spore(node, "restore", "run7", str(target), "--json", *options, check=False))


@pytest.mark.main
def test_a_run_whose_holder_has_lost_the_save_and_one_bit(fleet: LocalFleet, tmp_path: Path) -> None:
    files, source = outputs(100_000), tmp_path / "source"
    write_folder(source, files)
    with Machine(tmp_path / "gpu").join(token_of(fleet), "gpu") as machine:
        assert machine.run("run7", ["true"]) == 0, machine.said()
        fleet.ask("home", "hold", name="run7", label="empty")  # this older snapshot stays intact
        assert machine.run("run7", ["cp", "-r", f"{source}/.", machine.outputs], "--again") == 0, machine.said()
        leave(fleet, machine)
    lose(fleet, files[SAVE])
    rot(fleet, files["samples/7.dat"])
    for node in ("laptop", "home"):  # the second knows of the damage beforehand
        assert restore(fleet, node, tmp_path / node) == {SAVE, "samples/7.dat"}
        assert files_of(tmp_path / node) == files_of(source, without=[SAVE, "samples/7.dat"])
    assert not restore(fleet, "laptop", tmp_path / "one", "--only", "samples/8.dat")

    with Machine(tmp_path / "next", {"SPORE_DIR": str(fleet.nodes["laptop"].folder)}) as machine:
        assert machine.run("run7", ["true"], "--again", "--wait", "0.1") != 0
        assert "damaged or lost" in machine.said()
        shutil.copytree(tmp_path / "home", machine.outputs, dirs_exist_ok=True)
        assert machine.run("fork", ["true"]) != 0
        assert "lacked files" in machine.said()
        assert machine.run("fork", ["true"], "--force") == 0, machine.said()


@pytest.mark.soak
def test_many_damaged_parts_cost_no_intact_part_of_their_holder(fleet: LocalFleet, tmp_path: Path) -> None:
    files = {f"{number}.dat": os.urandom((5 << 20) - number) for number in range(24)}  # they are read in this order
    with Machine(tmp_path / "gpu").join(token_of(fleet), "gpu") as machine:
        write_folder(machine.outputs, files)
        assert machine.run("run7", ["true"]) == 0, machine.said()
        leave(fleet, machine)
    damaged = {f"{number}.dat" for number in range(16)}
    for path in damaged:
        rot(fleet, files[path][:100])
    assert restore(fleet, "laptop", tmp_path / "back") == damaged


@pytest.mark.soak
def test_a_damaged_live_database_is_left_out_as_a_whole(fleet: LocalFleet, tmp_path: Path) -> None:
    with Machine(tmp_path / "gpu").join(token_of(fleet), "gpu") as machine:
        machine.start("run7", [sys.executable, "-c", DATABASES, machine.outputs]).heard("committed")
        with Client(machine.data) as client:
            assert client.ask("snapshot", name="run7", timeout_seconds=GENEROUS_SECONDS)["durable"]
        machine.destroy()
        leave(fleet)
    rot(fleet, b"<row of one>")
    assert restore(fleet, "home", tmp_path / "back") == {"db/one.db"}
    assert list(files_of(tmp_path / "back")) == ["db/two.db"]


def test_a_damaged_save_of_two_hosts(fleet: LocalFleet, tmp_path: Path) -> None:
    first, second = (below("step-100", share) for share in LAYOUTS["DCP"].shares())
    first |= {"step-100/large.bin": os.urandom(5 << 20), "log.txt": b"1"}
    second |= {"step-100/small.bin": os.urandom(1000)}
    with Machine(tmp_path / "a").join(token_of(fleet), "a") as a, Machine(tmp_path / "b") as b:
        saves([a, b.join(token_of(fleet), "b")], "run7", [first, second])
        leave(fleet, a, b)
    lose(fleet, first.pop("step-100/large.bin"))
    rot(fleet, second.pop("step-100/small.bin"))
    write(tmp_path / "back/log.txt", b"1")
    write(tmp_path / "back/step-50/model.bin", b"mine")
    assert restore(fleet, "home", tmp_path / "back") == {"step-100/large.bin", "step-100/small.bin"}
    assert files_of(tmp_path / "back") == first | second | {"step-50/model.bin": b"mine"}
    assert not restore(fleet, "home", tmp_path / "shards", "--only", "*.distcp")

    lose(fleet, b'"small.bin"')  # the second host's index
    assert restore(fleet, "laptop", tmp_path / "half") == {"*", "step-100/large.bin"}
    assert files_of(tmp_path / "half") == first
    assert not restore(fleet, "laptop", tmp_path / "one", "--only", "step-100/__0_0.distcp")


@pytest.mark.soak
def test_a_damaged_directory_of_many_files(fleet: LocalFleet, tmp_path: Path) -> None:
    files = {f"{number}.dat": os.urandom(100) for number in range(MANY_FILES)}
    write_folder(tmp_path / "set", files)
    name = spore.put(tmp_path / "set", kind="checkpoint", wait=0, directory=fleet.nodes["home"].folder).name
    rot(fleet, files.pop("7.dat"))
    done = fleet.spore("home", "get", name, "-o", str(tmp_path / "back"), check=False)
    assert done.returncode == 1
    assert "7.dat was not restored" in done.stderr
    assert files_of(next(tmp_path.glob(".back.*/files"))) == files


class Bucket:
    """A bucket with the run `run7`. Its first attempt wrote `config.txt`, and its second one `files`."""

    def __init__(self, store: Store, machine: Machine, files: dict[str, bytes]) -> None:
        self.store, self.machine, self.url = store, machine, store.new_bucket()
        self.name = self.url.split("/")[2]
        write(machine.outputs / "config.txt", "first")
        assert machine.run("run7", ["echo", "trained"], "--to", self.url) == 0, machine.said()
        write_folder(machine.disk / "next", files)
        command = ["cp", "-r", f"{machine.disk}/next/.", machine.outputs]
        assert machine.run("run7", command, "--to", self.url, "--again") == 0, machine.said()

    def objects(self, word: str = "") -> dict[str, bytes]:
        keys = (key for key in keys_of(self.store, self.url) if word in key)
        return {key: self.store.sdk.get_object(Bucket=self.name, Key=key)["Body"].read() for key in keys}

    def put(self, key: str, content: bytes | None) -> None:
        if content is None:
            self.store.sdk.delete_object(Bucket=self.name, Key=key)
        else:
            self.store.sdk.put_object(Bucket=self.name, Key=key, Body=content)

    def spore(self, *words: object) -> subprocess.CompletedProcess[str]:
        command = [*SPORE, *map(str, words), "--to", self.url]
        return subprocess.run(command, env=self.machine.env, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.slow
@pytest.mark.parametrize("sample_bytes", [100, pytest.param(100_000, marks=pytest.mark.soak)])  # in a bundle, and not
def test_damaged_parts_in_a_bucket(store: Store, tmp_path: Path, sample_bytes: int) -> None:
    files = outputs(sample_bytes)
    with Machine(tmp_path / "gpu", store.env) as machine, Machine(tmp_path / "next", store.env) as other:
        bucket = Bucket(store, machine, files)
        for key, part in bucket.objects("/parts/").items():
            if part == files[SAVE]:
                bucket.put(key, None)
            elif files["samples/7.dat"] in part:
                bucket.put(key, flipped(part, files["samples/7.dat"])[:-1])
        assert missing_in(bucket.spore("restore", "run7", tmp_path / "back", "--json")) == {SAVE, "samples/7.dat"}
        assert files_of(tmp_path / "back") == files_of(machine.outputs, without=[SAVE, "samples/7.dat"])
        assert other.run("run7", ["true"], "--to", bucket.url, "--again") != 0
        assert "damaged" in other.said()


@pytest.mark.soak
def test_damaged_records_in_a_bucket(store: Store, tmp_path: Path) -> None:
    with Machine(tmp_path / "gpu", store.env) as machine, Machine(tmp_path / "other", store.env) as other:
        write(machine.outputs / "step-50.safetensors", safetensors(b"earlier"))
        bucket = Bucket(store, machine, outputs(100))
        assert other.run("run8", ["true"], "--to", bucket.url) == 0, other.said()
        documents = [key for key in bucket.objects("watch_run7-") if "/snapshots/" in key]
        control = max(documents).partition("/snapshots/")[0] + f"/{CONTROLS}{'0' * 16}{CONTROL}"
        bucket.put(control, b"damaged")
        done = bucket.spore("restore", "run7", tmp_path / "doubted")
        assert (done.returncode, (tmp_path / "doubted").exists()) == (1, True), done.stderr
        bucket.put(control, None)
        bucket.put(".spore/runs/run7.json", b"damaged")
        for content in (b"damaged", None):
            bucket.put(max(documents), content)
            done = bucket.spore("restore", "run7", tmp_path / "back")
            assert (done.returncode, (tmp_path / "back").exists()) == (1, False), done.stderr
        older = json.loads(bucket.spore("restore", "run7", "--list", "--json").stdout)[0]["snapshot"]
        assert older in done.stderr
        assert not missing_in(bucket.spore("restore", "run7", tmp_path / "back", "--snapshot", older, "--json"))

        for key in (*documents, *(key for key in bucket.objects("watch_run7-") if "/controls/" in key)):
            bucket.put(key, b"damaged")
        done = bucket.spore("runs", "--json")
        assert {row["name"] for row in json.loads(done.stdout)} == {"run8"}
        assert "run7 cannot be restored" in done.stderr
        assert "trained" in bucket.spore("logs", "run7").stdout


@pytest.mark.soak
def test_get_names_the_damaged_file_of_a_watched_directory(fleet: LocalFleet, tmp_path: Path) -> None:
    files = outputs(100_000)
    fleet.spore("laptop", "watch", str(write_folder(tmp_path / "notes", files)), "--wait")
    fleet.kill("laptop")
    rot(fleet, files["samples/7.dat"])
    done = fleet.spore("home", "get", "watch/notes", "-o", str(tmp_path / "back"), check=False)
    assert (done.returncode, "samples/7.dat was not restored" in done.stderr) == (1, True), done.stderr
    assert files_of(tmp_path / "back") == files_of(tmp_path / "notes", without=["samples/7.dat"])


@pytest.mark.soak
def test_a_client_reads_one_file_of_a_remote_directory(fleet: LocalFleet, tmp_path: Path) -> None:
    files = {name: os.urandom(3 << 20) for name in ("a.bin", "b.bin")}
    laptop = fleet.nodes["laptop"].folder
    name = spore.put(write_folder(tmp_path / "set", files), kind="file", directory=fleet.nodes["home"].folder).name
    fleet.until(lambda: (fleet.where("laptop", name) or {}).get("holders"), "it is known", GENEROUS_SECONDS)
    assert spore.read(f"{name}/b.bin", directory=laptop) == files["b.bin"]


@pytest.mark.soak
def test_a_get_that_finds_a_damaged_segment_has_it_repaired() -> None:
    with (
        running({"home": {}, "a": {}}, KINDS, min_copies=1, copy_max="1 MiB") as fleet,
        program(fleet.nodes["a"].root / PATH) as writer,
    ):
        writer.path.parent.mkdir()
        writer.run(f"{CREATE}; {FILL}")
        fleet.until(lambda: NAME in fleet.ask("a", "status")["lag_seconds"], "it is a stream", GENEROUS_SECONDS)
        fleet.ask("a", "wait", name=NAME, copies=1, timeout_seconds=GENEROUS_SECONDS)
        shows(fleet, "home", f"peers/a/{PATH}", writer.run("dump"))
        segment = max((fleet.nodes["home"].root / ".spore/versions").iterdir(), key=os.path.getsize)
        rot(fleet, segment.read_bytes()[500_000:500_200])
        get = ("get", NAME, "-o", str(fleet.folder / "back.db"))
        fleet.until(lambda: not fleet.spore("home", *get, check=False).returncode, "it is repaired", GENEROUS_SECONDS)
        assert dump_of(fleet.folder / "back.db") == writer.run("dump")
