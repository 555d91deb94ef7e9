"""Repeatedly kills three real agents with SIGKILL while they handle puts, watched files, weights and a live database.

    python tests/support/clusters/kills.py --kills 200 --seed 1

Most kills come at random moments. Every fourth interrupts a speculative upload or a delta, and every eighth interrupts
a direct write of a fetched file. An external oracle records what was accepted and checks it at the end.

Only processes die, so data passed to the kernel survives. The exit code is 0 if all checks pass, and 1 otherwise.
"""

import argparse
import faulthandler
import re
import shutil
import signal
import socket
import sqlite3
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import BinaryIO

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

from blake3 import blake3

from node.agent.transfers.speculative_upload import STILL_SECONDS
from node.base.ipc.client import Client
from node.base.ipc.errors import AgentResponseError, CommandError
from node.cli.demo.game import SelfPlay
from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from node.ingest.root.open_files import SIZE_BYTES_MIN
from node.sqlite.header import HEADER_BYTES
from storage.portable.framing import request_line
from tests.support.clusters.promises import Attempt, Promises, broken_databases, broken_promises
from tests.support.clusters.tallies import (
    AIMED_CHUNKS_MAX,
    AIMS,
    AMID_DIRECT,
    SLOW_ENOUGH,
    SPECULATIVE,
    TalliedFleet,
    writes_directly,
)
from tests.support.programs.weights import trained, weights

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}, "c": {"provider": "three"}}
WRITER = "a"  # the node with the watched files and the live database
ROUTING = {
    "auto_sync_interval_seconds": 2,
    "gossip_interval_seconds": 2,
    "settle_seconds": 0.3,
    "snapshot_seconds_min": 1,
    "wal_bytes_max": "8 MiB",  # 2 MiB segments, so compaction runs constantly
    "bandwidth_limit": SLOW_ENOUGH,
}
# An explicitly configured kind evicts nothing. By default, `file-0` would count as an older step of `file-7` and need
# only one copy.
KINDS = {"kinds": {"checkpoint": {"versions": 3}}}
DATABASE = "games/live.db"
SMALL_SLOTS, LARGE_SLOTS, FILE_SLOTS = 60, 6, 8  # each writer cycles through this many names, to limit disk use
SMALL_BYTES_MAX, LARGE_BYTES_MIN, LARGE_BYTES_MAX = 60_000, 1 << 20, 8 << 20
WEIGHTS, WEIGHTS_BYTES = "checkpoints/file-weights.pt", SIZE_BYTES_MIN + (2 << 20)
PIECE_BYTES, PIECE_SECONDS = 16 << 10, 0.05  # the end of a slow save takes at most six seconds
BATCH = 25  # small puts pipelined over one connection
TRACEBACK = "Traceback (most recent call last)"
TRACEBACK_WORDS, TRACEBACK_LINES_MAX = 2, 200  # lines of context before a traceback; lines after its start
LOGGED = re.compile(r"\d{4}-\d\d-\d\dT\S+Z ")  # the start of an agent's log line
FAULTS = (" fault: ", TRACEBACK, " lost: ", "quarantined:", "disk_failed")  # log text that a kill never justifies
SETTLE_SECONDS = 240.0  # time for all accepted data to become durable once every agent is up; reached only on a failure


class Writer(threading.Thread, ABC):
    """A thread that writes until it is stopped, and records any exception."""

    lull = threading.Event()  # pauses the other writers, because speculative uploads need an idle uplink

    def __init__(self, fleet: TalliedFleet, promises: Promises, node: str, random: Random) -> None:
        super().__init__(name=f"{type(self).__name__} {node}", daemon=True)
        self.fleet, self.promises, self.node, self.random = fleet, promises, node, random
        self.ending = threading.Event()
        self.fault: BaseException | None = None

    def run(self) -> None:
        try:
            while not self.ending.wait(self.random.random() * 0.3):
                if not self.lull.is_set():
                    self.write()
        except BaseException as error:
            self.fault = error  # raised when the writers are stopped

    @abstractmethod
    def write(self) -> None:
        """Write once, and record what was promised."""

    def stop(self) -> None:
        self.ending.set()
        self.join()


