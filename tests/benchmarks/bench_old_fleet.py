"""Measures a self-play fleet with a long history: this checkout and the last release, in turns. Needs root.

    rental   from `spore join` until a rental has the model and a durable game, and its costs; also in a new fleet
    churn    the busier trainer's CPU time and memory without play, while a rental is replaced every minute
    lag      the longest time until both trainers have a game, while ten players write 100 files a second
    start    from the restart of a trainer until it has a waiting game; then `spore status`

Each run gets a throwaway copy of a planted history. Rentals join as the self-play guide says.
Prints the table again after each run, and asserts no times.
"""

import argparse
import compileall
import os
import platform
import sqlite3
import subprocess
import tempfile
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import count, product
from pathlib import Path
from statistics import median_high

import psutil

from node.base.ipc.client import Client
from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from tests.benchmarks.bench_busy_fleet import rounded
from tests.benchmarks.peers import cpu_of
from tests.support.clusters.agents import process_id
from tests.support.clusters.released import unpacked
from tests.support.clusters.rental_fleet import GUEST, TRAINERS, RentalFleet, game_path, rental_fleet
from tests.support.paths import ROOT
from tests.tools import old_fleet

RELEASES = ("checkout", "released")
TOKEN = (*GUEST, "--uses", "10000", "--ttl", "30d")
ROWS = ("rental", "churn", "lag", "start")  # a restart comes last, because it has after-effects
RENTALS_MEASURED = 3
AFTER_GAME_SECONDS = 3  # a rental's costs include this much of the work that it defers
PLAYERS = 10
FILES_PER_SECOND = 100
QUIET_SECONDS = 3
QUIET_SHARE = 0.05  # of a core
DIFFERENCE_MAX = 0.02  # between a planted and a played count; a vanishing rental may not have sent its last holdings
MIB = 1 << 20


class MoreThan(float):
    """A lower bound, because the benchmark stopped waiting."""


Figures = dict[str, list[float]]  # by the label of a row


def disk_mib(folder: Path) -> float:
    return int(subprocess.run(["du", "-sk", folder], capture_output=True, check=False).stdout.split()[0]) / 1024


def memory_mib(fleet: LocalFleet, name: str) -> float:
    return psutil.Process(process_id(fleet, name)).memory_info().rss / MIB


