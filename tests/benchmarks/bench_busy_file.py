"""What a large file costs a rental while a program keeps it open or busy, with default settings. Needs root.

    python -m tests.benchmarks.bench_busy_file [--mib 1024] [--minutes 3] [--habits open busy] [--places root watch]

Each row has a new trainer and rental. The program changes 4 KiB of the file twice a second:

    open       through a descriptor that stays open
    busy       by opening and closing the file each time
    idle       never, but the file stays open

The rates are those of the rental's agent, per minute, and include its first copy. "Read" counts its read calls, also
from the page cache, but not its mappings. "Written" counts the bytes that it has left for the disk. The extra space is
the peak of each disk's use, without the program's own file.
"""

import argparse
import os
import shutil
import tempfile
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path
from random import Random

import psutil

from tests.support.clusters.agents import process_id
from tests.support.clusters.default_pairs import RENTAL, TRAINER, DefaultPair, default_pair

MIB = 1 << 20
PAGE_BYTES = 4096
STEP_SECONDS = 0.5
HABITS = ("open", "busy", "idle")
PLACES = ("root", "watch")
COLUMNS = ("CPU s/min", "read MiB/min", "written MiB/min", "sent MiB/min", "rental's MiB", "trainer's MiB")


def counters(fleet: DefaultPair) -> list[float]:
    agent = psutil.Process(process_id(fleet, RENTAL))
    io = agent.io_counters()
    sent_bytes = fleet.ask(RENTAL, "status")["sent_bytes"]
    return [sum(agent.cpu_times()[:4]), io.read_chars / MIB, io.write_bytes / MIB, sent_bytes / MIB]


def used_mib(fleet: DefaultPair) -> list[float]:
    return [shutil.disk_usage(fleet.disk(node)).used / MIB for node in (RENTAL, TRAINER)]


def measure(fleet: DefaultPair, habit: str, place: str, mib: int, minutes: float) -> list[float]:
    folder = fleet.nodes[RENTAL].root / "games" if place == "root" else fleet.disk(RENTAL) / "results"
    folder.mkdir()
    if place == "watch":
        fleet.spore(RENTAL, "watch", str(folder))
    draft = fleet.disk(RENTAL) / "draft"
    with draft.open("wb") as file:
        for _ in range(mib):
            file.write(os.urandom(MIB))
    os.sync()
    random = Random(0)
    counters_before = counters(fleet)
    used = [used_mib(fleet)]
    with ExitStack() as stack:
        kept_open = None if habit == "busy" else stack.enter_context(draft.open("r+b"))
        path = draft.rename(folder / "games.h5")
        end = time.monotonic() + 60 * minutes
        while time.monotonic() < end:
            offset = random.randrange(mib * MIB - PAGE_BYTES)
            if habit == "open":
                os.pwrite(kept_open.fileno(), os.urandom(PAGE_BYTES), offset)
            elif habit == "busy":
                with path.open("r+b") as file:
                    os.pwrite(file.fileno(), os.urandom(PAGE_BYTES), offset)
            used.append(used_mib(fleet))
            time.sleep(STEP_SECONDS)
        rates = [(after - before) / minutes for before, after in zip(counters_before, counters(fleet), strict=True)]
    return [*rates, *(max(samples) - samples[0] for samples in zip(*used, strict=True))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=1024)
    parser.add_argument("--minutes", type=float, default=3.0)
    parser.add_argument("--habits", nargs="+", choices=HABITS, default=HABITS[:2])
    parser.add_argument("--places", nargs="+", choices=PLACES, default=PLACES)
    options = parser.parse_args()
    print(" " * 12, *(f"{column:>16}" for column in COLUMNS))
    for habit, place in product(options.habits, options.places):
        with tempfile.TemporaryDirectory(prefix="spore-bench-") as folder, default_pair(Path(folder)) as fleet:
            figures = measure(fleet, habit, place, options.mib, options.minutes)
        print(f"{habit:5} {place:6}", *(f"{figure:16,.1f}" for figure in figures), flush=True)


if __name__ == "__main__":
    main()
