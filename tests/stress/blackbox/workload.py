"""A user who trains on one machine, and tells the oracle about every write and every acknowledgement."""

import errno
import itertools
import json
import os
import re
import shutil
import sqlite3
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

from tests.stress.blackbox import fingerprints
from tests.stress.blackbox.cluster import DATABASE_DIRECTORY, Cluster, Machine, Result, log
from tests.stress.blackbox.oracle import Rule, Version
from tests.stress.blackbox.project import Project
from tests.support.programs.checkpoints import safetensors

KIB = 1 << 10
SIZES = (200, 30 * KIB, 100 * KIB, 1200 * KIB)  # on both sides of the inline limit and of the chunk size
KINDS = {"checkpoints": "checkpoint", "data": "npz", "logs": "log", "models": "model"}  # by top directory
SHARED_MODEL = "models/best.pth"  # every user saves this path
CHECKPOINTS_KEPT = 2
LINE_BYTES = 64  # divides the page size, so that a full disk never cuts a line of the log
WAIT_SECONDS = 2  # short, because a refusal during a fault is a valid answer
UNKNOWN_CONTENT = re.compile(r"(\.spore/\w+/[0-9a-f]{64}\S*)\s.*is content that the manifest does not know")
PAUSE_SECONDS = 0.5  # the mean time between two operations
SQLITE_WITHOUT_SPACE = ("SQLITE_FULL", "SQLITE_IOERR")


def artifact_name(path: str) -> str:
    return f"{KINDS[path.partition('/')[0]]}/{path}"


def fetch(machine: Machine, *arguments: str, give_up_seconds: float | None = None) -> str | None:
    """Return the fingerprint of the result of `spore get`, or None if the command fails."""
    with tempfile.TemporaryDirectory() as directory:
        target = Path(directory, "fetched")
        result = machine.spore("get", *arguments, "-o", target, give_up_seconds=give_up_seconds)
        return fingerprints.of_path(target) if result.ok else None


