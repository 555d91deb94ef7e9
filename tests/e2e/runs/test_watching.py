"""Watches and restores a user's directory on real agents."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.commands.restore import LocalPolicy, restore
from protocol.errors import Code
from protocol.replication.withdrawals import HEARD_MS
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, logged, running, started
from tests.support.clusters.watches import restored, snapshot
from tests.support.disks.trees import contents, save_checkpoint, write
from tests.support.lengths import scaled

pytestmark = pytest.mark.system
LARGE = 5 << 20
LIVE_ROWS = ("records", "holdings WHERE present", "places", "chunks")


def stored_bytes(fleet: LocalFleet, node: str) -> int:
    sizes = {}
    for folder, _, names in os.walk(fleet.nodes[node].root):
        if ".spore/trash" in folder:
            continue
        for name in names:
            try:
                status = os.lstat(f"{folder}/{name}")
            except FileNotFoundError:
                continue
            sizes[status.st_ino] = status.st_size
    return sum(sizes.values())


def project(top: Path) -> Path:
    for number in range(200):
        write(top / f"samples/{number // 50}/{number}.npz", os.urandom(500))
    write(top / "table/old.parquet", b"old rows")
    write(top / "run.sh", "#!/bin/sh\n").chmod(0o755)
    write(top / ".env", "TOKEN=1")
    write(top / "__pycache__/train.pyc")
    (top / "empty").mkdir()
    (top / "best").symlink_to("checkpoint-1")
    save_checkpoint(top, 1, LARGE)
    return top


@pytest.mark.ci
def test_a_project_moves_to_another_machine_and_continues(tmp_path: Path) -> None:
    here, there = project(tmp_path / "outputs"), tmp_path / "there"
    with (
        running({**HOSTS, "d": {"excluded": True}}, copy_max="1MB", flush_seconds=GENEROUS_SECONDS) as fleet,
        closing(sqlite3.connect(here / "games.db")) as games,
    ):
        games.executescript("PRAGMA journal_mode=WAL; CREATE TABLE games(id); INSERT INTO games VALUES (7)")
        assert ".env" in fleet.spore("a", "watch", str(here), "--name", "run", "--wait").stdout
        logged(fleet, "a", ".env", "secret")

        # Without any request, a save is snapshotted; a torn one is not, and the node is then not safe.
        save_checkpoint(here, 2, LARGE)
        fleet.until(lambda: fleet.ask("a", "watches")[0]["step"] == 2, "the save is in a snapshot", GENEROUS_SECONDS)
        torn = save_checkpoint(here, 3, finish=False)
        (here / "table/old.parquet").unlink()
        write(here / "table/new.parquet", b"new rows")
        assert [row["path"] for row in snapshot(fleet, "a")["pending"]] == ["checkpoint-3"]
        assert [row["name"] for row in fleet.ask("a", "safe", deadline_seconds=20)["lost"]] == [str(torn)]
        assert [group["example"] for group in fleet.ask("a", "unprotected")["groups"]] == [str(torn)]
        shutil.rmtree(torn)
        assert fleet.ask("a", "safe", deadline_seconds=GENEROUS_SECONDS)["safe"]

        # The origin has deleted its copies, so only the audit shows that the holders lost theirs. It sends them again.
        fleet.until(lambda: stored_bytes(fleet, "a") < LARGE, "a keeps no second copy", GENEROUS_SECONDS)
        for node in "bc":
            for path in fleet.nodes[node].root.glob(".spore/versions/*"):
                if path.stat().st_size > LARGE:
                    path.unlink()
        fleet.until(lambda: fleet.ask("a", "safe", deadline_seconds=2)["safe"], "a is safe again", GENEROUS_SECONDS)
        assert min(stored_bytes(fleet, node) for node in "bc") > 2 * LARGE

        # The watch survives a restart, and the final flush takes the last write.
        fleet.kill("a")
        write(here / "while-down.txt")
        started(fleet, "a")
        before = snapshot(fleet, "a")
        assert before["files"] == 211
        with pytest.raises(CommandError) as refusal:
            fleet.ask("d", "watch", path=str(write(tmp_path / "other/file").parent), name="run")
        assert refusal.value.code is Code.CONFLICT
        write(here / "last.txt")
        assert fleet.terminate("a") == 0
        fleet.until(lambda: fleet.ask("d", "watches")[0]["files"] == 212, "d knows the last one", GENEROUS_SECONDS)

        write(there / "run.sh", "mine")
        result = restored(fleet, "d", there, fleet.ask("d", "watches")[0])
        live = ("games.db", "games.db-wal", "games.db-shm")
        assert contents(there, *live) == contents(here, ".env", "__pycache__", *live)
        assert (result.step, result.set_aside, Path(result.aside, "run.sh").read_text()) == (2, ["run.sh"], "mine")
        with closing(sqlite3.connect(there / "games.db")) as copy:
            assert copy.execute("SELECT id FROM games").fetchall() == [(7,)]
        again = json.loads(fleet.spore("d", "restore", "run", str(there), "--json").stdout)
        assert (again["fetched_bytes"], again["set_aside"]) == (0, [])

        # The new machine continues the stream, sends nothing twice, and prunes the old machine's snapshots.
        held = stored_bytes(fleet, "b")
        fleet.ask("d", "watch", path=str(there), name="run", keep_last=1)
        assert snapshot(fleet, "d")["node"] == "d"
        assert stored_bytes(fleet, "b") < held + 100_000
        save_checkpoint(there, 4)
        shutil.rmtree(there / "checkpoint-2")
        newest = snapshot(fleet, "d")
        fleet.until(lambda: stored_bytes(fleet, "b") < 1.5 * LARGE, "b deletes checkpoint-2", GENEROUS_SECONDS)
        restored(fleet, "b", tmp_path / "third", newest)
        assert contents(tmp_path / "third") == contents(there)
        assert "no longer watched" in fleet.spore("d", "unwatch", str(there)).stdout


def manifest_rows(fleet: LocalFleet, node: str, tables: tuple[str, ...] = LIVE_ROWS) -> int:
    with closing(sqlite3.connect(f"file:{fleet.nodes[node].folder}/manifest.db?mode=ro", uri=True)) as manifest:
        return sum(manifest.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables)


@pytest.mark.slow
@pytest.mark.parametrize(
    "saves", [40, pytest.param(scaled(1_000, least=40), id="long", marks=[pytest.mark.soak, pytest.mark.timeout(3600)])]
)
def test_disk_use_and_manifests_stay_flat(tmp_path: Path, saves: int) -> None:
    """The trainer keeps its last two checkpoints and its best one, which is the first."""
    top, size = tmp_path / "run", 200_000
    top.mkdir()

    def is_small() -> bool:
        return all(stored_bytes(fleet, node) < 20 * size and manifest_rows(fleet, node) < 160 for node in "abc")

    with running() as fleet, open(top / "train.log", "w", buffering=1) as log:
        fleet.ask("a", "watch", path=str(top))
        for step in range(1, saves + 1):
            save_checkpoint(top, step, size)
            if step > 3:
                shutil.rmtree(top / f"checkpoint-{step - 2}")
            print(f"step {step}", file=log)
            newest = snapshot(fleet, "a")
            if step % (saves // 4) == 0:
                fleet.until(lambda: len(fleet.ask("b", "snapshots", name="run")) <= 5, "pruning", GENEROUS_SECONDS)
                fleet.until(is_small, f"disk use and manifests are small after {step} saves", GENEROUS_SECONDS)
                print(step, "saves:", manifest_rows(fleet, "b"), "rows and", stored_bytes(fleet, "b"), "bytes on b")
        if saves > 100:  # a deleted copy leaves a row for ten minutes
            retracted = ("holdings WHERE NOT present",)
            fleet.until(lambda: manifest_rows(fleet, "b", retracted) < 40, "retractions expire", HEARD_MS / 1000 + 180)
        assert restored(fleet, "c", tmp_path / "back", newest).step == saves
        assert contents(tmp_path / "back") == contents(top)


def test_a_restore_falls_back_when_the_newest_parts_died_with_their_node(tmp_path: Path) -> None:
    """Node b may not hold the large checkpoint. Both nodes also watch a directory with the same last name."""
    top, other = write(tmp_path / "run/config.yaml").parent, write(tmp_path / "elsewhere/run/notes").parent
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}}
    with running(hosts, max_bytes="2MB") as fleet:
        save_checkpoint(top, 1)
        fleet.ask("a", "watch", path=str(top))
        snapshot(fleet, "a")
        fleet.ask("a", "unwatch", name="run")
        assert fleet.ask("a", "watch", path=str(top))["name"] == "run"
        assert fleet.ask("b", "watch", path=str(other))["name"] == "run-b"
        whole = contents(top)
        save_checkpoint(top, 2, LARGE)
        assert not fleet.ask("a", "snapshot", name="run", timeout_seconds=2)["durable"]
        fleet.until(lambda: fleet.ask("b", "watches")[0]["step"] == 2, "b knows the save", GENEROUS_SECONDS)
        fleet.terminate("a")  # at its deadline, so perhaps without a goodbye
        fleet.until(lambda: fleet.ask("b", "status")["members"]["alive"] == 1, "b is alone", GENEROUS_SECONDS)
        warnings: list[str] = []
        result = restore(fleet.nodes["b"].folder, "run", tmp_path / "back", warn=warnings.append)
        assert (result.step, result.fell_back, len(warnings)) == (1, True, 1)
        assert contents(tmp_path / "back") == whole
        assert fleet.ask("b", "watch", path=str(tmp_path / "back"))["name"] == "run"
        fleet.until(lambda: fleet.ask("b", "snapshots", name="run")[0]["node"] == "b", "b continues", GENEROUS_SECONDS)
        assert fleet.ask("b", "snapshots", name="run")[0]["step"] == 1


def asked_by(user: int, fleet: LocalFleet, command: str, **arguments: Any) -> dict[str, Any]:
    """Return the first line of agent a's response to another user in its group."""
    line = json.dumps({"id": 1, "do": command, **arguments}) + "\n"
    program = (
        f"import os, socket; os.setgroups([]); os.setgid({os.getegid()}); os.setuid({user}); "
        f"sock = socket.socket(socket.AF_UNIX); sock.connect({str(fleet.nodes['a'].folder / 'agent.sock')!r}); "
        f"sock.sendall({line!r}.encode()); print(sock.makefile('rb').readline().decode())"
    )
    done = subprocess.run([sys.executable, "-S", "-c", program], capture_output=True, check=True, timeout=60)
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


