"""Checks that spore works with a real bucket: `make test-bucket URL=s3://BUCKET/PREFIX`, or `gs://`, or `az://`.

The keys and the endpoint come from the environment, as for `spore run --to`. The check writes below a new prefix, which
it removes. It exits with 1 if a step fails.

It uploads about 80 MB. To measure the rates, it then stores larger saves, until one takes about 20 s or has 2 GiB, and
restores the last one. `MIB=N` replaces that size limit.

The table on standard output is meant for a public report, so it has only fixed text, numbers and error codes. The full
errors go to standard error, because a store's message may name an account or a key.
"""

import json
import os
import random
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from node.base.host.release import release_name
from node.base.render.text import in_bytes
from node.objectstore.bucket import Bucket
from node.objectstore.locations import Location, read_location
from node.objectstore.opening import open_bucket
from node.objectstore.uploads import WHOLE_BYTES_MAX, MultipartUpload, upload
from node.objectstore.values import (
    ANYTHING,
    BucketDeniedError,
    BucketError,
    InMemory,
    ObjectConflictError,
    Replaces,
)
from storage.snapshots.entries import RESTORING

OK, LIMITED, FAILED, SKIPPED = "ok", "limited", "FAILED", "skipped"  # spore works with a limited store
LARGE_BYTES = WHOLE_BYTES_MAX + (1 << 20)  # three parts
RECORDS_BYTES_MAX = 1 << 20  # a purge leaves only small records, such as that of the deletion
STEP_SECONDS = 600  # for one save on an uplink of 0.3 Mbit/s
RUN = "check"
# The first attempt saves, and waits to be killed. The second one reads that save, and makes another.
TRAINER = f"""
if [ -z "$SPORE_RESUME_FROM" ]; then cp "$SAVES/step-1.dat" outputs/ && exec sleep {2 * STEP_SECONDS}; fi
cmp "$SPORE_RESUME_FROM" "$SAVES/step-1.dat" && cp "$SAVES/step-2.dat" outputs/
"""
RATE_SECONDS = 20.0  # for the last upload; the fixed cost of a save is about a second
RATE_MIB = 2048  # its download from S3 costs about 20 cents
GROWTH_MIN = 4  # a save that is less than this many times the last one would not improve the measurement
DISK_SHARE = 0.2  # one save's share of the free space; the agent may copy it
POLL_SECONDS = 0.01
# The first attempt saves at once, and the second one finds the save. Each then creates a file.
TIMED_TRAINER = "mv ../large.dat outputs/step-1.dat 2>/dev/null || test -e outputs/step-1.dat && touch ../done; exit 3"

Outcome = tuple[str, str]  # a result and a remark


class CheckError(Exception):
    """A step has failed. The message goes into the table, and `output` does not."""

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


def require(condition: object, message: str, output: str = "") -> None:
    if not condition:
        raise CheckError(message, output)


def content_of(seed: int) -> bytes:
    return random.Random(seed).randbytes(LARGE_BYTES)


