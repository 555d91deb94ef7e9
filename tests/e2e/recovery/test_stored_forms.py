"""Crosses each stored form of a file with each way of deleting it, and then with `safe`, `undelete` and backups.

One cluster per way holds all forms. A failing cell does not end its history, and each is reported on its own line.
"""

import json
import os
import shutil
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from node.config import HOSTS_FILE_NAME
from storage.portable.sqlite_files import SQLITE_MAGIC
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started, written
from tests.support.clusters.backups import MIB
from tests.support.clusters.live_databases import CREATE, FILL, PLAY, RECREATE
from tests.support.clusters.many_files import FILES
from tests.support.components.live_files import program
from tests.support.disks.folders import read_folder, write_folder
from tests.support.servers.buckets import s3_store
from tests.support.servers.sshd import sshd_in

pytestmark = pytest.mark.system

PLAYER, TRAINER = "a", "b"
HOSTS = {PLAYER: {"role": "selfplay"}, TRAINER: {"role": "training"}}
REPLICAS = "synced"
CELL_SECONDS = 30.0  # for all forms of one step together, so that a failing cell does not hide the others
WINDOW_SECONDS = 60  # the shortest `expire_after`
PATHS = {
    "small file": "data/small.npz",
    "large file": "data/large.npz",
    "directory": "data/shards/one",
    "many files": "data/set",
    "small log": "data/small.jsonl",
    "large log": "data/large.jsonl",
    "closed large log": "data/closed.jsonl",
    "live database": "data/live.db",
    "closed database": "data/closed.db",
    "recreated database": "data/recreated.db",
    "database before its recreation": "data/recreated.db",
}
EARLIER = "database before its recreation"
KINDS = {".npz": "sample", "": "sample", ".jsonl": "gamelog", ".db": "game"}


class Way(NamedTuple):
    """A way of deleting, and the node that undoes it. Only a cluster without backups has directories as snapshots."""

    deleter: str  # "rm", "writer", "consumer" or "expiry"
    restorer: str
    has_backups: bool = True


WAYS = {
    "rm-without-backups": Way("rm", TRAINER, has_backups=False),
    "consumer-without-backups": Way("consumer", TRAINER, has_backups=False),
    "expiry-without-backups": Way("expiry", TRAINER, has_backups=False),
    "rm": Way("rm", TRAINER),
    "writer": Way("writer", PLAYER),
    "consumer": Way("consumer", TRAINER),
    "expiry": Way("expiry", TRAINER),
}


class Artifact(NamedTuple):
    name: str
    original: Path | None  # on the player
    replica: Path  # on the trainer
    content: str


def content_at(path: Path) -> str:
    """Return a hash of a file, of a directory's files or of a database's rows, or "absent"."""
    with suppress(FileNotFoundError, sqlite3.OperationalError):
        if path.is_dir():
            return sha256(repr(read_folder(path)).encode()).hexdigest()[:12]
        content = path.read_bytes()
        if content.startswith(SQLITE_MAGIC):
            with closing(sqlite3.connect(f"file://{path}?mode=ro", uri=True)) as database:
                content = repr(database.execute("SELECT * FROM games").fetchall()).encode()
        return sha256(content).hexdigest()[:12]
    return "absent"


def kinds(way: Way, **more: str) -> dict[str, Any]:
    spreading = {"delete": "propagate", "roles": ["training"]} if way.deleter in ("writer", "consumer") else {}
    each = {"namespace": "node", "roles": ["training"], "replicas": REPLICAS, **spreading, **more}
    return {
        "kinds": {
            "sample": {"paths": ["data/*.npz"], "folders": ["data/shards/*"], **each},
            "gamelog": {"paths": ["data/*.jsonl"], **each},
            "game": {"paths": ["data/*.db"], "snapshot": "sqlite", **each},
            "dataset": {"paths": ["data/none"], **spreading, **more},
        }
    }