@pytest.mark.root
def test_a_user_neither_watches_nor_restores_the_private_files_of_another(tmp_path: Path) -> None:
    owner, member, top = 54_321, 54_322, tmp_path / "run"
    write(top / "private").chmod(0o600)
    for path in (top, top / "private"):
        os.chown(path, owner, owner)
    with running({"a": {"provider": "one"}}) as fleet:
        fleet.nodes["a"].folder.parent.chmod(0o755)
        assert asked_by(member, fleet, "watch", path=str(top))["code"] == Code.PERMISSION_DENIED
        assert asked_by(owner, fleet, "watch", path=str(top))["answer"]["name"] == "run"
        fleet.until(lambda: fleet.ask("a", "watches")[0]["files"], "the first snapshot", GENEROUS_SECONDS)
        wanted = {"name": "run", "snapshot": fleet.ask("a", "watches")[0]["snapshot"]}
        assert "answer" in asked_by(owner, fleet, "part", **wanted)
        assert asked_by(member, fleet, "part", **wanted)["code"] == Code.PERMISSION_DENIED
        assert asked_by(member, fleet, "unwatch", name="run")["code"] == Code.PERMISSION_DENIED
        for name in ("watch/run", f"spore-part/watch/run/{wanted['snapshot'][:16]}/00000000"):
            assert "error" in asked_by(member, fleet, "get", name=name)
        fleet.spore("a", "put", str(write(tmp_path / "other", "other")))
        digest = fleet.rows("a", "ls", glob="file/*")[0]["digest"]
        assert asked_by(owner, fleet, "part", **wanted, digest=digest)["code"] == Code.UNAVAILABLE


