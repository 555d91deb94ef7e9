"""Nothing says "safe" wrongly although change detection is broken, or the manifest does not know the root's content."""

import os
import sqlite3
import subprocess
import time
from contextlib import closing

import pytest

from node.base.ipc.client import Client
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.rented import Machine, token_of
from tests.support.disks.trees import write
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

# No events arrive, a file's stamp never changes, and no scan finds a file named `invisible`.
BROKEN = """
from node.base.host import inotify as kernel
from node.ingest.root import overwrites
from node.base.files import inotify
from node.capture.watch import capture, databases, file_store, rechecks, scan

kernel._decode = lambda _: []
inotify.Notifications.watch = lambda *_: None
overwrites.Overwrites.may_have_unreported_write = lambda *_: False
rechecks.Rechecks.mark_outdated = lambda *_: set()
for module in (capture, databases, file_store, scan):
    module.stamp_of = lambda *_: 2
scan._log_stamp = lambda *_: 0
scan.Scanner._is_excluded = lambda self, folder, fd, path, is_folder: path == "invisible"
"""


@pytest.fixture(scope="module")
def fleet():
    with running({"home": {}}) as started:
        yield started


@pytest.fixture
def broken(fleet, tmp_path):
    write(tmp_path / "site/sitecustomize.py", BROKEN.encode())
    with Machine(tmp_path / "disk") as machine:
        assert machine.spore("join", token_of(fleet), "--node", f"gpu-{os.urandom(4).hex()}") == 0
        healthy = machine.env
        machine.env = healthy | {"PYTHONPATH": f"{tmp_path / 'site'}:{ROOT}"}
        machine.start_agent()
        machine.env = healthy
        yield machine


def ask_safe(machine):
    with Client(machine.data) as client:
        return client.ask("safe", deadline_seconds=GENEROUS_SECONDS)


@pytest.mark.ci
def test_safe_drain_and_the_last_report_repair_missed_writes_or_say_no(fleet, broken, tmp_path):
    write(broken.outputs / "a/result.json", b"1")
    with (
        closing(sqlite3.connect(broken.outputs / "study.db", isolation_level=None)) as database,
        open(broken.outputs / "train.log", "wb", buffering=0) as log,
    ):
        database.executescript("pragma journal_mode=wal; create table t(b); insert into t values (zeroblob(300000))")
        database.execute("pragma wal_checkpoint(truncate)").fetchall()  # so the main file equals the first copy
        log.write(b"one\n")
        assert broken.spore("watch", broken.outputs, "--name", "study") == 0
        assert ask_safe(broken)["safe"]
        database.execute("insert into t values (2)")
        log.write(b"two\n")
        (broken.outputs / "a/result.json").write_bytes(b"2")
        assert ask_safe(broken)["safe"]
        fleet.spore("home", "restore", "study", str(tmp_path / "back"))
    assert (tmp_path / "back/a/result.json").read_bytes() == b"2"
    assert (tmp_path / "back/train.log").read_bytes() == b"one\ntwo\n"
    with closing(sqlite3.connect(tmp_path / "back/study.db")) as copy:
        assert copy.execute("select count(*) from t").fetchone() == (2,)

    write(broken.outputs / "invisible", b"3")
    assert [row["name"] for row in ask_safe(broken)["lost"]] == [str(broken.outputs / "invisible")]
    with Client(broken.data) as client:
        assert "invisible" in client.ask("drain", deadline_seconds=GENEROUS_SECONDS)["why"]
    broken.agent.terminate()
    assert broken.agent.wait(GENEROUS_SECONDS) != 0
    assert "invisible: differs" in (broken.data / "agent.log").read_text()


