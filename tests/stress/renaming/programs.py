"""Small programs that save in different ways: programs.py PROGRAM EXTENSION PAUSE WORDS.

The command line is the same in every attempt. WORDS is a JSON object with the word for each role, and the programs take
every name from it. These variables describe the attempt:

- `ATTEMPT` is its number, of one digit.
- `RESUMES` is empty if the program ignores its earlier work.
- `STEPS` is the number of steps after which `ENDING` interrupts it. If it is empty, the program finishes.
- `QUIET_SECONDS` pass between the last write and the ending.

A model is its *history*: a string with one digit for each step, which is the attempt that trained that step.
The file uses only the standard library, so that it starts within milliseconds.
"""

import io
import json
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace
lazy import pickle
lazy import shutil
lazy import sqlite3
lazy import zipfile

STEPS = 9  # a single training has this many steps, and a batch job this many items
PART_STEPS = 3  # each fold, trial, stage or member of a sweep has this many steps
PARTS = 3
BEST_STEP = 4  # the model improves until this step
UNSORTED_ITEMS = (731, 208, 954, 17, 402, 88, 615, 340, 59)
EXTENSIONS = (".pt", ".ckpt", ".npz", ".safetensors", ".msgpack", ".pkl")
PADDING = bytes(range(256)) * 80
STARTED = "the program has started"
SAVED = "the program has saved"
WAITING = "the program waits for SIGTERM"
WAITING_SECONDS_MAX = 300  # the program ends by itself if its test was killed


def encode(history: str, extension: str) -> bytes:
    """Return a valid file of the format that this extension usually has."""
    data = f"<<{history}>>".encode() + PADDING
    match extension:
        case ".pt" | ".ckpt":
            return zipped({"archive/data.pkl": b"\x80\x02}.", "archive/data/0": data, "archive/version": b"3\n"})
        case ".npz":
            header = str({"descr": "|u1", "fortran_order": False, "shape": (len(data),)}).ljust(117) + "\n"
            return zipped({"arr_0.npy": b"\x93NUMPY\x01\x00\x76\x00" + header.encode() + data})
        case ".safetensors":
            header = json.dumps({"w": {"dtype": "U8", "shape": [len(data)], "data_offsets": [0, len(data)]}})
            return len(header).to_bytes(8, "little") + header.encode() + data
        case ".msgpack":
            return b"\x81\xa1w\xc6" + len(data).to_bytes(4) + data
        case ".pkl":
            return pickle.dumps({"w": data})
    raise ValueError(f"no format has the extension {extension}")