class User:
    """Performs one operation at a time. Another thread must hold `lock` while it calls an operation."""

    def __init__(self, cluster: Cluster, machine: Machine, seed: int) -> None:
        self.machine = machine
        self.lock = threading.RLock()
        self.failed_writes = 0
        self.manifest_lost = False  # from the damage until the next yes of `safe`
        self._stored_at_damage: set[Path] = set()
        self._cluster, self._oracle = cluster, cluster.oracle
        self._random = Random(f"{seed}/{machine.label}")
        self._numbers = itertools.count(1)
        self._files: dict[str, Version] = {}  # path below the root -> what this user left there
        self._vacated: set[str] = set()  # paths that this user deleted or renamed
        self._run = self._new_path("checkpoints", "")
        self._unconfirmed_puts: list[Version] = []
        self._unconfirmed_removals: list[str] = []
        self._removable: list[str] = []
        self._rows: list[bytes] = []
        self._lines = b""
        self._streams: dict[str, Version] = {}  # artifact name -> the current content of the database or the log
        self.project = Project(cluster, machine, Random(f"{seed}/{machine.label}/project"))
        self._open_streams()

    def work(self, operations: int) -> None:
        """Perform random operations, and change the database, the log and the watched directory before each."""
        weights: dict[Callable[[], object], int] = {
            self.save_checkpoint: 6,
            self.save_model: 3,
            self.save_batch: 2,
            self.save_batch_and_wait: 2,
            self.put: 3,
            self.remove_artifact: 2,
            self.delete_file: 1,
            self.rename_file: 1,
            self.rename_run: 1,
            self.read: 2,
            self.ask_safe: 2,
            self.wait_for_project: 2,
        }
        for _ in range(operations):
            time.sleep(self._random.uniform(0, 2 * PAUSE_SECONDS))
            with self.lock:
                if self.machine.destroyed:
                    return
                self.append()
                self.project.change()
                self._random.choices(list(weights), list(weights.values()))[0]()
                self.check_files()

    # --- files ---

    def save_checkpoint(self) -> None:
        """Save a directory as the Hugging Face Trainer does, and delete the oldest ones of the run."""
        step = 10 * next(self._numbers)
        path, weights = f"{self._run}/checkpoint-{step}", self._content()
        files = {
            "optimizer.pt": self._content(),
            "model.safetensors": safetensors({"w": len(weights)})[: -len(weights)] + weights,
            "config.json": b"{}",
            fingerprints.CHECKPOINT_MARKER: json.dumps({"global_step": step}).encode(),
        }
        directory = self.machine.root / path
        with self._tolerating_full_disk():
            directory.mkdir(parents=True)
            for name, content in files.items():
                (directory / name).write_bytes(content)
            self._record(path, fingerprints.of_files(files))
        if path not in self._files:
            shutil.rmtree(directory, ignore_errors=True)
        for old in self._checkpoints()[:-CHECKPOINTS_KEPT]:
            self._delete(old)

    def save_model(self) -> None:
        self._save(self._random.choice([SHARED_MODEL, f"models/{self.machine.label}.pth"]))

    def save_batch(self) -> Version | None:
        return self._save(self._new_path("data", ".npz"))

    def delete_file(self) -> None:
        if batches := self._batches():
            self._delete(self._random.choice(batches))

    def rename_file(self) -> None:
        if batches := self._batches():
            old = self._random.choice(batches)
            new = self._new_path("data", ".npz")
            self._rename(old, new)

    def rename_run(self) -> None:
        """Rename the run directory. Training continues in the renamed directory."""
        if self._checkpoints():
            old, self._run = self._run, self._new_path("checkpoints", "")
            self._rename(old, self._run)

    def wait_for_project(self) -> None:
        self.project.wait(WAIT_SECONDS)

    def check_files(self) -> None:
        """Report files of this user that changed, and paths that exist again after this user vacated them."""
        self.project.check()
        for path, version in self._files.items():
            if (found := fingerprints.of_path(self.machine.root / path)) != version.fingerprint:
                self._oracle.report(Rule.MODIFIED, f"{path} on {self.machine.label} is {found} instead of {version}")
        for path in self._vacated:
            if (self.machine.root / path).exists():
                self._oracle.report(Rule.REAPPEARED, f"{path} on {self.machine.label}")

    def _save(self, path: str) -> Version | None:
        """Write a file in place or by a rename. Return None if the disk was full."""
        target, content = self.machine.root / path, self._content()
        destination = self._random.choice([target, self.machine.disk / "unfinished"])
        with self._tolerating_full_disk():
            target.parent.mkdir(exist_ok=True)
            with destination.open("wb", buffering=0) as file:
                written = 0
                try:
                    while written < len(content):
                        written += file.write(content[written:])
                finally:
                    if destination == target:  # a truncated file is a version, too
                        self._record(path, fingerprints.of_bytes(content[:written]))
            if destination != target:
                destination.rename(target)
                self._record(path, fingerprints.of_bytes(content))
            return self._files[path]
        return None

    def _record(self, path: str, fingerprint: str) -> None:
        name = artifact_name(path)
        series = name.rpartition("/")[0] if path.startswith("checkpoints/") else ""
        self._files[path] = self._oracle.wrote(name, self.machine.node, fingerprint, series, self.machine.label)
        log.info("%s wrote %s", self.machine.label, self._files[path])

    def _delete(self, path: str) -> None:
        log.info("%s deletes %s", self.machine.label, path)
        self.check_files()
        target = self.machine.root / path
        with suppress(FileNotFoundError):  # `check_files` has reported it
            (shutil.rmtree if target.is_dir() else os.unlink)(target)
        del self._files[path]
        self._vacated.add(path)

    def _rename(self, old: str, new: str) -> None:
        log.info("%s renames %s to %s", self.machine.label, old, new)
        (self.machine.root / old).rename(self.machine.root / new)
        for path in [path for path in self._files if Path(path).is_relative_to(old)]:
            self._record(new + path.removeprefix(old), self._files.pop(path).fingerprint)
            self._vacated.add(path)

    def _checkpoints(self) -> list[str]:
        return [path for path in self._files if path.startswith("checkpoints/")]

    def _batches(self) -> list[str]:
        return [path for path in self._files if path.startswith("data/")]

    def _new_path(self, directory: str, suffix: str) -> str:
        return f"{directory}/{self.machine.label}-{next(self._numbers)}{suffix}"

    def _content(self) -> bytes:
        return self._random.randbytes(self._random.choice(SIZES))

    @contextmanager
    def _tolerating_full_disk(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.OperationalError) as error:
            if isinstance(error, OSError) and error.errno != errno.ENOSPC:
                raise
            if isinstance(error, sqlite3.Error) and not error.sqlite_errorname.startswith(SQLITE_WITHOUT_SPACE):
                raise
            log.info("a write on %s failed: %s", self.machine.label, error)
            self.failed_writes += 1

    # --- the database and the log, which stay open ---

    def _open_streams(self) -> None:
        log_path = f"logs/{self.machine.label}.log"
        self._log_name = artifact_name(log_path)
        self._database_name = f"game/{self.machine.node}/{DATABASE_DIRECTORY}/selfplay.db"
        for directory in ("logs", DATABASE_DIRECTORY):
            (self.machine.root / directory).mkdir(exist_ok=True)
        self._log = (self.machine.root / log_path).open("ab", buffering=0)
        self._database = sqlite3.connect(
            self.machine.root / DATABASE_DIRECTORY / "selfplay.db",
            timeout=120,
            isolation_level=None,
            check_same_thread=False,
        )
        self._database.execute(f"PRAGMA journal_mode = {self._random.choice(['WAL', 'WAL', 'DELETE'])}")
        self._database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, moves BLOB)")
        for name in (self._log_name, self._database_name):
            self._oracle.wrote(name, self.machine.label, fingerprints.of_bytes(b""))

    def append(self) -> None:
        """Commit one row and log one line.

        The writer is the machine, not the node: a replacement with the same node name starts an empty database under
        the same artifact name, and that database must not replace this one.
        """
        row = self._random.randbytes(500)
        line = f"loss {self._random.random()}".ljust(LINE_BYTES - 1).encode() + b"\n"
        with self._tolerating_full_disk():
            self._database.execute("INSERT INTO games (moves) VALUES (?)", (row,))
            self._rows.append(row)
            self._record_stream(self._database_name, fingerprints.of_rows(self._rows))
        with self._tolerating_full_disk():
            self._log.write(line)
            self._lines += line
            self._record_stream(self._log_name, fingerprints.of_bytes(self._lines))

    def _record_stream(self, name: str, fingerprint: str) -> None:
        self._streams[name] = self._oracle.wrote(name, self.machine.label, fingerprint)
        log.info("%s wrote %s", self.machine.label, self._streams[name])

    def check_streams(self) -> None:
        """Report a database or log that differs from what this user wrote."""
        rows = [moves for (moves,) in self._database.execute("SELECT moves FROM games ORDER BY id")]
        if rows != self._rows:
            self._oracle.report(Rule.MODIFIED, f"the database on {self.machine.label}")
        if fingerprints.of_path(Path(self._log.name)) != fingerprints.of_bytes(self._lines):
            self._oracle.report(Rule.MODIFIED, f"the log on {self.machine.label}")

    def close(self) -> None:
        self._database.close()
        self._log.close()

    # --- commands ---

    def save_batch_and_wait(self) -> None:
        if (version := self.save_batch()) is None:
            return
        if self.machine.spore("wait", version.name, "--copies", 2, "--timeout", WAIT_SECONDS).ok:
            self._acknowledge([version], "wait", copies=2)

    def put(self) -> None:
        """Put a file from outside the root, with or without `--wait`, and delete the source."""
        name, content = f"put-{self.machine.label}-{next(self._numbers)}.npz", self._content()
        version = self._oracle.wrote(
            f"npz/{name}", self.machine.node, fingerprints.of_bytes(content), machine=self.machine.label
        )
        waiting = self._random.choice([(), ("--wait", 2, "--timeout", WAIT_SECONDS)])
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, name).write_bytes(content)
            if not self.machine.spore("put", Path(directory, name), "--kind", "npz", *waiting).ok:
                return
        self._removable.append(version.name)
        if waiting:
            self._acknowledge([version], "put --wait", copies=2)
        else:
            self._unconfirmed_puts.append(version)

    def remove_artifact(self) -> None:
        if not self._removable:
            return
        name = self._removable.pop(self._random.randrange(len(self._removable)))
        self._unconfirmed_puts = [version for version in self._unconfirmed_puts if version.name != name]
        self._oracle.possibly_deleted(name)
        if self.machine.spore("rm", name).ok:
            self._oracle.deleted(name)
            self._unconfirmed_removals.append(name)

    def read(self) -> None:
        if names := [version.name for version in self._oracle.required()]:
            name = self._random.choice(names)
            if fingerprint := fetch(self.machine, name, give_up_seconds=2 * WAIT_SECONDS):
                self._oracle.read(name, fingerprint)

    def ask_safe(self, deadline_seconds: float = WAIT_SECONDS) -> Result:
        """Run `spore safe`. A yes acknowledges everything that this user has on the machine."""
        result = self.machine.spore("safe", "--deadline", deadline_seconds)
        if result.ok:
            written = [*self._files.values(), *self._streams.values()]
            if self.manifest_lost:
                self._oracle.history_lost(written)
                self.manifest_lost = False
            self._acknowledge([*written, *self._unconfirmed_puts], "safe")
            self.project.acknowledge("safe")
            self._unconfirmed_puts, self._unconfirmed_removals = [], []
        else:
            self._adopt_unknown_content(result)
        return result

    def _adopt_unknown_content(self, refusal: Result) -> None:
        """Follow the advice of `safe` for a file that was on its way when a kill also destroyed the node's records."""
        files = {self.machine.root / name for name in UNKNOWN_CONTENT.findall(refusal.stdout + refusal.stderr)}
        if files and files <= self._stored_at_damage:
            log.info("adopting %s, which the manifest does not know", files)
            self._oracle.adopted(filter(None, map(fingerprints.of_path, files)))
            self.machine.spore("adopt", self.machine.root)

    def forget_unconfirmed(self) -> None:
        """Stop relying on commands whose only record may have been in a log or manifest that is now damaged."""
        self._stored_at_damage.update(self.machine.root.glob(".spore/*/*"))
        for name in self._unconfirmed_removals:
            self._oracle.possibly_deleted(name)
        self._unconfirmed_puts, self._unconfirmed_removals = [], []

    def _acknowledge(self, versions: list[Version], command: str, copies: int = 1) -> None:
        """Check at once that other machines have the data. Then record that, which exposes it to `damage_replica`."""
        holders: dict[Version, set[str]] = {version: set() for version in versions}
        missing = versions
        for _ in range(2):  # one scan can miss a replica that an agent renames at that moment
            disks = self._cluster.disks(without=self.machine) if missing else {}
            for version in missing:
                holders[version].update(label for label, disk in disks.items() if version.fingerprint in disk)
            destroyed = sum(machine.destroyed for machine in self._cluster.machines.values())
            missing = [version for version in missing if len(holders[version]) < max(1, copies - destroyed)]
        self._oracle.acknowledged(versions, command)
        for version in missing:
            is_database = version.name == self._database_name
            if is_database and self._cluster.restored(version.name, self.machine.label) == version.fingerprint:
                continue
            detail = f"`{command}` on {self.machine.label} succeeded while too few other machines had {version}"
            log.info(detail)
            self._oracle.report(Rule.PREMATURE, detail)