def test_new_files_and_commits_in_the_root_are_stored_without_events(fleet, broken, tmp_path):
    root = broken.data / "files"
    write(root / "models/first.pt", b"1")
    (root / "games").mkdir(exist_ok=True)
    with closing(sqlite3.connect(root / "games/live.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table t as select randomblob(1200000)")
        assert ask_safe(broken)["safe"]
        database.execute("insert into t values (1)")
        assert ask_safe(broken)["safe"]
        before = (root / "models").stat()
        write(root / "models/second.pt", b"2")
        os.utime(root / "models", ns=(before.st_atime_ns, before.st_mtime_ns))
        database.execute("insert into t values (2)")
        assert ask_safe(broken)["safe"]
        broken.agent.kill()
    for row in fleet.rows("home", "ls"):
        if row["name"].endswith(("second.pt", "live.db")):
            fleet.spore("home", "get", row["name"], "-o", str(tmp_path / os.path.basename(row["name"])))
    assert (tmp_path / "second.pt").read_bytes() == b"2"
    with closing(sqlite3.connect(tmp_path / "live.db")) as copy:
        assert copy.execute("select count(*) from t").fetchone() == (3,)


@pytest.mark.main
def test_a_run_repairs_a_missed_write_or_fails(fleet, broken, tmp_path):
    write(broken.outputs / "result.json", b"1\n")
    script = "echo started; until [ -e $0/../end ]; do sleep 0.05; done; echo 2 > $0/result.json"
    broken.start("run7", ["sh", "-c", script, broken.outputs]).heard("started")
    assert ask_safe(broken)["safe"]
    (broken.outputs.parent / "end").touch()
    assert broken.wait() == 0, broken.said()
    fleet.spore("home", "restore", "run7", str(tmp_path / "back"))
    assert (tmp_path / "back/result.json").read_bytes() == b"2\n"

    command = ["sh", "-c", "echo 3 > $0/invisible", broken.outputs]
    assert broken.run("run7", command, "--again", "--safe-wait", 1) not in (0, 75)
    assert "invisible" in broken.said()


@pytest.mark.main
def test_content_that_the_manifest_does_not_know_is_not_safe(fleet, tmp_path):
    digest = "ab" * 32
    with Machine(tmp_path / "disk").join(token_of(fleet), "keeper") as machine:
        root = machine.data / "files"
        for harmless in (f"versions/{digest}.other", f"trash/{digest}", "catalog/x", "staging/keeper/draft-99"):
            write(root / ".spore" / harmless, b"x")
        write(root / "peers/gone/.DS_Store", b"x")
        assert ask_safe(machine)["safe"]
        unknown = [f".spore/folders/{digest}", f".spore/versions/{digest}", "peers/gone/model.pt"]
        for path in (f"{unknown[0]}/file", *unknown[1:]):
            write(root / path, b"x")
        answer = ask_safe(machine)
        assert [row["name"] for row in answer["lost"]] == unknown
        assert "spore adopt" in answer["why"]


@pytest.fixture
def whole_seconds(tmp_path):
    """A file system whose inodes have no space for nanoseconds."""
    image, folder = tmp_path / "image", tmp_path / "mounted"
    folder.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-I", "128", image, "8G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    yield folder
    subprocess.run(["umount", "-l", folder], check=True)


@pytest.mark.system
@pytest.mark.soak
def test_a_file_in_the_root_that_is_rewritten_within_a_whole_second_is_found(fleet, whole_seconds, tmp_path):
    with Machine(whole_seconds / "disk").join(token_of(fleet), "coarse") as machine:
        file, link = machine.data / "files/data/games.npz", machine.disk / "link"
        write(link, b"1")
        file.parent.mkdir(exist_ok=True)
        time.sleep(1.02 - time.time() % 1)  # on a slow machine the second ends, and a scan finds the write
        link.write_bytes(b"1")
        os.link(link, file)
        assert ask_safe(machine)["safe"]
        link.write_bytes(b"2")  # causes no event in the root
        assert ask_safe(machine)["safe"]
        assert [copy.read_bytes() for copy in fleet.nodes["home"].root.rglob("games.npz")] == [b"2"]