def test_a_directory_on_another_file_system_is_rewritten_recreated_and_taken_back(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other, running(copy_max="1MB") as fleet:
        here, there = write(tmp_path / "run/table/old.parquet").parents[1], Path(other, "run")
        large = write(here / "array.npy", os.urandom(LARGE))
        fleet.ask("a", "watch", path=str(here))
        snapshot(fleet, "a")
        fleet.until(lambda: large.stat().st_nlink == 1, "a deletes its hard link", GENEROUS_SECONDS)
        before = large.stat()
        os.utime(write(large, os.urandom(LARGE)), ns=(before.st_atime_ns, before.st_mtime_ns))
        restored(fleet, "b", there, snapshot(fleet, "a"))
        assert contents(there) == contents(here)
        fleet.ask("a", "unwatch", name="run")

        fleet.ask("b", "watch", path=str(there))
        (there / "epoch_2").mkdir()  # named like a checkpoint, but nothing in it can be lost
        assert snapshot(fleet, "b")["pending"] == []
        shutil.rmtree(there)
        write(there / "table/new.parquet")
        write(there / "array.npy/now-a-directory")
        newest = snapshot(fleet, "b")

        # As `spore run` does on its first machine: files that were deleted meanwhile go, and new local ones stay.
        write(here / "notes/today.txt")
        result = restored(fleet, "a", here, newest, policy=LocalPolicy(keep_newer=True))
        assert (sorted(result.set_aside), result.kept) == (["array.npy", "table/old.parquet"], ["notes"])
        assert contents(here, "notes") == contents(there)


def test_a_final_flush_sends_what_a_program_keeps_open(tmp_path: Path) -> None:
    here, there = tmp_path / "outputs", tmp_path / "there"
    write(here / "table.h5", b"closed")
    with running({**HOSTS, "d": {"ephemeral": True}}, flush_seconds=20) as fleet:
        fleet.spore("d", "watch", str(here), "--name", "run", "--wait")
        with open(here / "table.h5", "ab", 0) as table, open(here / "replay.pt", "wb", 0) as replay:
            table.write(b"\0")
            replay.write(b"\0" * LARGE)
            assert fleet.terminate("d") == 1  # the copies may be torn
        restore(fleet.nodes["a"].folder, "run", there)
    restored_files = {path.name: path.read_bytes() for path in there.glob("[!.]*")}
    copies = {"table.h5~incomplete": b"closed\0", "replay.pt~incomplete": b"\0" * LARGE}
    assert restored_files == {"table.h5": b"closed", **copies}