@dataclass
class History:
    """Writes all forms, deletes them in one way, and notes what each step has found and should have found."""

    way: Way
    fleet: LocalFleet
    folder: Path
    programs: ExitStack
    backups: dict[str, dict[str, Any]]  # their entries in the hosts file
    artifacts: dict[str, Artifact] = field(default_factory=dict)
    cells: dict[tuple[str, str], tuple[object, object]] = field(default_factory=dict)

    def run(self) -> None:
        self.write()
        self.back_up(minutes_ago=30)
        self.delete()
        self.ask_safe("safe")
        self.programs.close()
        self.fleet.terminate(PLAYER)
        started(self.fleet, PLAYER)
        self.ask_safe("safe after a restart")
        self.back_up(minutes_ago=20)
        self.restore_backups("after deletion", lambda form: self.way.deleter == "expiry" or self.stays(form))
        self.undelete()
        self.back_up(minutes_ago=10)
        self.restore_backups("after undelete", lambda form: True)

    def until(self, condition: Callable[[], object], what: str) -> Any:
        return self.fleet.until(condition, what, GENEROUS_SECONDS)

    def observe(self, step: str, find: Callable[[Artifact], object], expect: Callable[[str], object]) -> None:
        """Wait until all forms are as expected, and note the cells of a step."""

        def is_right() -> bool:
            for form, artifact in self.artifacts.items():
                self.cells[form, step] = find(artifact), expect(form)
            return all(self.cells[form, step][0] == expect(form) for form in self.artifacts)

        with suppress(LocalFleetError):
            self.fleet.until(is_right, step, CELL_SECONDS)

    def configure(self, **settings: str) -> None:
        self.fleet.sections = kinds(self.way, **settings)
        self.reload()

    def reload(self) -> None:
        text = self.fleet.hosts_file(allowed_external_storage=[*self.backups.values()])
        for name, node in self.fleet.nodes.items():
            (node.folder / HOSTS_FILE_NAME).write_text(text)
            if node.running:
                self.fleet.spore(name, "reload")

    def names(self) -> list[str]:
        return [row["name"] for row in self.fleet.rows(TRAINER, "ls")]

    def stays(self, form: str) -> bool:
        """Whether the deletion misses a form. The writer has no file of a database's earlier content."""
        return form == EARLIER and self.way.deleter == "writer"

    # --- the steps ---

    def write(self) -> None:
        fleet = self.fleet
        root = fleet.nodes[PLAYER].root
        written(fleet, PLAYER, PATHS["small file"], os.urandom(100))
        written(fleet, PLAYER, PATHS["large file"], os.urandom(5 * MIB))
        written(fleet, PLAYER, "other/kept.npz", b"a root that is emptied deletes nothing")
        written(fleet, TRAINER, "other/kept.npz", b"a root that is emptied deletes nothing")
        (root / "data/shards").mkdir()
        write_folder(self.folder / "one", {"a": b"first", "b/c": b"second"}).rename(root / PATHS["directory"])
        source = write_folder(self.folder / "set", FILES)
        spore.put(source, kind="dataset", name=PATHS["many files"], wait=1, directory=fleet.nodes[PLAYER].folder)
        with closing(sqlite3.connect(self.folder / "closed.db")) as database:
            database.executescript(f"{CREATE}; {PLAY}")
        (self.folder / "closed.db").rename(root / PATHS["closed database"])
        logs = {}
        for form, lines in (("small log", 10), ("large log", 200_000), ("closed large log", 200_000)):
            logs[form] = self.programs.enter_context((root / PATHS[form]).open("a"))
            logs[form].write(f"{json.dumps({'game': form})}\n" * lines)
            logs[form].flush()
        live = self.programs.enter_context(program(root / PATHS["live database"]))
        live.run(f"{CREATE}; {FILL}")
        recreated = self.programs.enter_context(program(root / PATHS[EARLIER]))
        recreated.run(f"{CREATE}; {FILL}")
        self.until(lambda: sum(bool(row.get("stream")) for row in fleet.rows(TRAINER, "ls")) >= 4, "there are streams")
        self.wait_for_copies()
        earlier = content_at(recreated.path)
        recreated.run(RECREATE)
        live.run(PLAY)
        for log in logs.values():
            print(json.dumps({"game": "last"}), file=log, flush=True)
        logs["closed large log"].close()
        self.wait_for_copies()
        self.until((root / PATHS["many files"]).exists, "the put has reached its path")
        self.note_artifacts(earlier)
        for form, artifact in self.artifacts.items():
            self.until(lambda each=artifact: content_at(each.replica) == each.content, f"the {form} is delivered")

    def wait_for_copies(self) -> None:
        answer = self.fleet.ask(PLAYER, "safe", deadline_seconds=GENEROUS_SECONDS, ignore=["other/*"])
        assert answer["safe"], answer

    def note_artifacts(self, earlier: str) -> None:
        root = self.fleet.nodes[PLAYER].root
        synced = self.fleet.nodes[TRAINER].root / REPLICAS / PLAYER
        for form, path in PATHS.items():
            name = f"{KINDS[Path(path).suffix]}/{PLAYER}/{path}"
            self.artifacts[form] = Artifact(name, root / path, synced / path, content_at(root / path))
        path = PATHS["many files"]
        many = self.artifacts["many files"]
        self.artifacts["many files"] = many._replace(name=f"dataset/{path}", replica=synced.parents[1] / path)
        [kept] = self.until(lambda: [name for name in self.names() if "~" in name], "the earlier rows are kept")
        self.artifacts[EARLIER] = Artifact(kept, None, synced / f"data/recreated~{kept.partition('~')[2]}.db", earlier)

    def delete(self) -> None:
        fleet = self.fleet
        if self.way.deleter == "rm":
            fleet.spore(TRAINER, "rm", "--yes", "*/data/*")
        elif self.way.deleter == "writer":
            shutil.rmtree(fleet.nodes[PLAYER].root / "data")
        elif self.way.deleter == "consumer":
            shutil.rmtree(fleet.nodes[TRAINER].root / REPLICAS / PLAYER)
            shutil.rmtree(fleet.nodes[TRAINER].root / "data")
        else:
            self.configure(expire_after=f"{WINDOW_SECONDS}s")
            self.until(lambda: self.artifacts["live database"].name not in self.names(), "the window has passed")
        self.observe(
            "deletion",
            lambda artifact: (artifact.name in self.names(), artifact.replica.exists()),
            lambda form: (self.stays(form), self.stays(form)),
        )
        if self.way.deleter == "consumer":  # the player learns of it later, and `safe` skips what it is removing
            originals = [
                self.artifacts[form].original for form in ("small file", "large file", "directory", "many files")
            ]
            self.until(lambda: not any(path.exists() for path in originals), "the player has removed its originals")

    def ask_safe(self, step: str) -> None:
        """`safe` must name each original that has no copy, unless it has expired unchanged."""
        self.until(lambda: len(self.fleet.rows(PLAYER, "ls")) == len(self.names()), "the nodes agree")
        answer = self.fleet.ask(PLAYER, "safe", deadline_seconds=CELL_SECONDS, ignore=["other/*"])
        named = json.dumps([answer["unprotected"], answer["lost"]])
        for form, artifact in self.artifacts.items():
            is_there = artifact.original is not None and artifact.original.exists()
            has_copy = artifact.name in self.names()
            is_named = artifact.original is not None and PATHS[form] in named
            must_be_named = is_there and not has_copy and self.way.deleter != "expiry"
            self.cells[form, step] = is_named, must_be_named
        assert answer["safe"] == (not any(self.cells[form, step][0] for form in self.artifacts)), answer

    def undelete(self) -> None:
        """Every form must return to its path on the trainer, and on the writer if the command runs there."""
        if self.way.deleter == "consumer":
            self.fleet.kill(PLAYER)  # only the trainer's trash is left
        done = self.fleet.spore(self.way.restorer, "undelete", "*", check=False)

        def find(artifact: Artifact) -> object:
            paths = [artifact.replica, artifact.original if self.way.restorer == PLAYER else None]
            return done.returncode, {content_at(path) for path in paths if path}

        self.observe("undelete", find, lambda form: (0, {self.artifacts[form].content}))
        self.configure()  # without a window

    def back_up(self, minutes_ago: int) -> None:
        """Bring both backups up to date. A schedule with a later occurrence in the past makes a backup due."""
        if not self.backups:
            return
        began = time.time()
        for entry in self.backups.values():
            entry["schedule"] = f"{time.gmtime(began - 60 * minutes_ago).tm_min} * * * *"
        self.reload()

        def are_done() -> bool:
            backups = self.fleet.ask(TRAINER, "status")["external"]
            return all((backup["done_for"] or 0) > began - 60 * (minutes_ago + 2) for backup in backups)

        self.fleet.until(are_done, "the backups are done", 3 * GENEROUS_SECONDS)

    def restore_backups(self, when: str, is_expected: Callable[[str], bool]) -> None:
        """Adopt each backup in a new cluster. A backup returns what has expired, and not what a user has deleted."""
        for label, entry in self.backups.items():
            source = entry.get("url") or entry["path"]
            with running({TRAINER: HOSTS[TRAINER]}, kinds(self.way)) as fleet:
                done = fleet.spore(TRAINER, "adopt", source, check=False)
                for number, (form, artifact) in enumerate(self.artifacts.items()):
                    target = fleet.folder / f"restored-{number}"
                    fleet.spore(TRAINER, "get", artifact.name, "-o", str(target), check=False)
                    expected = artifact.content if is_expected(form) else "absent"
                    self.cells[form, f"{label} {when}"] = (done.returncode, content_at(target)), (0, expected)


