"""A program whose way of saving is drawn from a seed. It finds its own saves, and fails on any inconsistent state.

Usage: generated.py SEED DIRECTORY [ENDING]. With an ending, it waits for the file `go-STEP` beside the directory after
each save, and is interrupted in its third step. The seeds in ORDERED_SEEDS make a batch job instead, which with an
ending never finishes.
"""

import itertools
import mmap
import os
import pickle
import random
import shutil
import signal
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

STEPS = 4
LAST_WHOLE_STEP = 2
FRAME_BYTES = 70_000
HEADER_BYTES = 8
MIXED_SEEDS = range(140, 196)  # their saves have a new numbered file and an overwritten one
ORDERED_SEEDS = range(200, 228)  # the pairs of RESULTS and NOTES
RESULTS = ("open results.jsonl", "reopened results.csv", "open answers.raw", "files")
QUEUE_ITEMS = 2_000  # files, each of which is deleted when its item is done
NOTES = ("reopened done.txt", "open done.log", "reopened done.lst", "counter", "markers", "queue", "database")


class Program:
    def __init__(self, seed, top, ending=""):
        choose = random.Random(seed).choice
        self.top = Path(top)
        self.ending = ending
        self.name = choose(["checkpoint-{}", "global_step{}", "epoch_{}", "round{}", "CKPT+{:02}", "last", "state"])
        self.layout = choose(["file", "directory", "side by side"])
        self.suffix = choose([".pkl", ".chk", ".msgpack", ".xyz"])
        self.renames = choose([False, False, True])
        self.has_pointer = choose([False, False, True])
        self.deletes = choose(["never", "after", "after", "while saving"])
        self.side = choose(["", "loss.csv", "frames.dcd", "reopened.raw", "data/buffer.mmap", "games.db"])
        self.moment = choose(["between saves", "in a file", "in a file", "between files"])
        if seed in MIXED_SEEDS:
            self.name = choose(["model-{}", "weights_epoch_{}", "step-{}/model", "weights/model-{}"])
            self.layout = choose(["numbered first", "overwritten first"])

    def __repr__(self):
        return repr(vars(self))

    # --- saves ---

    def files(self, step):
        name = self.name.format(step)
        if self.layout == "file":
            return [self.top / f"{name}{self.suffix}"]
        if self.layout.endswith("first"):
            files = [self.top / f"{name}{self.suffix}", self.top / f"train_state{self.suffix}"]
            return files if self.layout == "numbered first" else files[::-1]
        separator = "/" if self.layout == "directory" else "_"
        return [self.top / f"{name}{separator}{part}{self.suffix}" for part in ("model", "optimizer")]

    def own_files(self, step):
        """Return the numbered files of a save, or all its files if it has none."""
        return [path for path in self.files(step) if path not in self.files(0)] or self.files(step)

    def content(self, step):
        content = random.Random(step).randbytes(50_000)
        return pickle.dumps(content) if self.suffix == ".pkl" else content

    def save(self, step):
        files = self.files(step)
        for path in files:
            path.parent.mkdir(exist_ok=True)
            if path == files[-1]:
                self.interrupt(step, "between files")
            written = path.with_name(f"{path.name}.tmp") if self.renames else path
            with written.open("wb", buffering=0) as file:
                file.write(self.content(step)[:20_000])
                if path == files[-1]:
                    self.delete_previous(step, "while saving")
                    self.interrupt(step, "in a file")
                file.write(self.content(step)[20_000:])
            written.rename(path)
        if self.has_pointer:
            (self.top / "latest").write_text(str(step))
        self.delete_previous(step, "after")

    def delete_previous(self, step, when):
        previous = self.own_files(step - 1)
        if when != self.deletes or previous == self.files(step) or step == 1:
            return
        for path in previous:
            path.unlink()
        if previous[0].parent != self.own_files(step)[0].parent:
            shutil.rmtree(previous[0].parent)

    def load(self):
        """Return the step of the newest save. It must be whole, and the side file must reach it."""
        for step in range(STEPS, 0, -1):
            files = self.files(step)
            if any(path.exists() for path in self.own_files(step)):
                contents = {path.read_bytes() for path in files}
                whole = [each for each in range(1, STEPS + 1) if contents == {self.content(each)}]
                assert whole, f"{files} are not one whole save"
                assert self.side_steps() >= whole[0], f"{self.side} is behind step {whole[0]}"
                return whole[0]
        return 0

    def pointed_step(self):
        pointer = self.top / "latest"
        return int(pointer.read_text()) if pointer.exists() else 0

    # --- the file that the program keeps writing ---

    def frame(self, step):
        return b"%d,0.5\n" % step if self.side == "loss.csv" else random.Random(-step).randbytes(FRAME_BYTES)

    def frames(self, count):
        return b"".join(self.frame(step) for step in range(1, count + 1))

    def side_steps(self):
        if not self.side:
            return STEPS
        path = self.top / self.side
        content = path.read_bytes()[HEADER_BYTES:]
        if self.side == "games.db":
            with closing(sqlite3.connect(path)) as database:
                return database.execute("SELECT count(*) FROM games").fetchone()[0]
        return max(count for count in range(STEPS + 1) if content.startswith(self.frames(count)))

    def open_side(self, start):
        """Return the function that records a step."""
        path = self.top / self.side
        if not self.side:
            return lambda step: None
        if self.side == "games.db":
            database = sqlite3.connect(path, isolation_level=None)
            database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS games(step PRIMARY KEY)")
            return lambda step: database.execute("REPLACE INTO games VALUES(?)", (step,))
        path.parent.mkdir(exist_ok=True)
        file = path.open("r+b" if start else "w+b", buffering=0)
        file.write(b"step,ms\n")
        end = file.seek(HEADER_BYTES + len(self.frames(start)))
        file.truncate()
        if self.side.endswith(".mmap"):
            file.truncate(HEADER_BYTES + STEPS * FRAME_BYTES)
            mapping = mmap.mmap(file.fileno(), 0)
            mapping.seek(end)
            return lambda step: mapping.write(self.frame(step))

        def append(step):
            with path.open("ab") as again:
                again.write(self.frame(step))

        def write(step):
            file.write(self.frame(step))
            if self.side.endswith(".dcd"):
                os.pwrite(file.fileno(), b"%8d" % step, 0)

        if self.side == "reopened.raw":
            file.close()
            return append
        return write

    # --- running ---

    def interrupt(self, step, moment):
        if not self.ending or (step, moment) != (LAST_WHOLE_STEP + 1, self.moment):
            return
        self.wait("end")
        if self.ending == "exception":
            raise MemoryError
        os.kill(os.getpid(), signal.SIGKILL)

    def wait(self, name):
        print("waiting for", name, flush=True)
        while not self.top.with_name(name).exists():
            time.sleep(0.02)

    def run(self):
        start = self.load()
        print("continuing from", start, "with", sorted(str(each.relative_to(self.top)) for each in self.top.rglob("*")))
        assert not self.has_pointer or self.pointed_step() == start
        record = self.open_side(start)
        for step in range(start + 1, STEPS + 1):
            record(step)
            self.interrupt(step, "between saves")
            self.save(step)
            if self.ending:
                self.wait(f"go-{step}")