class Putter(Writer):
    """Puts batches of small artifacts and single large ones over the local socket."""

    def write(self) -> None:
        if self.random.random() < 0.3:
            slot = self.random.randrange(LARGE_SLOTS)
            size = self.random.randrange(LARGE_BYTES_MIN, LARGE_BYTES_MAX)
            self._put([(f"checkpoints/{self.node}-large-{slot}", self.random.randbytes(size))], "large puts")
        else:
            slots = self.random.sample(range(SMALL_SLOTS), BATCH)
            sizes = [self.random.randrange(SMALL_BYTES_MAX) for _ in slots]
            puts = [
                (f"checkpoints/{self.node}-small-{slot}", self.random.randbytes(size))
                for slot, size in zip(slots, sizes, strict=True)
            ]
            self._put(puts, "small puts")

    def _put(self, puts: list[tuple[str, bytes]], what: str) -> None:
        """Send all requests, then read the responses in any order. Stop if the agent dies."""
        waiting: dict[int, Attempt] = {}
        try:
            with Client(self.fleet.nodes[self.node].folder) as client:
                client.sock.settimeout(SETTLE_SECONDS)
                for number, (name, content) in enumerate(puts):
                    digest = blake3(content).hexdigest()
                    waiting[number] = self.promises.attempt(self.node, f"checkpoint/{name}", digest, len(content))
                sending = threading.Thread(target=_send, args=(client, puts))
                sending.start()
                try:
                    while waiting:
                        line = client.receive()
                        self.promises.accepted(waiting.pop(line["id"]), what)
                finally:
                    with suppress(OSError):
                        client.sock.shutdown(socket.SHUT_RDWR)  # unblocks the sender if the agent stopped reading
                    sending.join()
        except TimeoutError as silent:
            raise AssertionError(f"{self.node} neither answered a put nor died in {SETTLE_SECONDS:g} s") from silent
        except AgentResponseError as refused:
            raise AssertionError(f"{self.node} refused a put: {refused.message}") from refused
        except CommandError, OSError:
            self.promises.unanswered(what, len(waiting))


def _send(client: Client, puts: list[tuple[str, bytes]]) -> None:
    with suppress(OSError):
        for number, (name, content) in enumerate(puts):
            terms = {"kind": "checkpoint", "name": name, "size": len(content), "mode": 0o644}
            client.sock.sendall(request_line(number, "put", terms) + content)


class Files(Writer):
    """Writes files into a watched directory, either by rename or in place in small pieces."""

    def write(self) -> None:
        slot = self.random.randrange(FILE_SLOTS)
        path = self.fleet.nodes[self.node].root / f"checkpoints/file-{slot}"
        content = self.random.randbytes(self.random.randrange(2 << 20))
        name = f"checkpoint/checkpoints/{path.name}"
        attempt = self.promises.attempt(self.node, name, blake3(content).hexdigest(), len(content))
        path.parent.mkdir(parents=True, exist_ok=True)
        if slot % 2:
            temp_file = path.with_name(f".{path.name}.part")
            temp_file.write_bytes(content)
            temp_file.rename(path)
        else:
            self._write_slowly(path, content)
        self._until_accepted(name, attempt.blake3)
        if not self.ending.is_set():
            self.promises.accepted(attempt, "watched files")

    def _write_slowly(self, path: Path, content: bytes) -> None:
        with path.open("wb") as file:
            for at in range(0, len(content), 1 << 17):
                file.write(content[at : at + (1 << 17)])
                file.flush()
                self.ending.wait(0.01)

    def _until_accepted(self, name: str, wanted: str, copies: int = 0) -> None:
        while not self.ending.wait(0.05):
            with suppress(CommandError, OSError):
                found = self.fleet.ask(self.node, "where", name=name)
                if found["blake3"] == wanted and found["copies"] >= copies:
                    return


