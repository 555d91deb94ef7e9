"""Draws from a seed what a rental's programs write, how full the disks are, and how the rental ends."""

from dataclasses import dataclass, replace
from itertools import product
from random import Random

from tests.stress.habits import programs

MIB = 1 << 20
ENDINGS = ("kill", "notice")
PLACES = ("root", "watch")
WRITERS_PER_SEED = 3
SMALL_SIZES = (3_000, 3_000, 200_000, 200_000, 1_500_000)
LARGE_SIZES = (12 * MIB, 70 * MIB, 70 * MIB)  # above the limits for a log's whole copies, and for a copy at ingestion
LARGE_SHARE = 0.4  # of the seeds; one writer of such a seed has a large file
LARGE_SAVE_SECONDS = 6.0


@dataclass(frozen=True, slots=True)
class Disks:
    """The free bytes of each disk of 16 GiB. None leaves it empty."""

    rental_free_bytes: int | None = None
    trainer_free_bytes: int | None = None
    has_room_for_large_files: bool = True  # for copies of them; otherwise only `_fits_full_disk` allows one


DISKS = {
    "empty": Disks(),
    "low": Disks(900 * MIB, 3_600 * MIB),  # the trainer is above its cap of 70%, and below 90%
    "full": Disks(48 * MIB, 2_400 * MIB, has_room_for_large_files=False),
}


@dataclass(frozen=True, slots=True)
class Habit:
    programs: tuple[type[programs.Program], ...]
    paths: tuple[str, ...]  # the top directory and the file's name; each writer has its own directory between them
    step_seconds: tuple[float, ...]


MODELS = ("models/best.pth", "models/net.onnx.data", "models/policy.zip")
HABITS = {
    "rename": Habit((programs.Rename,), MODELS, (1.0, 3.0, 6.0)),
    "overwrite": Habit((programs.Overwrite,), MODELS, (1.0, 3.0, 6.0)),
    "append": Habit((programs.Append, programs.AppendToOpenLog), ("games/games.jsonl",), (1.0, 3.0)),
    "open": Habit((programs.KeepOpen,), ("games/data.h5", "games/data.duckdb", "models/net.bin"), (0.5, 3.0)),
    "map": Habit((programs.Map,), ("games/data.mdb", "training/buffer.npy"), (0.5, 3.0)),
    "directory": Habit((programs.BusyDirectory,), ("datasets/earlier.dat",), (0.7, 1.5)),
}
KINDS = {"dataset": {"folders": ["datasets/*/"], "namespace": "node"}}  # no default kind stores a dataset as a whole


@dataclass(frozen=True, slots=True)
class WriterPlan:
    seed: int
    habit: str
    place: str
    program: type[programs.Program]
    folder: str  # below the root, or below the seed's watched directory
    file_name: str
    size: int
    step_seconds: float
    starts_whole: bool  # the trainer has a closed state before the program starts
    stops_in_notice: bool  # it flushes a last step early in a notice, and closes nothing; the others never stop

    def __str__(self) -> str:
        what = f"{self.program.__name__} of {self.folder}/{self.file_name} in the {self.place}"
        start = "whole at first" if self.starts_whole else "new"
        return f"seed {self.seed}: {what} ({self.size:,} bytes, every {self.step_seconds:g} s, {start})"


def ending_of(seed: int) -> str:
    return ENDINGS[seed % len(ENDINGS)]


def disks_of(seed: int) -> str:
    return list(DISKS)[seed // len(ENDINGS) % len(DISKS)]


def writers_of(seed: int) -> list[WriterPlan]:
    """The seeds with one ending and one kind of disks take turns, so that four have each habit in each place."""
    turn, cluster = divmod(seed, len(ENDINGS) * len(DISKS))
    pairs = list(product(HABITS, PLACES))
    cycle, first = divmod(turn * WRITERS_PER_SEED, len(pairs))
    Random(f"{cluster} {cycle}").shuffle(pairs)
    random = Random(seed)
    sizes = random.choices(SMALL_SIZES, k=WRITERS_PER_SEED)
    if DISKS[disks_of(seed)].has_room_for_large_files and random.random() < LARGE_SHARE:
        sizes[0] = random.choice(LARGE_SIZES)
    chosen = pairs[first : first + WRITERS_PER_SEED]
    plans = [_writer(seed, habit, place, size, random) for (habit, place), size in zip(chosen, sizes, strict=True)]
    return [_enlarged(plan) if _fits_full_disk(plan) else plan for plan in plans]


def _fits_full_disk(plan: WriterPlan) -> bool:
    """Whether a large file must arrive although there is no room for a copy. The final flush then sends the file."""
    is_full = not DISKS[disks_of(plan.seed)].has_room_for_large_files
    is_sent = ending_of(plan.seed) == "notice" and plan.stops_in_notice
    return is_full and is_sent and plan.habit in ("open", "map", "append", "directory")


def _enlarged(plan: WriterPlan) -> WriterPlan:
    return replace(plan, size=LARGE_SIZES[-1], starts_whole=True)  # it is written before the disk is filled


def _writer(seed: int, name: str, place: str, size: int, random: Random) -> WriterPlan:
    habit = HABITS[name]
    program = random.choice(habit.programs)
    top, file_name = random.choice(habit.paths).split("/")
    step_seconds = random.choice(habit.step_seconds)
    if size in LARGE_SIZES and issubclass(program, programs.Overwrite):
        step_seconds = LARGE_SAVE_SECONDS
    return WriterPlan(
        seed=seed,
        habit=name,
        place=place,
        program=program,
        folder=f"{top}/seed{seed}-{name}-{place}",
        file_name=file_name,
        size=size,
        step_seconds=step_seconds,
        starts_whole=random.random() < 0.5,
        stops_in_notice=random.random() < 0.6,
    )