class BatchJob:
    """Stores each item's result, and only then notes in another file that the item is done."""

    def __init__(self, seed, top, ending=""):
        choose = random.Random(seed).choice
        self.top = Path(top)
        self.ending = ending
        self.results = RESULTS[seed % len(RESULTS)]
        self.notes = NOTES[seed % len(NOTES)]
        self.result_folder = self.top / choose(["", "a", "z"])
        self.note_folder = self.top / choose(["", "m"])
        self.pause = 0.05 if self.results == "files" or self.notes == "queue" else choose([0.002, 0.05])
        self.open_files = {}

    def __repr__(self):
        return repr(vars(self))

    def write(self, way, folder, item):
        mode, _, name = way.partition(" ")
        if name:
            file = self.open_files.get(name) or (folder / name).open("ab", buffering=0)
            file.write(b"%11d\n" % item)
            if mode == "open":
                self.open_files[name] = file
            else:
                file.close()
        elif way == "counter":
            (folder / "position.tmp").write_text(str(item + 1))
            (folder / "position.tmp").rename(folder / "position.json")
        elif way == "queue":
            (folder / f"{item}.queue").unlink(missing_ok=True)
        elif way == "database":
            if way not in self.open_files:
                self.open_files[way] = sqlite3.connect(folder / "done.db", isolation_level=None)
                self.open_files[way].execute("PRAGMA journal_mode=WAL")
            self.open_files[way].execute(f"PRAGMA user_version={item + 1}")
        else:
            (folder / f"{item}.{way}").write_text("yes")

    def read(self, way, folder):
        name = way.partition(" ")[2]
        if name:
            return {int(word) for path in folder.glob(name) for word in path.read_bytes().split()}
        if way == "counter":
            return {item for path in folder.glob("position.json") for item in range(int(path.read_text()))}
        for path in folder.glob("done.db") if way == "database" else ():
            with closing(sqlite3.connect(path)) as database:
                return set(range(database.execute("PRAGMA user_version").fetchone()[0]))
        items = {int(path.stem) for path in folder.glob(f"*.{way}")}
        return set(range(min(items, default=0))) if way == "queue" else items

    def load(self):
        """Return the items that are done. Each must have its result."""
        done = self.read(self.notes, self.note_folder)
        missing = done - self.read(self.results, self.result_folder)
        assert not missing, f"{sorted(missing)} are done, but have no result: {self}"
        return done

    def run(self):
        self.result_folder.mkdir(exist_ok=True)
        self.note_folder.mkdir(exist_ok=True)
        if self.notes == "queue" and not any(self.note_folder.glob("*.queue")):
            for item in range(QUEUE_ITEMS):
                (self.note_folder / f"{item}.queue").touch()
        start = max(self.load(), default=-1) + 1
        print("continuing from", start, flush=True)
        for item in itertools.count(start) if self.ending else [start]:
            self.write(self.results, self.result_folder, item)
            self.write(self.notes, self.note_folder, item)
            time.sleep(self.pause)


if __name__ == "__main__":
    kind = BatchJob if int(sys.argv[1]) in ORDERED_SEEDS else Program
    kind(int(sys.argv[1]), *sys.argv[2:]).run()