class Weights(Files):
    """Writes weights that trigger speculative uploads and deltas.

    New weights are saved slowly in place with the header last, or are never finished. They are uploaded speculatively.
    A slightly changed version is then renamed over them and is sent as a delta.
    """

    def write(self) -> None:
        path, content = self.fleet.nodes[self.node].root / WEIGHTS, weights(WEIGHTS_BYTES, self.random.getrandbits(32))
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("wb", buffering=0) as file:
            self._grow(file, content)
            if self.random.random() < 0.15:
                path.unlink()
                self.promises.counts["saves never finished"] += 1
                return
            attempt = self._attempt(content)
            file.seek(0)
            file.write(content[:PIECE_BYTES])
        self._until_everywhere(attempt)
        content = trained(content)
        attempt, temp_file = self._attempt(content), path.with_name(f".{path.name}.part")
        temp_file.write_bytes(content)
        temp_file.rename(path)
        self._until_everywhere(attempt)
        self.ending.wait(2 * self.random.random())

    def _grow(self, file: BinaryIO, content: bytes) -> None:
        """Write slowly until both receivers have speculative chunks of the file."""
        enough = self.fleet.total(SPECULATIVE) + 2 * (SIZE_BYTES_MIN >> 20)
        file.write(bytes(PIECE_BYTES - 1) + b"?" + content[PIECE_BYTES:SIZE_BYTES_MIN])
        self.lull.set()
        try:
            for at in range(SIZE_BYTES_MIN, len(content), PIECE_BYTES):
                file.write(content[at : at + PIECE_BYTES])
                self.ending.wait(PIECE_SECONDS if self.fleet.total(SPECULATIVE) < enough else 0)
        finally:
            self.lull.clear()

    def _attempt(self, content: bytes) -> Attempt:
        return self.promises.attempt(self.node, f"checkpoint/{WEIGHTS}", blake3(content).hexdigest(), len(content))

    def _until_everywhere(self, attempt: Attempt) -> None:
        self._until_accepted(f"checkpoint/{WEIGHTS}", attempt.blake3, copies=len(HOSTS))
        if not self.ending.is_set():
            self.promises.accepted(attempt, "saves of weights")


