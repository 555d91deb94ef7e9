"""One run of copies to a storage outside the fleet: rsync over SSH, verified there by hash, nothing deleted there.

A file's name over there is the artifact's name and the beginning of its digest, so that no version replaces another.
What was verified is noted over there (`node.backup.ssh_index`) and not sent again. Everything here blocks: it runs in a
thread.
"""

from __future__ import annotations

import hashlib
import re
import shlex
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from node.backup.ssh_index import FILE, Notes, note, remote_name, summed
from node.bulk.client import Job
from node.transports.ssh import ALIAS, CONFIG, RSYNC_ENVIRONMENT, Reach, configure, remote
from node.transports.subprocesses import Program, ProgramFailedError
from protocol.values import Record

BATCH_FILES_MAX = 200
BATCH_COMMAND_BYTES_MAX = 100_000  # a batch's names and notes stand in one command; Linux takes arguments of 128 KiB
BATCH_BYTES_MAX = 4 << 30  # of contents between two verifications: what a failure sends again at most
HASH_SECONDS = 3600.0  # to hash a batch over there: 4 GiB on the slowest disk, many times over
STALL_SECONDS = 120.0
# Sets `sum` over there; `shasum` comes with Perl, for hosts without GNU's tools.
CHOOSE_HASH = (
    "if command -v b3sum; then sum() { b3sum; }; hash=blake3; "
    "elif command -v sha256sum; then sum() { sha256sum; }; hash=sha256; "
    "elif command -v shasum; then sum() { shasum -a 256; }; hash=sha256; "
    "else echo 'nothing can be verified there: install b3sum, sha256sum or shasum'; exit 1; fi"
)
HASHED = re.compile(r"hashed (\d+) (blake3|sha256) ([0-9a-f]{64})")


@dataclass(frozen=True, slots=True)
class Item:
    """One artifact to copy, and the file that has its bytes here."""

    record: Record
    path: Path

    @property
    def name(self) -> str:
        return remote_name(self.record)


@dataclass(slots=True)
class Outcome:
    """What a run has done so far."""

    files: int = 0
    size_bytes: int = 0
    failed: list[str] = field(default_factory=list)