@dataclass(slots=True)
class Run:
    """Measures one release on one history. A step that exceeds the limit ends its row."""

    fleet: RentalFleet
    token: str
    options: argparse.Namespace
    figures: Figures
    numbers: count[int] = field(default_factory=count)

    def rent(self, seconds: float) -> str:
        """Start a rental. If the issuer does not admit it in time, it never gets a model."""
        name = f"new-{next(self.numbers)}"
        with suppress(subprocess.SubprocessError):
            self.fleet.rent(name, self.token, seconds)
        return name

    def destroy_rentals(self) -> None:
        for name in self.fleet.nodes.keys() - TRAINERS:
            self.fleet.destroy(name)

    def ask(self, name: str, command: str) -> object:
        with suppress(CommandError, OSError), Client(self.fleet.nodes[name].folder, QUIET_SECONDS) as client:
            return client.ask(command)
        return None

    def time_until(self, label: str, began: float, condition: Callable[[], object], limits: int = 1) -> bool:
        """Record the seconds since `began` at which the condition holds. Returns False after the time limit."""
        limit = limits * self.options.limit
        try:
            self.fleet.until(condition, label, began + limit - time.monotonic())
        except LocalFleetError:
            self.figures[label].append(MoreThan(limit))
            return False
        self.figures[label].append(time.monotonic() - began)
        return True

    def trainers_cpu(self) -> list[float]:
        return [cpu_of(process_id(self.fleet, name)) for name in TRAINERS]

    def busier_share(self, work: Callable[[], object]) -> float:
        began = time.monotonic()
        before = self.trainers_cpu()
        work()
        used = max(after - earlier for after, earlier in zip(self.trainers_cpu(), before, strict=True))
        return used / (time.monotonic() - began)

    def start_trainers(self) -> None:
        def are_quiet() -> bool:
            return self.busier_share(lambda: time.sleep(QUIET_SECONDS)) < QUIET_SHARE

        began = time.monotonic()
        for name in TRAINERS:
            self.fleet.launch(name)
        self.time_until(
            "set-up: both trainers answer, s", began, lambda: all(self.ask(t, "limit") for t in TRAINERS), 2
        )
        self.time_until("set-up: both trainers are quiet, s", began, are_quiet, 2)

    def rental(self) -> None:
        for _ in range(RENTALS_MEASURED):
            if not self._one_rental():
                return
            self.destroy_rentals()

    def _one_rental(self) -> bool:
        def is_durable() -> bool:
            return fleet.is_delivered(name, game_path(0)) and self.ask(name, "risk") == []

        fleet = self.fleet
        began = time.monotonic()
        name = self.rent(self.options.limit)
        if self.time_until("rental: first model, s", began, lambda: fleet.has_model(name)):
            fleet.write_game(name, 0)
        is_done = self.time_until("rental: first durable game, s", began, is_durable)
        if fleet.nodes[name].running:
            time.sleep(AFTER_GAME_SECONDS)
            figure = float if is_done else MoreThan
            self.figures["rental: CPU time, s"].append(figure(cpu_of(process_id(fleet, name))))
            self.figures["rental: memory, MiB"].append(figure(memory_mib(fleet, name)))
            self.figures["rental: disk, MiB"].append(figure(disk_mib(fleet.nodes[name].folder)))
        return is_done

    def churn(self) -> None:
        memory = []
        served = []

        def replace_rentals() -> None:
            for _ in range(self.options.minutes):
                deadline = time.monotonic() + 60
                self.destroy_rentals()
                name = self.rent(60)
                while True:
                    memory.extend(memory_mib(self.fleet, trainer) for trainer in TRAINERS)
                    if time.monotonic() >= deadline:
                        break
                    time.sleep(1)
                served.append(self.fleet.has_model(name))

        self._players("churn", 1)
        self.figures["churn: a trainer's % of a core"].append(100 * self.busier_share(replace_rentals))
        self.figures["churn: a trainer's peak memory, MiB"].append(max(memory))
        self.figures["churn: rentals that got no model"].append(served.count(False))

    def _players(self, row: str, number: int, limits: int = 1) -> list[str]:
        """Return new rentals once all have the model, or none after the time limit."""
        began = time.monotonic()
        with ThreadPoolExecutor(number) as pool:
            names = list(pool.map(self.rent, [limits * self.options.limit] * number))
        label = f"{row}: set-up until its players have the model, s"
        return names if self.time_until(label, began, lambda: all(map(self.fleet.has_model, names)), limits) else []

    def lag(self) -> None:
        if players := self._players("lag", PLAYERS, limits=2):
            self.figures["lag: longest, s"].append(self._longest_lag(players))

    def _longest_lag(self, players: Sequence[str]) -> float:
        waiting: dict[str, deque[tuple[int, float]]] = {name: deque() for name in players}
        total = self.options.seconds * FILES_PER_SECOND
        written = 0
        longest = 0.0
        began = time.monotonic()
        while written < total or any(waiting.values()):
            while written < min(total, (time.monotonic() - began) * FILES_PER_SECOND):
                name = players[written % len(players)]
                self.fleet.write_game(name, written)
                waiting[name].append((written, time.monotonic()))
                written += 1
            for name, games in waiting.items():
                while games:
                    number, written_at = games[0]
                    longest = max(longest, time.monotonic() - written_at)
                    if not self.fleet.is_delivered(name, game_path(number)):
                        break
                    games.popleft()
            if longest > self.options.limit:
                return MoreThan(self.options.limit)
            time.sleep(PLAYERS / FILES_PER_SECOND / 2)
        return longest

    def start(self) -> None:
        """Restart the issuer. The game is the other trainer's, so that this row works even if no rental can join."""

        def prints_status() -> object:
            with suppress(subprocess.SubprocessError):
                return fleet.output(trainer, "status", seconds=began + self.options.limit - time.monotonic())
            return None

        fleet = self.fleet
        trainer, writer = TRAINERS
        fleet.nodes[trainer].process.terminate()
        self.time_until(
            "start: set-up until it has stopped, s", time.monotonic(), lambda: not fleet.nodes[trainer].running
        )
        fleet.kill(trainer)
        fleet.write_game(writer, 0)
        began = time.monotonic()
        fleet.launch(trainer)
        self.time_until("start: has a game, s", began, lambda: fleet.is_delivered(writer, game_path(0), [trainer]))
        began = time.monotonic()
        self.time_until("start: `spore status`, s", began, prints_status)


