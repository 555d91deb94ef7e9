"""Backs up to an SSH host with rsync, and verifies each file there by hash.

A remote file name is the artifact's name plus a digest prefix, so no version replaces another. Verified files are
listed in the index (`node.reader.backups.ssh_index`) and not sent again. Everything here blocks.
"""

from __future__ import annotations

import hashlib
import re
import shlex
import shutil
import tempfile
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from node.peers.content.client import Job
from node.peers.transports.ssh import ALIAS, CONFIG, RSYNC_ENVIRONMENT, SshTarget, configure, remote
from node.peers.transports.subprocesses import KILL_SECONDS, Program, ProgramFailedError
from node.reader.backups.ssh_index import FILE, IndexSummary, note, remote_name, summed
from protocol.values import Record

BATCH_FILES_MAX = 200
BATCH_COMMAND_BYTES_MAX = 100_000  # a batch's names and index lines form one argument, which Linux limits to 128 KiB
BATCH_BYTES_MAX = 4 << 30  # between verifications, which bounds what a failure sends again
HASH_SECONDS = 3600.0  # to hash `BATCH_BYTES_MAX` remotely: many times what that takes on a slow disk
STALL_SECONDS = 120.0
# Defines the remote shell function `sum`. `shasum` comes with Perl, for hosts without GNU coreutils.
CHOOSE_HASH = (
    "if command -v b3sum; then sum() { b3sum; }; hash=blake3; "
    "elif command -v sha256sum; then sum() { sha256sum; }; hash=sha256; "
    "elif command -v shasum; then sum() { shasum -a 256; }; hash=sha256; "
    "else echo 'files cannot be verified: install b3sum, sha256sum or shasum'; exit 1; fi"
)
HASHED = re.compile(r"hashed (\d+) (blake3|sha256) ([0-9a-f]{64})")


@dataclass(frozen=True, slots=True)
class Item:
    record: Record
    path: Path  # the local file
    remote_path: str = ""  # by default, it follows from the record

    @property
    def name(self) -> str:
        return self.remote_path or remote_name(self.record)


@dataclass(slots=True)
class Outcome:
    files: int = 0
    size_bytes: int = 0
    failed: list[str] = field(default_factory=list)


