"""`spore demo`: runs six real agents on this machine, injects failures, and checks the guarantees.

Nothing is simulated: the demo uses real processes, mTLS, SQLite, files and SIGKILL. The final check hashes the files
under each root with `b3sum` (or the BLAKE3 library), and does not trust an agent's report of its own copies.
"""

import io
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from blake3 import blake3
lazy import numpy

from node.base.render.text import print_table
from node.cli.demo.game import SelfPlay, count_games
from node.cli.demo.local_fleet import POLL_SECONDS, LocalFleet, LocalFleetError
from node.cli.demo.trainer import read_checkpoint, save_checkpoint
from node.cli.demo.training_run import TrainingRun
from node.commands.workflows.progress import Display
from protocol import shell
from storage import presence
from storage.portable.walk import files_below, ignore_error

MODEL_BYTES = 64 << 20
SECONDS_MAX = 60.0
HOSTS: dict[str, dict[str, Any]] = {
    "coordinator": {"role": "coordinator", "provider": "local", "excluded": True},
    "train-1": {"role": "training", "provider": "lambda"},
    "train-2": {"role": "training", "provider": "lambda"},
    "play-1": {"role": "selfplay", "provider": "hetzner"},
    "play-2": {"role": "selfplay", "provider": "vast", "ephemeral": True},
    "keeper": {"role": "storage", "provider": "hetzner"},
}
PAIR = ("train-1", "train-2")  # share one root, as over NFS
SPOT, VICTIM = "play-2", "keeper"
ASKED = "train-1"  # the node whose reports are checked at the end
WRITERS, SHARED_PATH = ("play-1", "keeper"), "checkpoints/last.ckpt"
STEP = "checkpoints/run/checkpoint-500"  # a directory artifact


@dataclass(slots=True)
class Watched:
    """One artifact of the demo: when it was written, and how many seconds it took to become durable."""

    name: str
    origin: str
    written: float
    durable: float = 0.0
    copies: int = 0
    plain: str = ""  # its BLAKE3 hash, because another node may write the same name


class Screen(Display):
    """Prints messages, with the live state of the artifacts below them on a terminal."""

    def say(self, message: str) -> None:
        self.clear()
        print(f"  {message}", flush=True)

    def show(self, artifacts: Iterable[Watched], running: list[str]) -> None:
        rows = (f"  {each.name:44} {each.copies} copies, {_durable_after(each)}" for each in artifacts)
        self.draw(lambda: [*rows, f"  running: {', '.join(running)}"])

    def close(self, artifacts: Iterable[Watched]) -> None:
        self.clear()
        rows = [(each.name, each.origin, each.copies, _durable_after(each)) for each in artifacts]
        print_table(["artifact", "written on", "copies", "state"], rows, right=["copies"])


def _durable_after(artifact: Watched) -> str:
    return f"durable after {artifact.durable:.2f} s" if artifact.durable else "at risk"


