"""Lets a release write its stored data, and packs that as a fixture for tests/compat/test_released.py. Needs root.

    python -m tests.tools.freeze_release COMMIT [--without PART...]

Namespaces keep this machine's name and paths out of the data. tests/released/README.md describes the result.
"""

import argparse
import io
import json
import os
import socket
import sqlite3
import subprocess
import sys
import tarfile
import time
import zipfile
from collections.abc import Collection
from contextlib import closing
from hashlib import sha256
from pathlib import Path
from typing import Any

from node.cli.demo.local_fleet import LocalFleet, Node
from node.config import HOSTS_FILE_NAME
from storage.portable.scan import MANY_FILES
from tests.support.clusters import frozen, released
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holds, started, written
from tests.support.clusters.backups import keys_of
from tests.support.clusters.live_databases import CREATE
from tests.support.clusters.moved_clock import MovedClock
from tests.support.disks.folders import write_folder
from tests.support.servers.buckets import Store, s3_store

PARTS = ("directories", "backup", "trash", "streams", "runs", "holds")
QUIET_SECONDS = 4  # without a new object
TOP = Path("/srv")
WAIT = ("--wait", 1, "--timeout", GENEROUS_SECONDS)
SIZES = {"inline": 900, "copied": 100_000, "large": 300_000}  # in the WAL, below `copy_max`, and above it
CREATE_IDENTITIES = """
import importlib, pathlib, sys
(file,) = pathlib.Path("node").rglob("local_fleet.py")
module = importlib.import_module(".".join(file.with_suffix("").parts))
module.LocalFleet(pathlib.Path(sys.argv[1]), {"a": {}, "b": {}}).prepare()
"""


def content_of(label: str, size: int) -> bytes:
    """Return bytes that differ by label and compress well."""
    return (f"{label}\n".encode() * size)[:size]


def save_of(step: int) -> dict[str, bytes]:
    checkpoint = io.BytesIO()
    with zipfile.ZipFile(checkpoint, "w") as archive:
        archive.writestr(zipfile.ZipInfo("step"), str(step))
        archive.writestr(zipfile.ZipInfo("weights"), content_of(f"step {step}", 100_000))
    return {"ckpt.pt": checkpoint.getvalue(), "log.txt": f"step {step}\n".encode()}