@pytest.mark.main(cases=["consumer-without-backups"])
@pytest.mark.slow(cases=["rm", "writer", "consumer", "expiry"])
@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
def test_all_forms_are_treated_alike(way: Way, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with ExitStack() as stack:
        backups = {}
        env = {}
        if way.has_backups:
            store = stack.enter_context(s3_store())
            # A backup runs many commands. A user's .bashrc and the default key exchange can each take a second.
            cheap = f"SetEnv HOME={tmp_path}\nKexAlgorithms curve25519-sha256"
            sshd = stack.enter_context(sshd_in(tmp_path / "sshd", settings=cheap))
            backups["ssh"] = {"host": "127.0.0.1", "path": str(tmp_path / "backup"), "ssh": sshd.section()}
            backups["bucket"] = {"url": store.new_bucket()}
            env = store.env
        for name, value in env.items():
            monkeypatch.setenv(name, value)
        fleet = stack.enter_context(running(HOSTS, kinds(way), min_copies=1, copy_max="1 MiB"))
        history = History(way, fleet, tmp_path, stack.enter_context(ExitStack()), backups)
        history.run()
        failed = [
            f"{form}, {step}: {found} instead of {expected}"
            for (form, step), (found, expected) in history.cells.items()
            if found != expected
        ]
        assert not failed, "\n".join(failed)