class SshBackup:
    """Copies artifacts to one SSH backup host. Raises ProgramFailedError, TransferCancelledError and OSError.

    All commands share one login, until `close`.
    """

    def __init__(self, reach: SshTarget, path: str, job: Job, rate_bytes_per_second: int | None) -> None:
        # SSH starts in the home directory, and quoting would keep the remote shell from expanding `~`.
        self._path = f".{path[1:]}" if path.partition("/")[0] == "~" else path
        self._job = job
        self._rate = rate_bytes_per_second
        self._folder = Path(tempfile.mkdtemp(prefix="spore-external-"))  # in which ssh runs
        configure(reach, self._folder, is_shared=True)

    def close(self) -> None:
        """End the shared connection, also after the job was cancelled."""
        arguments = ["ssh", "-F", CONFIG, "-O", "exit", ALIAS]
        with suppress(ProgramFailedError), Program(arguments, Job(), self._folder) as program:
            program.wait(KILL_SECONDS)
        shutil.rmtree(self._folder, ignore_errors=True)

    def notes(self, names: Container[str] = ()) -> IndexSummary:
        """Download the backup index with all versions of `names`, creating the remote directory if necessary."""
        quoted = shlex.quote(self._path)
        ended = f'{{ [ -z "$(tail -c 1 {FILE})" ] || echo >> {FILE}; }}'  # the last line may be truncated
        self._remote(f"mkdir -p {quoted} && cd {quoted} && touch {FILE} && {ended}", STALL_SECONDS)
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            index = self.fetch(FILE, Path(folder))
            with index.open(encoding="utf-8", errors="replace", newline="\n") as lines:
                return summed(lines, names)

    def note_removed(self, removed: Sequence[Record]) -> None:
        """Add tombstones to the index, so that `spore adopt` does not restore the names. Their files are kept."""
        self._note(removed)

    def note_erased(self, erased: Sequence[Record]) -> None:
        """Remove versions from the index. `grep` exits with 1 if no line is left, and with 2 on an error."""
        others = f"printf '%s\\n' {{words}} | LC_ALL=C grep -avxFf /dev/stdin {FILE} > {FILE}.new"
        self.run_for(f"({others}; [ $? -le 1 ]) && sync && mv -f {FILE}.new {FILE}", map(note, erased))

    def send(self, items: Sequence[Item], done: Callable[[Outcome], None]) -> Outcome:
        """Copy the items in batches, calling `done` after each batch."""
        outcome = Outcome()
        for batch in _batches(items):
            self._send_batch(batch, outcome)
            done(outcome)
        return outcome

    def run(self, command: str) -> None:
        """Run a shell command in the backup's directory."""
        self._remote(f"cd {shlex.quote(self._path)} && {command}", STALL_SECONDS)

    def run_for(self, command: str, arguments: Iterable[str]) -> None:
        """Run a command as often as needed, with quoted arguments in place of `{words}`."""
        for words in _arguments(arguments):
            self.run(command.format(words=words))

    def fetch(self, path: str, folder: Path, remove: bool = False) -> Path:
        """Download one file of the backup into an empty local directory."""
        options = ["--remove-source-files"] * remove
        self._rsync(remote(f"{self._path}/{path}"), str(folder.absolute() / "fetched"), options=options)
        return folder / "fetched"

    def _send_batch(self, batch: Sequence[Item], outcome: Outcome) -> None:
        equal = self.transfer(batch)
        good = [item for item in batch if item.name in equal]
        self._note([item.record for item in good])
        outcome.files += len(good)
        outcome.size_bytes += sum(item.record.size for item in good)
        outcome.failed += [item.record.name for item in batch if item.name not in equal]

    def transfer(self, batch: Sequence[Item]) -> frozenset[str]:
        """Copy files without listing them in the index. Return the names of those that were verified."""
        with tempfile.TemporaryDirectory(prefix="spore-external-") as folder:
            tree = Path(folder) / "tree"
            for item in batch:
                link = tree / item.name
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(item.path)
            try:  # pass the entries, because the remote directory would otherwise get the mode of `tree`
                self._rsync(*map(str, sorted(tree.iterdir())), remote(f"{self._path}/"))
            except ProgramFailedError:
                # If a file has vanished, rsync sends the others and exits with 23 or 24 (rsync(1), EXIT VALUES).
                if all(item.path.exists() for item in batch):
                    raise
        return self._compare(batch)

    def _note(self, records: Sequence[Record]) -> None:
        self.run_for(f"printf '%s\\n' {{words}} >> {FILE}", map(note, records))

    def _rsync(self, *paths: str, options: Sequence[str] = ()) -> None:
        """Copy to the last path, following symlinks and comparing existing files by checksum."""
        limit = [f"--bwlimit={max(1, self._rate // 1024)}"] if self._rate else []
        arguments = ["rsync", "-rLpt", "--checksum", "--partial", "--sparse", *limit, "-e", f"ssh -F {CONFIG}"]
        with Program([*arguments, *options, "--", *paths], self._job, self._folder, RSYNC_ENVIRONMENT) as program:
            program.wait(STALL_SECONDS, lambda: program.process.poll() is None)

    def _compare(self, batch: Sequence[Item]) -> frozenset[str]:
        """Return the names whose remote files have the right hash: BLAKE3 if `b3sum` is installed, else SHA-256.

        The tools read standard input, because each escapes backslashes in file names differently. Each result line is
        numbered, because a login script may print other text.
        """
        names = " ".join(shlex.quote(f"./{item.name}") for item in batch)
        command = (
            f"cd {shlex.quote(self._path)} || exit; {CHOOSE_HASH}; n=0; "
            f'for name in {names}; do echo "hashed $n $hash $(sum < "$name")"; n=$((n + 1)); done 2>/dev/null'
        )
        batches = max(1.0, sum(item.record.size for item in batch) / BATCH_BYTES_MAX)  # one file may be far larger
        text = self._remote(command, HASH_SECONDS * batches).decode(errors="replace")
        items = {str(number): item for number, item in enumerate(batch)}
        return frozenset(
            items[number].name
            for number, function, digest in HASHED.findall(text)
            if number in items
            and digest == (items[number].record.blake3.hex() if function == "blake3" else _sha256(items[number]))
        )

    def _remote(self, command: str, seconds: float) -> bytes:
        with Program(["ssh", "-F", CONFIG, ALIAS, "--", command], self._job, self._folder) as program:
            return program.wait(seconds)


def _sha256(item: Item) -> str:
    """Return the SHA-256 of the local file, or "" if its BLAKE3 does not match the record."""
    plain, other = blake3(), hashlib.sha256()
    with suppress(FileNotFoundError), item.path.open("rb") as file:
        while block := file.read(1 << 20):
            plain.update(block)
            other.update(block)
    return other.hexdigest() if plain.digest() == item.record.blake3 else ""


def _arguments(lines: Iterable[str]) -> Iterator[str]:
    """Quote lines as shell words, and yield as many at a time as fit into one command."""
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