@dataclass(slots=True)
class Demo:
    fleet: LocalFleet
    screen: Screen
    started: float
    artifacts: dict[str, Watched] = field(default_factory=dict)
    own: dict[str, bytes] = field(default_factory=dict)  # by node: the content that it wrote to SHARED_PATH
    checkpoint: dict[str, bytes] = field(default_factory=dict)  # the files of the checkpoint directory
    resumed: bool = False  # whether the checkpoint was restored intact
    old_games: str = ""  # the conflict copy that keeps the games of the recreated database

    # --- the scenario ---

    def play(self) -> list[str]:
        """Run the scenario, and return a message for each violated guarantee."""
        fleet, say = self.fleet, self.screen.say
        fleet.start()
        fleet.until(fleet.meshed, "all six agents are connected to each other")
        say(f"six agents are up and connected, {self._seconds():.1f} s after the start")
        games = {
            node: SelfPlay(fleet.nodes[node].root / "games/selfplay.db", seed)
            for seed, node in enumerate(("play-1", SPOT))
        }
        for play in games.values():
            play.start()
        try:
            return self._inject_failures(games)
        finally:
            for play in games.values():
                play.stop()

    def _inject_failures(self, games: dict[str, SelfPlay]) -> list[str]:
        fleet, say = self.fleet, self.screen.say
        self._expect("game/play-1/games/selfplay.db", "play-1")
        self._expect(f"game/{SPOT}/games/selfplay.db", SPOT)
        self._write_npz("train-1", "training/batch-0001.npz")
        self._write("train-1", "models/best.pth", MODEL_BYTES)
        self._until_durable("the first artifacts are durable")
        fleet.kill(VICTIM)
        say(f"SIGKILL to {VICTIM}, which held copies")
        self._write("train-1", "models/next.pth", MODEL_BYTES // 8)
        self._write("play-1", "checkpoints/step-1000", MODEL_BYTES // 16)
        self.checkpoint = save_checkpoint(fleet.nodes[SPOT].root / STEP)
        self._expect(f"checkpoint/{STEP}", SPOT)
        fleet.start(VICTIM)
        say(f"restarted {VICTIM}")
        self._until_durable("the artifacts written during the outage are durable")
        training = TrainingRun(fleet, say)
        training.preempt_on(SPOT)
        games_played = games[SPOT].games
        code = fleet.terminate(SPOT)
        games[SPOT].stop()
        say(f"SIGTERM to {SPOT} during game {games_played}: it flushed, left the cluster and exited with code {code}")
        self._expect(f"game/{SPOT}/games/selfplay.db", SPOT)
        games["play-1"].stop()
        self._expect("game/play-1/games/selfplay.db", "play-1")
        self._flush_all()
        self._until_durable("everything is durable")
        self._restore_checkpoint()
        training.finish_on(PAIR[0])
        self._write_conflict()
        played = {"play-1": games["play-1"].games, SPOT: games_played}
        self._recreate_database(games["play-1"])
        failed_flush = [f"{SPOT} exited with code {code}: some data was not replicated"] if code else []
        return [*self._lasting_copy_violations(), *failed_flush, *self._check_games(played)]

    def _restore_checkpoint(self) -> None:
        """Restore the newest checkpoint on another node, after the training node has shut down."""
        copy = self.fleet.folder / "resumed"
        self.fleet.spore(VICTIM, "get", "--newest", "checkpoint/checkpoints/run/*", "-o", str(copy))
        self.resumed = read_checkpoint(copy) == self.checkpoint
        whole = "intact" if self.resumed else "but it is CORRUPT"
        self.screen.say(f"{SPOT} is gone; {VICTIM} restored its newest checkpoint directory, {whole}")

    def _write_conflict(self) -> None:
        """Save different files under the same name on two nodes, as two runs of one script would."""
        for node in WRITERS:
            self.own[node] = self._write(node, SHARED_PATH, MODEL_BYTES // 64)
            self._until_durable(f"{node} saved {SHARED_PATH}, and it is durable")

    def _recreate_database(self, old: SelfPlay) -> None:
        """Delete the database of play-1, as a cleanup job would, and let the worker recreate it."""
        fleet = self.fleet
        for suffix in ("", "-wal", "-shm"):
            Path(f"{old.database}{suffix}").unlink(missing_ok=True)
        fresh = SelfPlay(old.database, seed=7)
        fresh.start()
        try:
            fleet.ask("play-1", "flush", deadline_seconds=SECONDS_MAX)
            self.old_games = fleet.until(self._conflict_copy, "the old database is kept as a conflict copy")
        finally:
            fresh.stop()
        self.screen.say(f"play-1 recreated its database: the old games are kept as {self.old_games}")
        self._expect(self.old_games, "play-1")
        self._flush_all()
        self._until_durable("everything is durable again")

    def _conflict_copy(self) -> str:
        """Return the latest of the copies that the reset has left, or ""."""
        rows = self.fleet.rows("play-1", "ls")
        copies = [row for row in rows if row["set_apart_from"] == "game/play-1/games/selfplay.db"]
        return str(max(copies, key=lambda row: row["modified_at"])["name"]) if copies else ""

    # --- writing ---

    def _write(self, node: str, path: str, size: int) -> bytes:
        """Write a file as training code does: to a temporary name, followed by a rename."""
        target, content = self.fleet.nodes[node].root / path, os.urandom(size)
        self._rename_into(target, content)
        kind = {"models": "model", "checkpoints": "checkpoint"}[path.partition("/")[0]]
        self._expect(f"{kind}/{path}", node, blake3(content).hexdigest())
        return content

    def _write_npz(self, node: str, path: str) -> None:
        buffer = io.BytesIO()
        positions = numpy.frombuffer(os.urandom(200_000), dtype=numpy.uint8).reshape(-1, 20)
        numpy.savez(buffer, positions=positions, values=numpy.zeros(len(positions)))
        self._rename_into(self.fleet.nodes[node].root / path, buffer.getvalue())
        self._expect(f"npz/{path}", node)

    def _rename_into(self, target: Path, content: bytes) -> None:
        target.parent.mkdir(parents=True, exist_ok=True)
        temp_file = target.with_name(f".{target.name}.part")
        temp_file.write_bytes(content)
        temp_file.rename(target)

    # --- monitoring ---

    def _expect(self, name: str, origin: str, plain: str = "") -> None:
        self.artifacts[name] = Watched(name, origin, time.monotonic(), plain=plain)

    def _until_durable(self, what: str) -> None:
        self.fleet.until(self._poll, what)
        self.screen.say(f"{what} ({self._seconds():.1f} s)")

    def _poll(self) -> bool:
        """Update every artifact's state from the coordinator, redraw the table, and return whether all are durable."""
        artifacts = self.artifacts.values()
        for watched in artifacts:
            if not watched.durable:
                self._poll_artifact(watched)
        self.screen.show(artifacts, self.fleet.running_names())
        return all(watched.durable for watched in artifacts)

    def _poll_artifact(self, watched: Watched) -> None:
        found = self.fleet.where("coordinator", watched.name)
        if found is None or watched.plain not in ("", found["blake3"]):
            return
        watched.copies = found["copies"]
        if found["durable"]:
            watched.durable = time.monotonic() - watched.written

    def _flush_all(self) -> None:
        """Flush every running node, which ingests its new files, snapshots its database and replicates both."""
        for node in self.fleet.running_names():
            self.fleet.ask(node, "flush", deadline_seconds=SECONDS_MAX)

    # --- the independent check ---

    def _lasting_copy_violations(self) -> list[str]:
        """Compare the disks with the agents' reports until they agree, and otherwise return the last differences.

        The agents keep running, so a copy may arrive or move between the scan of a disk and the report.
        """
        deadline = time.monotonic() + SECONDS_MAX
        while (found := list(self._copy_violations())) and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        return found

    def _copy_violations(self) -> Iterator[str]:
        """Yield a message for each artifact whose copies are missing, duplicated or misreported."""
        roots = self._files_by_root()
        risks = {risk["name"] for node in self.fleet.running_names() for risk in self.fleet.ask(node, "risk")}
        rows = self.fleet.rows(ASKED, "ls")  # `TrainingRun` has checked the run by continuing it
        listed = [row["name"] for row in rows if not row["folder"] and not row["name"].startswith("watch/")]
        for name in sorted(set(listed) | set(self.artifacts) - {f"checkpoint/{STEP}"}):
            yield from self._check_artifact(name, roots, risks)
        whole = [n for n in roots if n != SPOT and read_checkpoint(self.fleet.nodes[n].root / STEP) == self.checkpoint]
        if len(whole) < 2 or not self.resumed:
            yield f"the checkpoint {STEP} is intact in only {len(whole)} other stores, or could not be restored"
        held = [path for paths in roots["coordinator"].values() for path in paths]
        if held:
            yield f"the excluded coordinator holds {len(held)} files: {held[0]}"
        for node, content in self.own.items():
            if (self.fleet.nodes[node].root / SHARED_PATH).read_bytes() != content:
                yield f"{node}'s own {SHARED_PATH} was overwritten"
            if not any(blake3(content).hexdigest() in roots[store] for store in roots if store != node):
                yield f"{node}'s version of {SHARED_PATH} has no remote copy"

    def _check_artifact(self, name: str, roots: dict[str, dict[str, list[Path]]], risks: set[str]) -> Iterator[str]:
        found = self.fleet.where(ASKED, name)
        if found is None:
            yield f"{name} is not known to {ASKED}"
            return
        origin = self._store_of(found["origin"])
        if found.get("stream"):
            holding = set(self._stores_that_rebuild(name, roots))
        else:
            holding = {store for store, files in roots.items() if found["blake3"] in files}
        stores = sorted(holding - {origin})
        if len(stores) < 2 and name not in risks:
            yield f"{name} is in {len(stores)} other stores ({', '.join(stores)}), and not listed at risk"
        for store, files in roots.items():
            copies = [path for path in files.get(found["blake3"], []) if ".spore" not in path.parts]
            if len({path.name for path in copies}) < len(copies):
                yield f"{name} is stored twice in the root of {store}"
        claimed = {self._store_of(h["node"]) for h in found["holders"] if self.fleet.nodes[h["node"]].running}
        for store in sorted(claimed - holding):
            yield f"{store} reports a copy of {name} that it does not have"

    def _stores_that_rebuild(self, name: str, stores: Iterable[str]) -> Iterator[str]:
        """Yield the stores whose root alone gives a live database's newest snapshot, which is stored as segments."""
        with tempfile.TemporaryDirectory(dir=self.fleet.folder) as scratch:
            newest = Path(scratch, "newest")
            self.fleet.spore(ASKED, "get", name, "-o", str(newest))
            for store in stores:
                copy = Path(scratch, store)
                root = self.fleet.nodes[store].root
                done = self.fleet.spore(store, "restore", name, str(copy), "--store", str(root), check=False)
                if done.returncode == 0 and copy.read_bytes() == newest.read_bytes():
                    yield store

    def _check_games(self, played: dict[str, int]) -> Iterator[str]:
        """Check that the database copies are intact and contain every game played before the last snapshot."""
        for node, name in (("play-1", self.old_games), (SPOT, f"game/{SPOT}/games/selfplay.db")):
            copy = self.fleet.folder / "games"
            self.fleet.spore(ASKED, "get", name, "-o", str(copy))
            if (kept := count_games(copy)) < played[node]:
                yield f"{node} played {played[node]} games; {name} holds {kept}"

    def _files_by_root(self) -> dict[str, dict[str, list[Path]]]:
        """Map each storage directory to its files by BLAKE3 hash. A shared one is keyed by its first node's name."""
        found: dict[str, dict[str, list[Path]]] = {}
        for name, node in self.fleet.nodes.items():
            if self._store_of(name) == name:
                found[name] = hashes_below(node.root.resolve())
        return found

    def _store_of(self, node: str) -> str:
        return PAIR[0] if node in PAIR else node

    def _seconds(self) -> float:
        return time.monotonic() - self.started


def hashes_below(root: Path) -> dict[str, list[Path]]:
    """Return the finished files under a root by BLAKE3 hash (hex), using `b3sum` if it is installed.

    The agents are running, so the scan restarts if a file is moved or deleted between listing and hashing.
    """
    while True:
        files = _finished_files(root)
        digests = _hashes(files)
        if len(digests) == len(files):
            break
    found: dict[str, list[Path]] = {}
    for digest, path in zip(digests, files, strict=True):
        found.setdefault(digest, []).append(path)
    return found


def _finished_files(root: Path) -> list[Path]:
    paths = sorted(root / path for path in files_below(root, ignore_error))
    files = [
        path
        for path in paths
        if presence.is_file(path)
        and not path.name.endswith(("-wal", "-shm", ".db"))
        and _keeps_content(path.relative_to(root))
    ]
    return files + [path for path in paths if path.name.endswith(".db") and "peers" in path.relative_to(root).parts]


def _keeps_content(path: Path) -> bool:
    """Return whether a path can be an artifact's copy: most of `.spore` holds only bookkeeping files."""
    return path.parts[0] != ".spore" or path.parts[1] in ("versions", "quarantine", "removed")


def _hashes(files: list[Path]) -> list[str]:
    """Return a digest for each file that still exists."""
    program = shutil.which("b3sum")
    if program and files:
        done = subprocess.run([program, "--no-names", *map(str, files)], check=False, capture_output=True, text=True)
        return done.stdout.split()
    digests = []
    for path in files:
        with suppress(FileNotFoundError):
            digests.append(blake3(path.read_bytes()).hexdigest())
    return digests


def run(keep: bool = False, folder: Path | None = None) -> int:
    """Run the demo, and return 0 if every guarantee holds, else 1. With `keep`, the cluster stays up."""
    started = time.monotonic()
    base = Path(tempfile.mkdtemp(prefix="spore-demo-")) if folder is None else folder
    base.mkdir(parents=True, exist_ok=True)
    shared = base / "shared"
    shared.mkdir()
    hosts = HOSTS | {name: HOSTS[name] | {"root": str(shared)} for name in PAIR}
    fleet = LocalFleet(base, hosts, {"nfs_sharing_groups": [list(PAIR)]}, {})
    screen = Screen()
    screen.say(f"spore demo, in {base}")
    broken: list[str] = []
    try:
        fleet.prepare()
        for name in PAIR:
            (fleet.nodes[name].folder / "files").symlink_to(shared)
        demo = Demo(fleet, screen, started)
        broken = demo.play()
        screen.close(demo.artifacts.values())
    except LocalFleetError as error:
        broken = [str(error)]
    finally:
        if broken or not keep:
            fleet.stop()
    return _finish(screen, base, fleet, broken, keep, time.monotonic() - started)


def _finish(screen: Screen, base: Path, fleet: LocalFleet, broken: list[str], keep: bool, seconds: float) -> int:
    for message in broken:
        screen.say(f"BROKEN: {message}")
    if broken:
        screen.say(f"the demo failed; the agents' logs are below {base}")
        return 1
    screen.say(
        f"every guarantee holds ({seconds:.0f} s): each artifact has 2 or more remote copies with the right hash,"
    )
    screen.say(
        "the excluded node stores nothing, the NFS pair shares one copy, and no conflicting file or game was lost"
    )
    if keep:
        ids = [node.process.pid for node in fleet.nodes.values() if node.process and node.running]
        status = shell.command("spore", "status", "--dir", base / "train-1")
        screen.say(f"still running: try `{status}`; stop with `{shell.command('kill', *ids)}`")
    else:
        shutil.rmtree(base)
    return 0