class ObjectChecks:
    """The steps that use the object store client directly."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket, self._location = bucket, bucket.location
        self._small, self._large = self._location.key("objects/small"), self._location.key("objects/large")

    def access(self) -> Outcome:
        self._bucket.put(self._small, b"first", ANYTHING)
        require(self._content(self._small) == b"first", "a read returns other bytes than were written")
        require(list(self._bucket.objects(self._small)), "a new object is not listed")
        return OK, ""

    def conditional_create(self) -> Outcome:
        key = self._location.key("objects/created")
        self._bucket.put(key, b"first", None)
        return self._second_writer(key, None)

    def conditional_replace(self) -> Outcome:
        key = self._location.key("objects/replaced")
        self._bucket.put(key, b"first", ANYTHING)
        first = self._bucket.stat(key)
        self._bucket.put(key, b"second", first)
        require(self._content(key) == b"second", "a read returns the replaced bytes")
        return self._second_writer(key, first)

    def _second_writer(self, key: str, replaces: Replaces) -> Outcome:
        """Write with a condition that no longer holds."""
        before = self._content(key)
        with suppress(ObjectConflictError):
            self._bucket.put(key, b"too late", replaces)
            return LIMITED, "the store ignores the condition, so spore checks it before each write"
        require(self._content(key) == before, "a rejected write has changed the object")
        if not self._bucket.enforces_conditions:
            return LIMITED, "the store refuses the condition, so spore checks it before each write"
        return OK, ""

    def continued_upload(self) -> Outcome:
        source = InMemory(content_of(0))
        begun = MultipartUpload(self._bucket, self._large, source, "1")
        begun.begin()
        begun.send(1)
        with open_bucket(self._location) as other:
            upload(other, self._large, source, "1")
            sent_bytes = other.control.sent_bytes
        require(self._content(self._large) == source.content, "the object has other bytes than were uploaded")
        remark = f"another client sent {sent_bytes >> 20} of {source.size >> 20} MiB"
        return OK if sent_bytes < source.size else LIMITED, remark

    def small_etag(self) -> Outcome:
        return self._listed_etag(self._small)

    def large_etag(self) -> Outcome:
        return self._listed_etag(self._large)

    def _listed_etag(self, key: str) -> Outcome:
        """A restore reads each object on the condition that it has the listed ETag."""
        listed, read = next(self._bucket.objects(key), None), self._bucket.stat(key)
        if listed is None or read is None:
            raise CheckError("the object is missing")
        require(listed.etag == read.etag, "they differ", f"listed: {listed.etag}, read: {read.etag}")
        self._bucket.read(listed, len, first=1, end=2)
        return OK, ""

    def _content(self, key: str) -> bytes | None:
        found = self._bucket.get(key)
        return None if found is None else found[1]

    def clean_up(self) -> Outcome:
        prefix = self._location.folder
        for info in list(self._bucket.objects(prefix)):
            self._bucket.delete(info.key)
        for key in {each.key for each in self._bucket.unfinished(prefix) or ()} | {self._large}:
            self._bucket.drop_uploads(key)
        require(not list(self._bucket.objects(prefix)), "objects remain")
        try:
            for old in self._bucket.noncurrent(prefix):
                self._bucket.delete_noncurrent(old)
        except BucketDeniedError:
            return LIMITED, "the keys may not list or delete old versions, so some may remain"
        require(not self._bucket.unfinished(prefix), "unfinished uploads remain")
        require(not self._bucket.noncurrent(prefix), "old versions remain")
        return OK, ""


class Machine:
    """A working directory and a data directory, in which spore's commands share nothing with the user's own node."""

    def __init__(self, folder: Path, url: str) -> None:
        self._url = url
        self._data, self._log = folder / "data", folder / "log"
        self._env = {name: value for name, value in os.environ.items() if not name.startswith("SPORE_")}
        self._env |= {"SPORE_DIR": str(self._data), "SAVES": str(folder.parent)}
        self._env["SPORE_PROVIDER"] = "local"  # the agent need not poll a cloud for preemption notices
        self._attempts: list[subprocess.Popen[bytes]] = []
        self.work = folder / "work"
        self.work.mkdir(parents=True)

    def _command(self, name: str, *words: str) -> list[str]:
        return [sys.executable, "-m", "node.cli", name, "--to", self._url, *words]

    def spore(self, name: str, *words: str) -> str:
        """Run a command that must succeed, and return its standard output."""
        command = self._command(name, *words)
        options = {"cwd": self.work, "env": self._env, "stdin": subprocess.DEVNULL, "timeout": STEP_SECONDS}
        done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        require(done.returncode == 0, f"`spore {name}` exits with {done.returncode}", done.stdout + done.stderr)
        return done.stdout

    def start_attempt(self, trainer: str = TRAINER, *switches: str) -> subprocess.Popen[bytes]:
        words = ("--name", RUN, "--dir", "outputs", "--checkpoints", "step-*.dat", *switches, "--", "sh", "-c", trainer)
        with self._log.open("wb") as log:
            options = {"cwd": self.work, "env": self._env, "stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._attempts.append(subprocess.Popen(self._command("run", *words), start_new_session=True, **options))
        return self._attempts[-1]

    def output(self) -> str:
        return self._log.read_text(errors="replace")

    def kill(self) -> None:
        """End the attempts, their trainers and their agents without a final upload, as a power cut would."""
        running = [psutil.Process(attempt.pid) for attempt in self._attempts if attempt.poll() is None]
        children = [child for process in running for child in process.children(recursive=True)]
        for process in (*running, *children, *self._agents()):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        for attempt in self._attempts:
            attempt.wait()

    def _agents(self) -> list[psutil.Process]:
        """Return the agents of this data directory. The command line shows that a recorded ID has not been reused."""
        found = []
        for file in self._data.glob("runs/*/agent.pid"):
            with suppress(OSError, ValueError, psutil.Error):
                process = psutil.Process(int(file.read_text()))
                if str(file.parent) in process.cmdline():
                    found.append(process)
        return found


class RunChecks:
    """The steps that use spore's commands, as three machines would."""

    def __init__(self, bucket: Bucket, url: str, folder: Path) -> None:
        self._bucket = bucket
        self._prefix = bucket.location.key("runs/")
        names = ("first", "second", "reader")
        self._first, self._second, self._reader = (Machine(folder / name, f"{url}/runs") for name in names)
        for step in (1, 2):
            (folder / f"step-{step}.dat").write_bytes(content_of(step))

    def save(self) -> Outcome:
        attempt = self._first.start_attempt()
        deadline = time.monotonic() + STEP_SECONDS
        while not self._is_durable():
            require(attempt.poll() is None, f"`spore run` exits with {attempt.returncode}", self._first.output())
            require(time.monotonic() < deadline, f"it is not stored after {STEP_SECONDS} s", self._first.output())
            time.sleep(1)
        return OK, ""

    def _is_durable(self) -> bool:
        if not (self._first.work / "outputs/step-1.dat").exists():
            return False
        return any(run["durable_step"] == 1 for run in json.loads(self._reader.spore("runs", "--json")))

    def second_writer(self) -> Outcome:
        code = self._second.start_attempt().wait(STEP_SECONDS)
        output = self._second.output()
        require(code != 0, "two machines have written the run at once", output)
        require("is live on" in output, f"`spore run` exits with {code} for another reason", output)
        return OK, ""

    def takeover(self) -> Outcome:
        self._first.kill()
        code = self._second.start_attempt().wait(STEP_SECONDS)
        require(code == 0, f"`spore run` exits with {code}", self._second.output())
        return OK, ""

    def restore(self) -> Outcome:
        self._reader.spore("restore", RUN, "restored")
        for step in (1, 2):
            path = self._reader.work / f"restored/step-{step}.dat"
            require(path.exists() and path.read_bytes() == content_of(step), f"save {step} is missing or differs")
        return OK, ""

    def purge(self) -> Outcome:
        self._reader.spore("rm", RUN, "--purge", "--yes")
        left_bytes = sum(info.size for info in self._bucket.objects(self._prefix))
        with suppress(BucketDeniedError):  # the last step reports that
            left_bytes += sum(old.size for old in self._bucket.noncurrent(self._prefix))
        require(left_bytes <= RECORDS_BYTES_MAX, f"{left_bytes:,} bytes remain")
        return OK, f"{left_bytes:,} bytes of records remain"

    def stop(self) -> None:
        for machine in (self._first, self._second, self._reader):
            machine.kill()