class ExternalCopy:
    """Sends to one storage. Raises `ProgramFailedError`, `Cancelled`, `OSError`."""

    def __init__(self, reach: Reach, path: str, job: Job, rate_bytes_per_second: int | None) -> None:
        self._reach = reach
        # SSH starts in the home directory, and quoting would keep the remote shell from expanding `~`.
        self._path = f".{path[1:]}" if path.partition("/")[0] == "~" else path
        self._job = job
        self._rate = rate_bytes_per_second

    def notes(self) -> Notes:
        """What earlier runs have noted over there. The folder is made, if it is not there yet."""
        quoted = shlex.quote(self._path)
        ended = f'{{ [ -z "$(tail -c 1 {FILE})" ] || echo >> {FILE}; }}'  # a last line may have been cut short
        self._remote(f"mkdir -p {quoted} && cd {quoted} && touch {FILE} && {ended}", STALL_SECONDS)
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            self._rsync(Path(folder), remote(f"{self._path}/{FILE}"), FILE)
            with (Path(folder) / FILE).open(encoding="utf-8", errors="replace", newline="\n") as lines:
                return summed(lines)

    def note_removed(self, removed: Sequence[Record]) -> None:
        """So that `spore adopt` does not bring them back. Their files stay over there."""
        self._note(removed)

    def send(self, items: Sequence[Item], done: Callable[[Outcome], None]) -> Outcome:
        """Copy these, batch by batch; `done` is told after each."""
        outcome = Outcome()
        for batch in _batches(items):
            self._send_batch(batch, outcome)
            done(outcome)
        return outcome

    def _send_batch(self, batch: Sequence[Item], outcome: Outcome) -> None:
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            tree = Path(folder) / "tree"
            for item in batch:
                link = tree / item.name
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(item.path)
            try:  # not the tree itself, whose mode the folder over there would get
                self._rsync(Path(folder), *map(str, sorted(tree.iterdir())), remote(f"{self._path}/"))
            except ProgramFailedError:
                # Where a file has gone meanwhile, rsync sends the others and ends with 23 or 24: rsync(1), EXIT VALUES.
                if all(item.path.exists() for item in batch):
                    raise
        equal = self._compare(batch)
        good = [item for item in batch if item.name in equal]
        if good:
            self._note([item.record for item in good])
        outcome.files += len(good)
        outcome.size_bytes += sum(item.record.size for item in good)
        outcome.failed += [item.record.name for item in batch if item.name not in equal]

    def _note(self, records: Sequence[Record]) -> None:
        for words in _arguments(map(note, records)):
            self._remote(f"cd {shlex.quote(self._path)} && printf '%s\\n' {words} >> {FILE}", STALL_SECONDS)

    def _rsync(self, folder: Path, *paths: str) -> None:
        """To the last of the paths: contents of links, by checksum where a file is there already; nothing deletes."""
        configure(self._reach, folder)
        limit = [f"--bwlimit={max(1, self._rate // 1024)}"] if self._rate else []
        arguments = ["rsync", "-rLpt", "--checksum", "--partial", "--sparse", *limit, "-e", f"ssh -F {CONFIG}"]
        with Program([*arguments, "--", *paths], self._job, folder, RSYNC_ENVIRONMENT) as program:
            program.wait(STALL_SECONDS, lambda: program.process.poll() is None)

    def _compare(self, batch: Sequence[Item]) -> frozenset[str]:
        """The names whose bytes over there have the hash that they should: BLAKE3 if `b3sum` is there, else SHA-256.

        Both write names with backslashes in a way of their own. They read from standard input here, so that they write
        none. Each file's line has its number, since a login may print anything besides.
        """
        names = " ".join(shlex.quote(f"./{item.name}") for item in batch)
        command = (
            f"cd {shlex.quote(self._path)} || exit; {CHOOSE_HASH}; n=0; "
            f'for name in {names}; do echo "hashed $n $hash $(sum < "$name")"; n=$((n + 1)); done 2>/dev/null'
        )
        said = self._remote(command, HASH_SECONDS).decode(errors="replace")
        items = {str(number): item for number, item in enumerate(batch)}
        return frozenset(
            items[number].name
            for number, function, digest in HASHED.findall(said)
            if number in items
            and digest == (items[number].record.blake3.hex() if function == "blake3" else _sha256(items[number]))
        )

    def _remote(self, command: str, seconds: float) -> bytes:
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            configure(self._reach, Path(folder))
            with Program(["ssh", "-F", CONFIG, ALIAS, "--", command], self._job, Path(folder)) as program:
                return program.wait(seconds)


def _sha256(item: Item) -> str:
    """Of what the file here has now: only after its BLAKE3, which the record tells, was seen to be right."""
    plain, other = blake3(), hashlib.sha256()
    with suppress(FileNotFoundError), item.path.open("rb") as file:
        while block := file.read(1 << 20):
            plain.update(block)
            other.update(block)
    return other.hexdigest() if plain.digest() == item.record.blake3 else ""


def _arguments(lines: Iterable[str]) -> Iterator[str]:
    """Lines as quoted words, as many at a time as one command takes."""
    words, size = list[str](), 0
    for word in map(shlex.quote, lines):
        if words and size + len(word.encode()) > BATCH_COMMAND_BYTES_MAX:
            yield " ".join(words)
            words, size = [], 0
        words.append(word)
        size += len(word.encode()) + 1
    if words:
        yield " ".join(words)


def _batches(items: Sequence[Item]) -> Iterator[list[Item]]:
    batch: list[Item] = []
    words = size = 0
    for item in items:
        more = len(shlex.quote(f"./{item.name}").encode()) + len(shlex.quote(note(item.record)).encode()) + 2
        full = len(batch) >= BATCH_FILES_MAX or words + more > BATCH_COMMAND_BYTES_MAX
        if batch and (full or size + item.record.size > BATCH_BYTES_MAX):
            yield batch
            batch, words, size = [], 0, 0
        batch.append(item)
        words += more
        size += item.record.size
    if batch:
        yield batch
