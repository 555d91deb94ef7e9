"""The part `workers` of `bench_live`: processes that open a new connection for each game.

The variants are `alone` (no replication, which shows the noise of the ratio), `default` (spore, in WAL
mode), `journal` (spore, with a rollback journal) and `litestream`. Each makes one first copy for all its rows.

  lag       The workers commit five games a second in all. A game's lag ends when it, or a later game, is in a synced
            file of both holders, or of Litestream's directory. It is `inf` if that takes longer than `--patience`.
  commits   The workers do not pause. Runs on the replicated database alternate with runs on another one, during which
            all replicating processes are frozen. The holders share the workers' cores and disk.
  lost      The workers end, and the replicating process gets SIGTERM, and SIGKILL five seconds later. The games are
            then looked up in the holders' plain files, or in Litestream's files.
"""

import math
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections import deque
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from node.base.ipc.errors import CommandError
from tests.support.clusters.agents import ROUTING, running, started
from tests.support.programs.self_play import Workers, create, marks_in

PATH, NAME = "games/play.db", "game/a/games/play.db"
GAME_SECONDS = 0.2
NOTICE_SECONDS = 5
BURST_SECONDS, WARM_UP_SECONDS = 2.0, 0.5
SEARCHED_BYTES_MAX = 32 << 20  # only the end of a larger file is searched, because the new pages are there
ALONE_MIB_MAX = 256  # the cost of an append hardly depends on the size
REPORT_SECONDS = 0.5  # a worker has printed a game by then


def holds_within(seconds, condition):
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


class Arrivals:
    """Notes when games appear in the new files of one directory."""

    def __init__(self, folder):
        self.folder = folder
        self.seen = set(os.listdir(folder))
        self.unsearched = deque()
        self.times = {}

    def poll(self, games):
        for name in set(os.listdir(self.folder)) - self.seen:
            self.seen.add(name)
            if not name.endswith(".tmp"):
                with suppress(FileNotFoundError), open(self.folder / name, "rb") as file:
                    file.seek(max(0, os.fstat(file.fileno()).st_size - SEARCHED_BYTES_MAX))
                    self.unsearched.append((time.monotonic(), file.read()))
        while self.unsearched and self.unsearched[0][0] < time.monotonic() - REPORT_SECONDS:
            arrived_at, content = self.unsearched.popleft()
            waiting = [mark for mark in games if mark not in self.times]
            newest = max((games[mark] for mark in waiting if mark in content), default=0)
            self.times |= {mark: arrived_at for mark in waiting if games[mark] <= newest}


class Alone:
    """A database and its replication, which here is none. The first process is the one beside the workers."""

    folders = processes = ()

    def __init__(self, path):
        self.path = path

    def catch_up(self, seconds):
        return True


class Spore:
    def __init__(self, fleet):
        self.fleet = fleet
        self.path = fleet.nodes["a"].root / PATH
        self.folders = [fleet.nodes[node].root / ".spore/versions" for node in "bc"]
        self.plain_files = [fleet.nodes[node].root / "peers/a" / PATH for node in "bc"]

    @property
    def processes(self):
        return [self.fleet.nodes[node].process for node in "abc"]

    def start(self):
        started(self.fleet, "a")

    def catch_up(self, seconds):
        deadline = time.monotonic() + seconds

        def is_durable():
            with suppress(CommandError):
                self.fleet.ask("a", "wait", name=NAME, copies=2, timeout_seconds=max(1, deadline - time.monotonic()))
                return True

        def has_plain_files():
            return all(any((folder.parent / "live").glob("*.json")) for folder in self.folders) and all(
                path.exists() for path in self.plain_files
            )

        return holds_within(seconds, is_durable) and holds_within(deadline - time.monotonic(), has_plain_files)

    def saved(self, games, arrivals):
        return set().union(*(marks_in(path, len(games)) for path in self.plain_files))


class Litestream:
    def __init__(self, folder, program):
        self.path = folder / "play.db"
        self.folders = [folder / "replica/ltx/0"]
        self.folders[0].mkdir(parents=True)
        self.command = [program, "replicate", self.path, f"file://{folder}/replica"]

    def start(self):
        self.processes = [subprocess.Popen(self.command, stdout=subprocess.DEVNULL)]

    def catch_up(self, seconds):
        """Wait for two new files: the first may have been begun earlier."""
        before = set(self.folders[0].glob("*.ltx"))
        return holds_within(seconds, lambda: len(set(self.folders[0].glob("*.ltx")) - before) >= 2)

    def saved(self, games, arrivals):
        arrivals[0].poll(games)
        return set(arrivals[0].times)


@contextmanager
def killing(subject):
    try:
        yield subject
    finally:
        for process in filter(None, subject.processes):
            process.kill()
            process.wait()


@contextmanager
def alone(asked, folder, mode):
    create(folder / "play.db", min(asked.mib, ALONE_MIB_MAX), mode)
    yield Alone(folder / "play.db")


@contextmanager
def spore(asked, folder, mode):
    hosts = {"b": {"provider": "b"}, "c": {"provider": "c"}, "a": {"provider": "a", "ephemeral": True}}
    sections = {"kinds": {"game": {"namespace": "node", "snapshot": "sqlite"}}}
    with running(hosts, sections, **dict.fromkeys(ROUTING)) as fleet, killing(Spore(fleet)) as subject:
        create(subject.path, asked.mib, mode)
        yield subject