def zipped(members: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, content in members.items():
            archive.writestr(zipfile.ZipInfo(name), content)
    return packed.getvalue()


def decode(content: bytes) -> str:
    rest = content.partition(b"<<")[2]
    return rest.partition(b">>")[0].decode(errors="replace")


def number_in(path: Path) -> int:
    return int(path.stem.rpartition("_")[2])


class Job:
    """The operations that all programs use. The paths of saves are given without their extension."""

    def __init__(self, extension: str, pause_seconds: float, words: dict[str, str]) -> None:
        self.words = SimpleNamespace(**words)
        self.out = Path(words["outputs"])
        self.attempt = os.environ["ATTEMPT"]
        self.resumes = bool(os.environ["RESUMES"])
        self.extension = extension
        self._pause_seconds = pause_seconds
        self._steps_left = int(os.environ["STEPS"] or sys.maxsize)

    def train(self, history: str = "") -> str:
        """Return the history after one more step. The interruption comes during a step, and so between two saves."""
        if self._steps_left == 0:
            self._end()
        self._steps_left -= 1
        time.sleep(self._pause_seconds)
        return history + self.attempt

    def steps(self, history: str, last: int = STEPS):
        """Yield the history after each remaining step."""
        while len(history) < last:
            history = self.train(history)
            yield history

    def file(self, path: Path) -> Path:
        return path.with_suffix(self.extension)

    def numbered(self, folder: Path, word: str, history: str) -> Path:
        return folder / f"{word}_{100 * len(history)}"

    def save(self, path: Path, history: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self.file(path).write_bytes(encode(history, self.extension))
        print(SAVED, self.file(path).relative_to(self.out), flush=True)

    def load(self, path: Path) -> str:
        return decode(self.file(path).read_bytes())

    def finds(self, path: Path) -> bool:
        """Whether earlier work exists at a path. A program that starts over finds none."""
        return self.resumes and path.exists()

    def resume(self, path: Path) -> str:
        return self.load(path) if self.finds(self.file(path)) else ""

    def series(self, folder: Path, word: str) -> list[Path]:
        """Return the numbered files or directories, the highest number last."""
        return sorted(folder.glob(f"{word}_*"), key=number_in)

    def resume_newest(self, folder: Path, word: str) -> str:
        found = self.series(folder, word)
        return self.resume(found[-1]) if found else ""

    def write_json(self, path: Path, **facts: object) -> None:
        path.with_suffix(".json").write_text(json.dumps(facts))

    def log(self, history: str) -> None:
        with (self.out / f"{self.words.log}.csv").open("a") as file:
            file.write(f"{len(history)},{self.attempt}\n")

    def use_cache(self) -> None:
        """Compute the data's statistics unless they are stored, and load them. Both forms of a program do so."""
        cache = self.out / self.words.cache
        if not self.file(cache).exists():
            self.save(cache, self.attempt)
        self.load(cache)

    def _end(self) -> None:
        time.sleep(float(os.environ["QUIET_SECONDS"]))
        match os.environ["ENDING"]:
            case "preempted":
                print(WAITING, flush=True)
                time.sleep(WAITING_SECONDS_MAX)
            case "killed":
                os.kill(os.getpid(), signal.SIGKILL)
        raise MemoryError


# --- one training ---


def one_file(job: Job) -> None:
    last = job.out / job.words.last
    for history in job.steps(job.resume(last)):
        job.save(last, history)


def renamed_file(job: Job) -> None:
    last = job.file(job.out / job.words.last)
    draft = last.with_name(f"{last.name}.tmp")
    for history in job.steps(job.resume(last)):
        job.log(history)
        draft.write_bytes(encode(history, job.extension))
        draft.replace(last)


def numbered_files(job: Job) -> None:
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        job.log(history)
        job.save(job.numbered(job.out, job.words.step, history), history)


def numbered_and_last(job: Job) -> None:
    """Overwrites one file at each step, and keeps every third step."""
    last = job.out / job.words.last
    for history in job.steps(job.resume(last)):
        job.save(last, history)
        if len(history) % 3 == 0:
            job.save(job.numbered(job.out, job.words.step, history), history)


def directories(job: Job) -> None:
    found = job.series(job.out, job.words.step)
    start = ""
    if found:
        job.resume(found[-1] / job.words.optimizer)
        start = job.resume(found[-1] / job.words.model)
    for history in job.steps(start):
        folder = job.numbered(job.out, job.words.step, history)
        job.save(folder / job.words.model, history)
        job.save(folder / job.words.optimizer, history)
        job.write_json(folder / job.words.config, trained=history)


def pointer(job: Job) -> None:
    """Renames a finished directory into place, and then writes its name into a text file."""
    latest = job.out / f"{job.words.pointer}.txt"
    start = job.load(job.out / latest.read_text() / job.words.model) if job.finds(latest) else ""
    for history in job.steps(start):
        folder = job.numbered(job.out, job.words.step, history)
        draft = folder.with_suffix(".tmp")
        job.save(draft / job.words.model, history)
        shutil.rmtree(folder, ignore_errors=True)
        draft.rename(folder)
        latest.write_text(folder.name)


def several_numbered(job: Job) -> None:
    """Each save has three files. The program does not load the moving average."""
    job.resume_newest(job.out, job.words.optimizer)
    for history in job.steps(job.resume_newest(job.out, job.words.model)):
        for word in (job.words.model, job.words.average, job.words.optimizer):
            job.save(job.numbered(job.out, word, history), history)


def several_overwritten(job: Job) -> None:
    """Each save overwrites three files. The program does not load the one that it writes last."""
    job.resume(job.out / job.words.optimizer)
    for history in job.steps(job.resume(job.out / job.words.model)):
        for word in (job.words.model, job.words.optimizer, job.words.average):
            job.save(job.out / word, history)


# --- a best model, and files that are written at start-up ---


def best_and_numbered(job: Job) -> None:
    """Saves its best model long before its first checkpoint."""
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        if len(history) <= BEST_STEP:
            job.save(job.out / job.words.best, history)
        if len(history) % 3 == 0:
            job.save(job.numbered(job.out, job.words.step, history), history)


def resumes_from_best(job: Job) -> None:
    """Continues from its best model, which is older than its last one."""
    best = job.out / job.words.best
    for history in job.steps(job.resume(best)):
        if len(history) <= BEST_STEP:
            job.save(best, history)
        job.save(job.out / job.words.last, history)


def cache_and_best(job: Job) -> None:
    job.use_cache()
    best_and_numbered(job)


def cache_and_last(job: Job) -> None:
    job.use_cache()
    one_file(job)


def rewritten_settings(job: Job) -> None:
    """Writes its settings, its statistics and its log again at each start, before it resumes."""
    job.write_json(job.out / job.words.config, attempt=job.attempt)
    job.save(job.out / job.words.cache, job.attempt)
    last = job.out / job.words.last
    with (job.out / f"{job.words.log}.log").open("w", buffering=1) as log:
        print("attempt", job.attempt, file=log)
        for history in job.steps(job.resume(last)):
            print("trained", history, file=log)
            job.save(last, history)


def initial_model(job: Job) -> None:
    """Saves step 0 at each start, before it resumes."""
    job.save(job.numbered(job.out, job.words.step, ""), "")
    numbered_files(job)


def start_up_only(job: Job) -> None:
    """Writes its arguments at each start, and its first save only after four steps."""
    job.save(job.out / job.words.config, job.attempt)
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        if len(history) % 4 == 0:
            job.save(job.numbered(job.out, job.words.step, history), history)


# --- rotation ---


def rotation_by_age(job: Job) -> None:
    """Keeps the two files that it wrote last."""
    kept = job.series(job.out, job.words.step)
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        path = job.file(job.numbered(job.out, job.words.step, history))
        job.save(path, history)
        kept = [*(each for each in kept if each != path), path]
        while len(kept) > 2:
            kept.pop(0).unlink()


def rotation_by_number(job: Job) -> None:
    """Deletes the save of two steps before."""
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        job.save(job.numbered(job.out, job.words.step, history), history)
        job.file(job.numbered(job.out, job.words.step, history[:-2])).unlink(missing_ok=True)


def rotation_of_dated_files(job: Job) -> None:
    """Names each save after its time, and deletes all others. It never uses a path twice."""
    for history in job.steps(job.resume_newest(job.out, job.words.step)):
        job.save(job.out / f"{job.words.step}_2026030{job.attempt}120{len(history)}00", history)
        for path in job.series(job.out, job.words.step)[:-1]:
            path.unlink()


# --- a new directory for each attempt ---


def dated_directories(job: Job) -> None:
    earlier = sorted(job.out.glob("2026-*"))
    start = job.resume_newest(earlier[-1], job.words.step) if earlier else ""
    folder = job.out / f"2026-03-0{job.attempt}_12-00-00"
    for history in job.steps(start):
        job.save(job.numbered(folder, job.words.step, history), history)


def versions(job: Job) -> None:
    earlier = job.series(job.out, job.words.version)
    start = job.resume(earlier[-1] / job.words.saves / job.words.last) if earlier else ""
    folder = job.out / f"{job.words.version}_{len(earlier)}"
    folder.mkdir()
    job.write_json(folder / job.words.config, attempt=job.attempt)
    for history in job.steps(start):
        job.save(folder / job.words.saves / job.words.last, history)


# --- several trainings ---


def unfinished(job: Job, names: list[str]):
    """Yield each directory that has no score, and write the score once the caller has trained it."""
    for name in names:
        score = job.out / name / f"{job.words.score}.json"
        if not job.finds(score):
            yield score.parent
            job.write_json(score, attempt=job.attempt)


def fold_names(job: Job) -> list[str]:
    return [f"{job.words.fold}{number}" for number in range(PARTS)]


def folds(job: Job) -> None:
    """Trains an interrupted fold again from its beginning."""
    job.use_cache()
    for folder in unfinished(job, fold_names(job)):
        for history in job.steps("", PART_STEPS):
            job.save(folder / job.words.best, history)


def folds_with_epochs(job: Job) -> None:
    """Trains an interrupted fold again, and so overwrites each of that fold's numbered saves."""
    for folder in unfinished(job, fold_names(job)):
        for history in job.steps("", PART_STEPS):
            job.save(job.numbered(folder, job.words.step, history), history)


def folds_in_one_directory(job: Job) -> None:
    for name in fold_names(job):
        score = job.out / f"{name}_{job.words.score}.json"
        if job.finds(score):
            continue
        for history in job.steps("", PART_STEPS):
            job.save(job.out / name, history)
        job.write_json(score, attempt=job.attempt)


def sweep(job: Job) -> None:
    """Trains several models, and resumes the interrupted one."""
    for folder in unfinished(job, [job.words.small, job.words.medium, job.words.large]):
        for history in job.steps(job.resume_newest(folder, job.words.step), PART_STEPS):
            job.save(job.numbered(folder, job.words.step, history), history)


def study(job: Job) -> None:
    """Records its trials in a database. All trials use one scratch checkpoint, which no attempt loads."""
    path = job.out / f"{job.words.study}.db"
    if not job.resumes:
        path.unlink(missing_ok=True)
    database = sqlite3.connect(path, autocommit=True)
    database.execute("pragma synchronous = off")
    database.execute("create table if not exists trials(history)")
    (finished,) = database.execute("select count(*) from trials").fetchone()
    for _ in range(finished, PARTS):
        for history in job.steps("", PART_STEPS):
            job.save(job.out / job.words.scratch, history)
        database.execute("insert into trials values(?)", (history,))
    database.close()


def pipeline(job: Job) -> None:
    """Each stage begins with the result of the stage before it, and resumes from its own save."""
    stages = [job.words.first_stage, job.words.second_stage, job.words.third_stage]
    for folder in unfinished(job, stages):
        number = stages.index(folder.name)
        start = job.resume(folder / job.words.last)
        if number and not start:
            start = job.load(job.out / stages[number - 1] / job.words.last)
        for history in job.steps(start, (number + 1) * PART_STEPS):
            job.save(folder / job.words.last, history)


# --- batch jobs ---


def skip_existing(job: Job, names: list[str]) -> None:
    for name in names:
        path = job.out / job.words.results / name
        if not job.finds(job.file(path)):
            job.save(path, job.train())


def batch_sorted(job: Job) -> None:
    skip_existing(job, [f"{job.words.item}_{number:04}" for number in range(STEPS)])


def batch_unsorted(job: Job) -> None:
    skip_existing(job, [str(number) for number in UNSORTED_ITEMS])


def batch_with_list(job: Job) -> None:
    """Appends each finished item to a list, and skips the items in that list."""
    listing = job.out / f"{job.words.done}.log"
    done = listing.read_text().split() if job.finds(listing) else []
    for name in map(str, UNSORTED_ITEMS):
        if name not in done:
            job.save(job.out / f"{job.words.item}_{name}", job.train())
            with listing.open("a") as file:
                print(name, file=file)


def batch_with_new_names(job: Job) -> None:
    """Generates samples until it has enough. Each name has the attempt's own id."""
    folder = job.out / job.words.results
    existing = len(list(folder.glob("*"))) if job.resumes else 0
    for number in range(STEPS - existing):
        job.save(folder / f"{job.words.item}_{UNSORTED_ITEMS[int(job.attempt)]}_{number}", job.train())


def main(program: str, extension: str, pause_seconds: str, words: str) -> None:
    print(STARTED, flush=True)
    job = Job(extension, float(pause_seconds), json.loads(words))
    job.out.mkdir(exist_ok=True)
    globals()[program](job)


if __name__ == "__main__":
    main(*sys.argv[1:])