@dataclass(slots=True)
class Killer:
    """Kills and restarts agents, usually while they are working and sometimes during recovery."""

    fleet: TalliedFleet
    random: Random
    counts: Counter[str] = field(default_factory=Counter)
    wal_segments: dict[str, int] = field(default_factory=dict)
    rounds: int = 0

    def kill(self) -> None:
        if self.rounds % 8 == 2:
            names = self._amid_a_direct_write()
        else:
            names = self._at_random() if self.rounds % 4 else self._amid(list(AIMS)[self.rounds // 4 % len(AIMS)])
        self.rounds += 1
        for name in names:
            self._kill(name)
        self.fleet.start(*names)

    def _at_random(self) -> list[str]:
        time.sleep(self.random.random() * 1.5)
        names = [self.random.choice(["a", "a", "b", "c"])]
        return self.random.sample(list(HOSTS), 2) if self.random.random() < 0.15 else names

    def _amid(self, letter: bytes) -> list[str]:
        """Wait for a chunk of this type, and return either the writer or the node that received it."""
        receiver = self.fleet.next_to_get(letter, self.random.randint(1, AIMED_CHUNKS_MAX), SETTLE_SECONDS)
        self.counts[AIMS[letter]] += bool(receiver)
        return [self.random.choice([WRITER, receiver or WRITER])]

    def _amid_a_direct_write(self) -> list[str]:
        receiver = self.fleet.killed_amid_a_direct_write(SETTLE_SECONDS)
        self.counts[AMID_DIRECT] += bool(receiver)
        return [receiver or WRITER]

    def _kill(self, name: str) -> None:
        self.fleet.kill(name)
        self.counts[f"kills of {name}"] += 1
        self._look(name)
        while self.random.random() < 0.2:  # kill it again during startup
            self.fleet._launch(self.fleet.nodes[name])
            time.sleep(self.random.random() * 2.0)
            if self.fleet.nodes[name].running:
                self.fleet.kill(name)
                self.counts["kills at a start"] += 1

    def _look(self, name: str) -> None:
        """Count what the agent was doing when it died, judging by its files."""
        node = self.fleet.nodes[name]
        if any(path.is_file() for path in (node.root / ".spore/staging").rglob("*")):
            self.counts["kills with bytes in staging"] += 1
        segments = [int(path.stem, 16) for path in (node.folder / "wal").glob("*.wal")]
        self.wal_segments[name] = max(segments, default=0)
        if (node.folder / "manifest.db-wal").exists():
            self.counts["kills with an open manifest log"] += 1

    @property
    def total(self) -> int:
        return sum(count for what, count in self.counts.items() if what.startswith("kills of"))


@contextmanager
def _writing(fleet: TalliedFleet, promises: Promises, random: Random) -> Iterator[SelfPlay]:
    """Run all writers for the duration of the block."""
    writers: list[Writer] = [Putter(fleet, promises, node, Random(random.random())) for node in HOSTS]
    writers += [kind(fleet, promises, WRITER, Random(random.random())) for kind in (Files, Weights)]
    play = SelfPlay(fleet.nodes[WRITER].root / DATABASE, random.randrange(1 << 30))
    with ExitStack() as stack:
        for writer in writers:
            writer.start()
            stack.callback(writer.stop)
        play.start()
        stack.callback(play.stop)
        yield play
    for writer in writers:
        if writer.fault is not None:
            raise writer.fault


def run(kills: int, seed: int, folder: Path) -> tuple[list[str], dict[str, int]]:
    """Run the test with this many kills, and return the violations and the counts."""
    random, promises = Random(seed), Promises()
    fleet = TalliedFleet(folder, HOSTS, ROUTING, KINDS)
    with fleet:
        fleet.start()
        fleet.until(fleet.meshed, "the agents are connected")
        killer = Killer(fleet, random)
        with _writing(fleet, promises, random) as play:
            while killer.total < kills:
                killer.kill()
        problems = list(settled(fleet))
        _comes(fleet, lambda: not list(broken_databases(fleet, WRITER, DATABASE, play.games)))
        problems += broken_databases(fleet, WRITER, DATABASE, play.games)
        problems += broken_promises(fleet, promises, {name: _hashes(fleet, name) for name in HOSTS})
        problems += _faults(fleet)
        problems += left_behind(fleet)
        fleet.stop()
        problems += _differing_copies(fleet)
    counts = killer.counts + promises.counts + Counter(fleet.counts())
    counts["games played"] = play.games
    counts["names"] = len(promises.unreplicated())
    counts["WAL segments written"] = sum(killer.wal_segments.values())
    counts["torn WAL tails cut"] = sum(_lines(fleet, name, "wal_recovered:") for name in HOSTS)
    return problems, dict(sorted(counts.items()))


def settled(fleet: LocalFleet) -> Iterator[str]:
    """Wait until every watched file is accepted and nothing is at risk. Yield a message for each wait that times
    out.
    """
    fleet.until(fleet.meshed, "the agents are connected again", SETTLE_SECONDS)
    for path in sorted((fleet.nodes[WRITER].root / "checkpoints").glob("file-*")):
        wanted = blake3(path.read_bytes()).hexdigest()
        name = f"checkpoint/checkpoints/{path.name}"
        if not _comes(fleet, lambda name=name, wanted=wanted: _is_current(fleet, name, wanted)):  # type: ignore[misc]
            yield f"the current content of {path.name} is not accepted"
    for node in HOSTS:
        if not fleet.ask(node, "flush", deadline_seconds=SETTLE_SECONDS)["durable"]:
            yield from (f"{node} has still at risk: {row}" for row in fleet.ask(node, "risk"))
    if not _comes(fleet, lambda: _agree(fleet)):
        yield "the nodes do not converge on the same artifacts"


def left_behind(fleet: LocalFleet) -> Iterator[str]:
    """Report leftover speculative data. A restart, a cancellation by the origin or lease expiry must delete it."""

    def temp_files() -> list[Path]:
        return [path for node in fleet.nodes.values() for path in node.root.glob(".spore/staging/*/draft-*")]

    # The origin continues the upload of a save whose trainer was killed until `STILL_SECONDS` have passed.
    if not _comes(fleet, lambda: not temp_files(), STILL_SECONDS + SETTLE_SECONDS):
        yield from (f"{path} is left behind" for path in temp_files())


def _comes(fleet: LocalFleet, condition: Callable[[], bool], seconds: float = SETTLE_SECONDS) -> bool:
    try:
        return bool(fleet.until(condition, "", seconds))
    except LocalFleetError:
        return False


def _is_current(fleet: LocalFleet, name: str, wanted: str) -> bool:
    found = fleet.where(WRITER, name)
    return found is not None and found["blake3"] == wanted


def _agree(fleet: LocalFleet) -> bool:
    lists = [{row["name"]: (row["digest"], row["copies"]) for row in fleet.rows(name, "ls")} for name in HOSTS]
    return all(listed == lists[0] for listed in lists)


def _hashes(fleet: LocalFleet, name: str) -> dict[Path, str]:
    """Return the plain BLAKE3 hash of every file below a root except staging, by relative path."""
    root = fleet.nodes[name].root
    found = {}
    for path in sorted(root.rglob("*")):
        relative = path.relative_to(root)
        if path.is_file() and relative.parts[:2] not in ((".spore", "staging"), (".spore", "claims")):
            with suppress(FileNotFoundError):
                found[relative] = blake3(path.read_bytes()).hexdigest()
    return found


def _differing_copies(fleet: LocalFleet) -> Iterator[str]:
    """Report published copies of the database that differ from the source, to which nobody writes any more."""
    with closing(sqlite3.connect(fleet.nodes[WRITER].root / DATABASE)) as connection:
        source = connection.serialize()
    for name in (name for name in HOSTS if name != WRITER):
        copy = fleet.nodes[name].root / f"peers/{WRITER}" / DATABASE
        # the header is skipped, because each copy has its own journal mode and change counter
        if copy.exists() and copy.read_bytes()[HEADER_BYTES:] != source[HEADER_BYTES:]:
            yield f"the copy of {DATABASE} at {name} differs from its source"


def _faults(fleet: LocalFleet) -> Iterator[str]:
    """Report internal errors in the agents' logs, which a kill never justifies."""
    for name in HOSTS:
        lines = fleet.nodes[name].log.read_text(errors="replace").splitlines()
        for number, line in enumerate(lines):
            if any(word in line for word in FAULTS):
                yield f"{name} logged: " + "\n".join(_whole(lines, number))


def _whole(lines: list[str], number: int) -> Iterator[str]:
    """Yield a log line with its traceback: the preceding context, all frames and the exception."""
    is_traceback = lines[number].startswith(TRACEBACK)
    yield from lines[max(0, number - TRACEBACK_WORDS) : number + 1] if is_traceback else [lines[number]]
    for line in lines[number + 1 : number + TRACEBACK_LINES_MAX] if is_traceback else []:
        yield line
        if LOGGED.match(line):
            return


def _lines(fleet: LocalFleet, name: str, word: str) -> int:
    return sum(word in line for line in fleet.nodes[name].log.read_text(errors="replace").splitlines())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", type=Path, help="Where the agents live; kept afterwards.")
    asked = parser.parse_args()
    faulthandler.register(signal.SIGUSR1)  # SIGUSR1 dumps all thread stacks, to diagnose a slow run
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the agents are stopped too
    folder = asked.folder or Path(tempfile.mkdtemp(prefix="spore-kills-"))
    began = time.monotonic()
    problems, counts = run(asked.kills, asked.seed, folder)
    for what, count in counts.items():
        print(f"{what:36}{count:>10,}")
    print(f"{'seconds':36}{time.monotonic() - began:>10.0f}")
    if not writes_directly(folder):
        print(f"direct writes were only pretended: {folder} is on neither ext4 nor XFS")
    for problem in problems:
        print(f"BROKEN: {problem}")
    if problems:
        print(f"{len(problems)} promises broken; the agents' folders stay at {folder}")
        return 1
    print(f"every promise holds (seed {asked.seed})")
    if asked.folder is None:
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