@contextmanager
def litestream(asked, folder, mode):
    subject = Litestream(folder, asked.litestream)
    create(subject.path, asked.mib, mode)
    subject.start()
    with killing(subject):
        yield subject


@contextmanager
def frozen(processes):
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


class Row:
    """The measurements with one number of workers."""

    def __init__(self, asked, subject, count):
        self.asked, self.subject, self.count = asked, subject, count
        self.errors = []

    @contextmanager
    def playing(self):
        with Workers(self.subject.path, self.count, self.count * GAME_SECONDS) as workers:
            yield workers
        self.errors += workers.errors

    def catch_up(self):
        began = time.monotonic()
        with self.playing():
            if not self.subject.catch_up(self.asked.copy_seconds):
                raise TimeoutError(f"no copy within {self.asked.copy_seconds:g} s")
        return f"caught up in {time.monotonic() - began:.0f} s"

    def lag(self):
        arrivals = [Arrivals(folder) for folder in self.subject.folders]
        end = time.monotonic() + self.asked.seconds
        lags = []

        def have_arrived():
            games = workers.games()
            for each in arrivals:
                each.poll(games)
            measured = [mark for mark in games if games[mark] < end]
            lags[:] = [max(each.times.get(mark, math.inf) for each in arrivals) - games[mark] for mark in measured]
            return time.monotonic() > end and math.inf not in lags

        with self.playing() as workers:
            holds_within(self.asked.seconds + self.asked.patience, have_arrived)
        lags = sorted(lags) or [math.inf]
        p99 = lags[math.ceil(0.99 * len(lags)) - 1]
        return f"lag median {statistics.median(lags):.2f} s, p99 {p99:.2f} s of {len(lags)} games"

    def burst(self, path):
        with Workers(path, self.count, 0) as workers:
            began = time.monotonic() + WARM_UP_SECONDS
            time.sleep(WARM_UP_SECONDS + BURST_SECONDS)
        if path == self.subject.path:
            self.errors += workers.errors
        return sum(began <= at < began + BURST_SECONDS for at in workers.games().values()) / BURST_SECONDS

    def commits(self, other_path):
        beside, without = [], []
        for _ in range(self.asked.pairs):
            with frozen(self.subject.processes[1:] if self.asked.freeze_holders else ()):
                beside.append(self.burst(self.subject.path))
            with frozen(self.subject.processes):
                without.append(max(1, self.burst(other_path)))
        each = " ".join(f"{a / b:.0%}" for a, b in zip(beside, without, strict=True))
        return f"commits {sum(beside) / sum(without):.0%} ({each}) of {statistics.mean(without):.0f}/s"

    def notice(self):
        self.catch_up()
        arrivals = [Arrivals(folder) for folder in self.subject.folders]
        with self.playing() as workers:
            time.sleep(4)
        process = self.subject.processes[0]
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(NOTICE_SECONDS)
        process.kill()
        process.wait()
        games = workers.games()
        holds_within(self.asked.patience, lambda: games.keys() <= self.subject.saved(games, arrivals))
        return f"lost {len(games.keys() - self.subject.saved(games, arrivals))} of the last {len(games)} games"


VARIANTS = {
    "alone": (alone, "WAL"),
    "default": (spore, "WAL"),
    "litestream": (litestream, "WAL"),
    "journal": (spore, "DELETE"),
}


def print_row(asked, variant, subject, count, other_path):
    row = Row(asked, subject, count)
    steps = [row.catch_up, row.lag] if subject.processes else []
    if asked.pairs:
        steps.append(partial(row.commits, other_path))
    if subject.processes and (count == asked.workers[-1] or not asked.one_notice):
        steps.append(row.notice)
    print(f"{variant}, {asked.mib} MiB, {count} workers:", end=" ", flush=True)
    if subject.processes and subject.processes[0].poll() is not None:
        subject.start()
    for step in steps:
        print(step(), end="; ", flush=True)
    print(f"{len(row.errors)} worker errors", *set(row.errors), flush=True)


def run(asked):
    for variant in asked.variants:
        if variant == "litestream" and not asked.litestream:
            print("litestream: not installed")
            continue
        set_up, mode = VARIANTS[variant]
        with tempfile.TemporaryDirectory() as name:
            other_path = Path(name, "other/play.db")
            create(other_path, min(asked.mib, ALONE_MIB_MAX), mode)
            try:
                with set_up(asked, Path(name), mode) as subject:
                    for count in asked.workers:
                        print_row(asked, variant, subject, count, other_path)
            except TimeoutError as error:
                print(error, *getattr(error, "__notes__", ()), sep="\n", flush=True)


def add_options(parser):
    group = parser.add_argument_group("the part `workers`")
    group.add_argument("--variants", nargs="+", choices=VARIANTS, default=list(VARIANTS))
    group.add_argument("--workers", nargs="+", type=int, default=[1, 2, 16])
    group.add_argument("--pairs", type=int, default=5, help="of runs for the ratio of commits, 5 s each; 0 omits it")
    group.add_argument("--freeze-holders", action="store_true", help="for that ratio, as if they had their own cores")
    group.add_argument("--one-notice", action="store_true", help="only in a variant's last row, which saves restarts")
    group.add_argument("--patience", type=float, default=30, help="seconds to wait for a game")
    group.add_argument("--copy-seconds", type=float, default=300, help="seconds to wait for a whole copy")