class RateChecks:
    """The steps that time a save of one large file through `spore run`, with its hashing and verification."""

    def __init__(self, url: str, folder: Path, size_bytes_max: int) -> None:
        self._url = url
        self._folder = folder
        self._size_bytes_max = min(size_bytes_max, int(DISK_SHARE * shutil.disk_usage(folder).free))
        self._size_bytes = min(LARGE_BYTES, self._size_bytes_max)
        self._machines: list[Machine] = []

    def upload(self) -> Outcome:
        """Time ever larger saves, each from the trainer's end until `spore run` has exited."""
        while True:
            machine = self._new_machine()
            with (machine.work.parent / "large.dat").open("wb") as file:
                for offset in range(0, self._size_bytes, LARGE_BYTES):
                    file.write(os.urandom(min(LARGE_BYTES, self._size_bytes - offset)))
            attempt = machine.start_attempt(TIMED_TRAINER, "--no-require-resume")
            began = self._time_of(machine, attempt, "../done")
            self._await_end(machine, attempt)
            seconds = time.monotonic() - began
            shutil.rmtree(machine.work.parent)
            next_bytes = min(self._size_bytes_max, int(self._size_bytes * RATE_SECONDS / seconds))
            if next_bytes < GROWTH_MIN * self._size_bytes:
                return OK, self._rate(seconds)
            self._size_bytes = next_bytes

    def download(self) -> Outcome:
        """Time the restore of the last save on a new machine, until the trainer starts."""
        machine = self._new_machine()
        attempt = machine.start_attempt(TIMED_TRAINER, "--no-require-resume")
        began = self._time_of(machine, attempt, f"outputs/{RESTORING}", "../done")
        seconds = self._time_of(machine, attempt, "../done") - began
        self._await_end(machine, attempt)
        return OK, self._rate(max(POLL_SECONDS, seconds))

    def _new_machine(self) -> Machine:
        folder = self._folder / f"timed-{len(self._machines)}"
        self._machines.append(Machine(folder, f"{self._url}/rate-{self._size_bytes}"))
        return self._machines[-1]

    def _time_of(self, machine: Machine, attempt: subprocess.Popen[bytes], *paths: str) -> float:
        """Wait until one of these paths exists, and return the monotonic time."""
        deadline = time.monotonic() + STEP_SECONDS
        while True:
            code = attempt.poll()
            if any((machine.work / path).exists() for path in paths):
                return time.monotonic()
            if code is not None or time.monotonic() > deadline:
                raise CheckError("`spore run` has not run its command to the end", machine.output())
            time.sleep(POLL_SECONDS)

    def _await_end(self, machine: Machine, attempt: subprocess.Popen[bytes]) -> None:
        code = attempt.wait(STEP_SECONDS)
        require(code == 3, f"`spore run` exits with {code}", machine.output())

    def _rate(self, seconds: float) -> str:
        return f"{self._size_bytes / seconds / 1e6:,.1f} MB/s: {in_bytes(self._size_bytes)} in {seconds:.1f} s"

    def stop(self) -> None:
        for machine in self._machines:
            machine.kill()


