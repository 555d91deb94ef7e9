"""Backs up to an SSH host with rsync, and verifies each file there by hash.

A remote file name is the artifact's name plus a digest prefix, so no version replaces another. Verified files are
listed in the index (`node.reader.backups.ssh_index`) and not sent again. Everything here blocks.
"""

import hashlib
import re
import shlex
import shutil
import tempfile
from collections.abc import Container, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from blake3 import blake3

from node.peers.content.client import Job
from node.peers.transports.ssh import ALIAS, CONFIG, RSYNC_ENVIRONMENT, SshTarget, configure, remote
from node.peers.transports.subprocesses import KILL_SECONDS, Program, ProgramFailedError
from node.reader.backups.ssh_index import FILE, IndexSummary, note, remote_name, summed
from protocol.errors import NO_REASON, Reason
from protocol.values import Record, size_of_all
from storage import presence
from storage.portable.batching import batches

BATCH_FILES_MAX = 200
BATCH_COMMAND_BYTES_MAX = 100_000  # a batch's names form one argument, which Linux limits to 128 KiB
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
    """The totals of one backup."""

    files: int = 0
    size_bytes: int = 0
    failed: list[str] = field(default_factory=list)  # they make it incomplete, so that the next node tries them
    left: int = 0  # all artifacts that were not sent
    why: Reason = NO_REASON

    def fail(self, name: str) -> None:
        self.failed.append(name)
        self.left += 1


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
        with self.fetched(FILE) as index, index.open(encoding="utf-8", errors="replace", newline="\n") as lines:
            return summed(lines, names)

    def note(self, records: Sequence[Record]) -> None:
        """Add versions to the index. A tombstone keeps `spore adopt` from restoring a name, whose files stay."""
        self.run_for(f"printf '%s\\n' {{words}} >> {FILE}", map(note, records))

    def note_erased(self, erased: Sequence[Record]) -> None:
        """Remove versions from the index. `grep` exits with 1 if no line is left, and with 2 on an error."""
        others = f"printf '%s\\n' {{words}} | LC_ALL=C grep -avxFf /dev/stdin {FILE} > {FILE}.new"
        self.run_for(f"({others}; [ $? -le 1 ]) && sync && mv -f {FILE}.new {FILE}", map(note, erased))

    def send(self, items: Sequence[Item], outcome: Outcome) -> list[Record]:
        """Copy the items in batches, and add each batch to the totals of `outcome`. Returns those that have failed."""
        unsent: list[Record] = []
        for batch in _batches(items):
            equal = self.transfer(batch)
            verified: list[Record] = []
            for item in batch:
                (verified if item.name in equal else unsent).append(item.record)
            self.note(verified)
            outcome.files += len(verified)
            outcome.size_bytes += size_of_all(verified)
        return unsent

    def run(self, command: str) -> None:
        """Run a shell command in the backup's directory."""
        self._remote(f"cd {shlex.quote(self._path)} && {command}", STALL_SECONDS)

    def run_for(self, command: str, arguments: Iterable[str]) -> None:
        """Run a command as often as needed, with quoted arguments in place of `{words}`."""
        for words in batches(map(shlex.quote, arguments), _command_bytes, BATCH_COMMAND_BYTES_MAX):
            self.run(command.format(words=" ".join(words)))

    @contextmanager
    def fetched(self, path: str, remove: bool = False) -> Iterator[Path]:
        """Yield a temporary copy of one file of the backup."""
        with tempfile.TemporaryDirectory(dir=self._folder) as folder:
            file = f"{folder}/fetched"
            self._rsync(remote(f"{self._path}/{path}"), file, options=["--remove-source-files"] * remove)
            yield Path(file)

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
                if all(presence.exists(item.path) for item in batch):
                    raise
        return self._compare(batch)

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
        count = max(1.0, sum(item.record.size for item in batch) / BATCH_BYTES_MAX)  # one file may be far larger
        text = self._remote(command, HASH_SECONDS * count).decode(errors="replace")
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


def _command_bytes(word: str) -> int:
    return len(word.encode()) + 1


def _batches(items: Sequence[Item]) -> Iterator[list[Item]]:
    for some in batches(items, _name_bytes, BATCH_COMMAND_BYTES_MAX):
        yield from batches(some, lambda item: item.record.size, BATCH_BYTES_MAX)


def _name_bytes(item: Item) -> int:
    """A short name counts as so long that a batch has at most `BATCH_FILES_MAX`."""
    return max(_command_bytes(shlex.quote(f"./{item.name}")), BATCH_COMMAND_BYTES_MAX // BATCH_FILES_MAX)