class Writer:
    """Stores data with a release's agents and commands. `expected` has the hashes of the originals."""

    def __init__(self, code: Path, fleet: LocalFleet) -> None:
        self.code = code
        self.fleet = fleet
        self.expected: dict[str, Any] = {key: {} for key in ("files", "pending", "deleted", "directories", "restores")}

    def spore(self, *words: object, exit_code: int = 0) -> str:
        command = [sys.executable, "-m", "node.cli", *map(str, words)]
        env = os.environ | {"SPORE_DIR": str(self.fleet.nodes["a"].folder)}
        done = subprocess.run(command, cwd=self.code, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == exit_code, (words, done.stderr)
        return done.stdout

    def put(self, group: str, name: str, content: bytes, *options: object) -> None:
        source = write_folder(TOP / "sources", {name: content}) / name
        self.spore("put", source, "--kind", "npz", "--name", name, *options)
        self.expected[group][f"npz/{name}"] = sha256(content).hexdigest()

    def write(self, group: str, path: str, content: bytes) -> None:
        written(self.fleet, "a", path, content)
        self.fleet.until(lambda: self.fleet.where("a", f"model/{path}"), "a has ingested it", GENEROUS_SECONDS)
        self.expected[group][f"model/{path}"] = sha256(content).hexdigest()

    def files(self) -> None:
        for name, size in SIZES.items():
            self.put("files", name, content_of(name, size), *WAIT)
        self.put("files", "inline", content_of("second version", 901), *WAIT)
        self.put("deleted", "deleted", content_of("deleted", 70_000), *WAIT)
        self.spore("rm", "npz/deleted")
        self.write("files", "models/best.pth", content_of("best", SIZES["large"]))
        holds(self.fleet, "b", "models/best.pth", content_of("best", SIZES["large"]))

    def directory(self, name: str, files: dict[str, bytes]) -> None:
        source = write_folder(TOP / name, files)
        self.spore("put", source, "--kind", "checkpoint", "--name", name, *WAIT)
        self.expected["directories"][f"checkpoint/{name}"] = frozen.hashes_below(source)

    def database(self, database: sqlite3.Connection) -> None:
        """Commit 1.2 MB and then single rows, so that a release with streams stores a base and segments."""
        database.executescript(CREATE)
        for count in (600, 1, 1):
            with database:
                database.executemany("INSERT INTO games(moves) VALUES (?)", [("e4 e5 " * 330,)] * count)
            (rows,) = database.execute("SELECT count(*) FROM games").fetchone()
            self.fleet.until(lambda rows=rows: self._replicated_rows() == rows, "b has the rows", GENEROUS_SECONDS)
        self.expected["rows"] = rows

    def _replicated_rows(self) -> int:
        replica = self.fleet.nodes["b"].root / "peers/a/games/live.db"
        try:
            return frozen.rows_in(replica)
        except sqlite3.DatabaseError:  # it is missing, or being changed
            return 0

    def watch(self) -> None:
        for text in (b"first", b"second"):
            notes = write_folder(TOP / "notes", {"plan.txt": text, "data/table": content_of("table", 200_000)})
            if text == b"first":
                self.fleet.ask("a", "watch", path=str(notes), name="notes")
            assert self.fleet.ask("a", "snapshot", name="notes", timeout_seconds=GENEROUS_SECONDS)["durable"]
        self.expected["restores"]["notes"] = frozen.hashes_below(notes)

    def attempt(self, name: str, step: int, *options: str) -> dict[str, str]:
        """Run a trainer that saves once and fails, and return the hashes of its files."""
        save = write_folder(TOP / f"save-{step}", save_of(step))
        resume = "test ! -e ckpt.pt || cat ckpt.pt >/dev/null"
        trainer = ["sh", "-c", f"cd {TOP / name}; {resume}; cp {save}/* .; echo saved step {step}; exit 3"]
        self.spore("run", "--name", name, "--dir", TOP / name, *options, "--", *trainer, exit_code=3)
        return frozen.hashes_below(save)

    def run(self, with_hold: bool) -> None:
        first = self.attempt("run7", 1)
        if with_hold:
            self.spore("restore", "run7", "--hold", "paper")
            self.expected["hold"] = first
        self.expected["restores"]["run7"] = self.attempt("run7", 2)

    def crash_with_pending_files(self) -> None:
        for name in (*self.expected["files"], *self.expected["directories"]):
            durable(self.fleet, "b", name)
        self.fleet.until(lambda: not self.fleet.ask("a", "risk"), "all is replicated", GENEROUS_SECONDS)
        self.fleet.terminate("b")
        for name in ("inline", "copied"):
            self.put("pending", f"pending-{name}", content_of(f"pending {name}", SIZES[name]))
        self.write("pending", "models/pending.pth", content_of("pending", SIZES["large"]))
        self.fleet.kill("a")

    def back_up(self, store: Store) -> None:
        """Restart the cluster with a backup. Only now, because a backup turns off snapshots of many files."""
        configure(self.fleet, allowed_external_storage=[{"url": "s3://backup", "schedule": "live"}])
        started(self.fleet)
        wanted = {*self.expected["files"].values(), *self.expected["pending"].values()}

        def is_complete() -> bool:
            keys = keys_of(store, "s3://backup")
            time.sleep(QUIET_SECONDS)
            if keys != keys_of(store, "s3://backup"):
                return False
            return wanted <= {sha256(content).hexdigest() for content in store.contents("s3://backup").values()}

        self.fleet.until(is_complete, "the backup is complete", GENEROUS_SECONDS)
        self.fleet.stop()


def configure(fleet: LocalFleet, **routing: Any) -> None:
    for node in fleet.nodes.values():
        (node.folder / HOSTS_FILE_NAME).write_text(fleet.hosts_file(**routing))


def freeze(writer: Writer, store: Store, parts: Collection[str], archive: tarfile.TarFile) -> None:
    fleet = writer.fleet
    started(fleet)
    writer.files()
    if "directories" in parts:
        writer.directory("archive", {"config.json": b"{}", "shards/0.bin": content_of("shard", 150_000)})
    if "streams" in parts:
        writer.directory("many", {f"{k % 7}/{k}.txt": b"%d" % k for k in range(MANY_FILES)})
        writer.watch()
    if "runs" in parts:
        writer.run("holds" in parts)
    (fleet.nodes["a"].root / "games").mkdir(exist_ok=True)
    with closing(sqlite3.connect(fleet.nodes["a"].root / "games/live.db")) as database:
        writer.database(database)
        writer.crash_with_pending_files()
    for name, node in fleet.nodes.items():
        archive.add(node.folder, name, filter=lambda member: None if member.name.endswith(".log") else member)

    if "backup" in parts:
        writer.back_up(store)
    if "runs" in parts:
        writer.expected["run_in_bucket"] = writer.attempt("solo", 3, "--to", "s3://runs")
    frozen.download_buckets(store, TOP / "buckets")
    archive.add(TOP / "buckets", "buckets")
    (TOP / "expected.json").write_text(json.dumps({"parts": sorted(parts), **writer.expected}, indent=1))
    archive.add(TOP / "expected.json", "expected.json")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("--without", nargs="+", choices=PARTS, default=[], help="the parts that the release lacks")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.isolated:
        isolated = [sys.executable, "-m", "tests.tools.freeze_release", *sys.argv[1:], "--isolated"]
        sys.exit(subprocess.call(["unshare", "--mount", "--uts", "--net", *isolated]))
    socket.sethostname("example")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "--types", "tmpfs", "--options", "size=20g", "tmpfs", TOP], check=True)
    (TOP / "code").mkdir()
    code = released.checked_out(TOP / "code", options.commit)
    clock = MovedClock(TOP)
    clock.begin_at(frozen.WRITTEN_AT)
    os.environ.update(clock.env, HOME=str(TOP))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each command would compile the release again

    released.python(code, "-c", CREATE_IDENTITIES, str(TOP / "fleet"))
    fleet = LocalFleet(TOP / "fleet", frozen.HOSTS, frozen.ROUTING)
    for port, name in enumerate(frozen.HOSTS, 7001):
        fleet.nodes[name] = Node(name, fleet.folder / name, port)
    released.keep_released(fleet, code, *fleet.nodes)
    configure(fleet)
    target = frozen.ARCHIVES / f"{options.commit}.tar.xz"
    with s3_store() as store, tarfile.open(target, "w:xz") as archive:
        for bucket in ("backup", "runs"):
            store.sdk.create_bucket(Bucket=bucket)
        os.environ.update(frozen.bucket_env(store))
        try:
            freeze(Writer(code, fleet), store, set(PARTS).difference(options.without), archive)
        finally:
            fleet.stop()


if __name__ == "__main__":
    main()