@dataclass(frozen=True, slots=True)
class Row:
    name: str
    result: str
    remark: str = ""
    seconds: float = 0.0


class Report:
    def __init__(self) -> None:
        self.rows: list[Row] = []

    def check(self, name: str, step: Callable[[], Outcome], possible: bool = True) -> bool:
        """Run a step if the steps that it needs have passed. Return whether it has passed too."""
        if not possible:
            self.rows.append(Row(name, SKIPPED))
            return False
        print(f"checking: {name}", file=sys.stderr)
        began = time.monotonic()
        try:
            result, remark = step()
        except Exception as error:
            print(f"  {error}", getattr(error, "output", ""), sep="\n", file=sys.stderr)
            result, remark = FAILED, public_reason(error)
        self.rows.append(Row(name, result, remark, time.monotonic() - began))
        return result != FAILED

    def table(self) -> str:
        width = max(len(row.name) for row in self.rows)
        lines = [f"| {'check':{width}} | result  | seconds | remark |", f"|-{'-' * width}-|---------|--------:|---|"]
        lines += [f"| {row.name:{width}} | {row.result:7} | {row.seconds:7.1f} | {row.remark} |" for row in self.rows]
        return "\n".join(lines)


def public_reason(error: Exception) -> str:
    if isinstance(error, CheckError):
        return str(error)
    if isinstance(error, BucketError):
        store_code = error.store_code if error.store_code.isalpha() else ""
        return " ".join(str(word) for word in (error.code, error.status, store_code) if word)
    return type(error).__name__


def check_bucket(bucket: Bucket, url: str, folder: Path, rate_mib: int) -> Report:
    report, objects, runs = Report(), ObjectChecks(bucket), RunChecks(bucket, url, folder)
    rates = RateChecks(url, folder, rate_mib << 20)
    try:
        usable = report.check("write, read and list", objects.access)
        report.check("conditional write of a new object", objects.conditional_create, usable)
        report.check("conditional overwrite", objects.conditional_replace, usable)
        uploaded = report.check("continued multipart upload", objects.continued_upload, usable)
        report.check("listed ETag equals read ETag: one part", objects.small_etag, usable)
        report.check("listed ETag equals read ETag: multipart", objects.large_etag, uploaded)
        saved = report.check("save of a live run", runs.save, usable)
        exclusive = report.check("refusal of a second writer", runs.second_writer, saved)
        finished = report.check("takeover after a kill", runs.takeover, exclusive)
        report.check("restore", runs.restore, finished)
        report.check("purge", runs.purge, finished)
        timed = report.check("upload rate of one large file", rates.upload, saved)
        report.check("download rate of one large file", rates.download, timed)
    except KeyboardInterrupt:
        report.rows.append(Row("remaining checks", FAILED, "interrupted"))
    runs.stop()
    rates.stop()
    if not report.check("removal of the prefix", objects.clean_up):
        print(f"delete anything that remains below {url}", file=sys.stderr)
    return report


def new_prefix(url: str) -> tuple[str, Location]:
    """Return the URL and the location of an unused prefix below a URL. Raises ValueError."""
    read_location(url)
    own = f"{url.rstrip('/')}/spore-check-{secrets.token_hex(8)}"
    return own, read_location(own)


def main(words: list[str]) -> int:
    mib = "".join(words[1:2]) or str(RATE_MIB)
    if len(words) not in (1, 2) or not words[0] or not (mib.isdecimal() and int(mib)):
        print("name a bucket, as in `make test-bucket URL=s3://BUCKET/PREFIX [MIB=2048]`", file=sys.stderr)
        return 2
    try:
        url, location = new_prefix(words[0])
        bucket = open_bucket(location)
    except (ValueError, BucketError) as error:
        print(error, file=sys.stderr)
        return 2
    print(f"writing below {url}", file=sys.stderr)
    with bucket, tempfile.TemporaryDirectory(prefix="spore-check-") as folder:
        report = check_bucket(bucket, url, Path(folder).resolve(), int(mib))
    print(f"\nspore {release_name()} with {location.scheme}://, {time.strftime('%Y-%m-%d')}\n\n{report.table()}")
    return int(any(row.result == FAILED for row in report.rows))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the prefix is removed
    sys.exit(main(sys.argv[1:]))