def measure(history: Path, code: Path, rows: Sequence[str], options: argparse.Namespace, figures: Figures) -> None:
    with old_fleet.throwaway_copy(history) as copy, rental_fleet(copy, code) as fleet:
        run = Run(fleet, fleet.token(TOKEN), options, figures)
        run.start_trainers()
        for row in rows:
            for name in TRAINERS:
                if not fleet.nodes[name].running:
                    print(f"{name} has exited before the row `{row}`: {fleet.last_lines(name)}")
                    return
            getattr(run, row)()
            run.destroy_rentals()


def cell(values: Sequence[float]) -> str:
    if not values:
        return "-"
    value = median_high(values)
    return f"more than {rounded(value)}" if isinstance(value, MoreThan) else rounded(value)


def print_table(results: Mapping[str, Figures]) -> None:
    lines = [["", *results], ["---", *["---:"] * len(results)]]
    for label in dict.fromkeys(label for figures in results.values() for label in figures):
        lines.append([label, *(cell(figures.get(label, ())) for figures in results.values())])
    print()
    for label, *cells in lines:
        print(f"| {label:50} |", *(f"{text:>17} |" for text in cells), flush=True)


def census(history: Path) -> Counter[str]:
    """Count the rows and the files of both trainers."""
    counts: Counter[str] = Counter()
    for trainer in TRAINERS:
        with closing(sqlite3.connect(history / trainer / "manifest.db")) as database:
            for table in ("records", "holdings", "members", "places", "chunks"):
                counts[f"rows in {table}"] += database.execute(f"SELECT count(*) FROM {table}").fetchone()[0]
            counts["bytes of metadata"] += database.execute("SELECT sum(length(meta)) FROM records").fetchone()[0]
            counts.update(dict(database.execute("SELECT 'artifacts of ' || kind, artifacts FROM totals")))
        root = history / trainer / "files"
        for path in filter(Path.is_file, root.rglob("*")):
            counts[f"files in {Path(*path.parent.relative_to(root).parts[:2])}"] += 1
    return counts


def check_agreement(histories: Mapping[str, Path]) -> None:
    counts = {name: census(history) for name, history in histories.items()}
    print_table({name: {label: [value] for label, value in found.items()} for name, found in counts.items()})
    first, second = counts.values()
    if labels := [
        label for label in first | second if abs(first[label] - second[label]) > DIFFERENCE_MAX * first[label]
    ]:
        raise SystemExit(f"the histories differ in: {', '.join(labels)}")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--releases", nargs="+", choices=RELEASES, default=list(RELEASES))
    parser.add_argument("--files", type=int, default=1_000_000, help="kept game files; a million need 20 GB")
    parser.add_argument("--rentals", type=int, default=10_000, help="former rentals")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the planted history there, and reuse it")
    parser.add_argument("--played", action="store_true", help="also play the history, which must be small, and compare")
    parser.add_argument("--rounds", type=int, default=1, help="runs of each release; the table has the medians")
    parser.add_argument("--minutes", type=int, default=3, help="of churn")
    parser.add_argument("--seconds", type=int, default=60, help="of play, for the lag")
    parser.add_argument("--limit", type=float, default=60, help="seconds to wait for one result")
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    old_fleet.isolate()
    print(f"{platform.machine()}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f}")
    print(f"{options.files:,} game files, {options.rentals:,} former rentals", flush=True)
    with tempfile.TemporaryDirectory(prefix="spore-old-") as name:
        scratch = Path(name)
        histories = {"old": (options.keep or scratch).resolve() / f"{options.files}-{options.rentals}"}
        old_fleet.plant(histories["old"], options.files, options.rentals)
        if options.played:
            histories["played"] = scratch / "played"
            old_fleet.play(histories["played"], options.files // options.rentals, options.rentals)
            check_agreement(histories)
        elif "rental" in options.rows:
            histories = {"new": scratch / "new", **histories}
            old_fleet.play(histories["new"], 0, 0)
        codes = {"checkout": ROOT}
        if "released" in options.releases:
            codes["released"] = unpacked(scratch / "released")
            compileall.compile_dir(codes["released"], quiet=1)
        results: dict[str, Figures] = defaultdict(lambda: defaultdict(list))
        for _, age, release in product(range(options.rounds), histories, options.releases):
            rows = ["rental"] if age == "new" else [row for row in ROWS if row in options.rows]
            measure(histories[age], codes[release], rows, options, results[f"{release}, {age}"])
            print_table(results)


if __name__ == "__main__":
    main()
