"""Records when `spore run` last used a directory, to tell the files of an attempt from those that came later.

The record is a file in `attempts/` of the data directory. Its content is the attempt's start, and `spore run` keeps
advancing its modification time and holds a lock on it. The end is thus known even if the machine lost power.
"""

import fcntl
import os
import signal
import stat
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from hashlib import sha256
from pathlib import Path

from node.base.host.atomic_files import replace_file
from node.base.host.signals import masked
from node.saves.checkpoints import checkpoints_in
from node.saves.labels import read_label
from node.saves.names import is_log
from protocol.runs.local_files import Attempt, Write
from storage.portable.file_locks import try_lock
from storage.portable.walk import files_below, ignore_error

FOLDER = "attempts"
UNCONFIRMED = "unconfirmed"  # a label: the start of a command that may have started over, in nanoseconds
STOPPED = b" stopped"  # follows that time once spore has stopped the command
TOUCH_SECONDS = 1.0  # besides the supervisor's calls, which follow the command's writes
END_SECONDS = 5.0  # a hung mount must not delay the attempt's end for longer
RECORDS_MAX = 256  # as many as the registry has inactive directories


def _record_of(directory: Path, name: str, folder: Path | str) -> Path:
    """Return the file in the data directory that records the attempts of the run `name` in the directory `folder`."""
    key = os.fsencode(f"{name}\0{os.path.realpath(folder)}")
    return directory / FOLDER / sha256(key).hexdigest()[:32]


@contextmanager
def recording(directory: Path, name: str, folder: Path) -> Iterator[Callable[[], None]]:
    """Record an attempt in a restored directory for as long as the context lasts, and delete the oldest records.

    If the data directory is not writable, there is no record, and the attempt runs all the same. The record lets a
    restarted agent tell the attempt's own saves from files that were put there later.

    Call the yielded function after each write, because a later file of a killed attempt counts as another program's.
    """
    record = _record_of(directory, name, folder)
    file = None

    def touch() -> None:
        if file is not None and not file.closed:
            with suppress(OSError):
                os.utime(file.fileno())

    with ExitStack() as stack:
        with suppress(OSError):
            record.parent.mkdir(exist_ok=True)
            record.touch()
            started_ns = record.stat().st_mtime_ns  # by the clock that file times come from
            replace_file(record, b"%d" % started_ns, mode=0o644)
            file = stack.enter_context(record.open("rb"))
            stack.enter_context(repeating(touch, TOUCH_SECONDS, touch))
            fcntl.flock(file, fcntl.LOCK_SH)  # see `is_live`
            for old in sorted(record.parent.iterdir(), key=os.path.getmtime)[:-RECORDS_MAX]:
                old.unlink()
        yield touch


@contextmanager
def repeating(action: Callable[[], object], seconds: float, last: Callable[[], object]) -> Iterator[None]:
    """Repeat an action in a thread until the context ends, and then call `last` there. OSError is ignored."""
    running = threading.Lock()  # waiting for an Event costs more CPU time than the action
    running.acquire()

    def repeat() -> None:
        has_ended = False
        while not has_ended:
            has_ended = running.acquire(timeout=seconds)
            try:
                (last if has_ended else action)()
            except OSError:
                continue

    thread = threading.Thread(target=repeat, name="attempt", daemon=True)
    with masked(signal.valid_signals()):  # signals are for the main thread
        thread.start()
    try:
        yield
    finally:
        running.release()
        thread.join(END_SECONDS)


def last_attempt(directory: Path, name: str, folder: Path | str) -> Attempt | None:
    """Return the last attempt in a directory, or None if it has no readable record."""
    record = _record_of(directory, name, folder)
    try:
        return confirmed_attempt(Path(folder), directory, int(record.read_bytes()), record.stat().st_mtime_ns)
    except OSError, ValueError:
        return None


def confirmed_attempt(folder: Path, directory: Path, began_ns: int, ended_ns: int) -> Attempt:
    """Return when an attempt's writes continue the run. Those of a command that may have started over do not."""
    label = read_label(folder, directory, UNCONFIRMED)
    started_ns = label.removesuffix(STOPPED)
    if not started_ns.isdigit():
        return Attempt(began_ns, ended_ns)
    return Attempt(began_ns, min(ended_ns, int(started_ns)), stopped_ns=ended_ns if label.endswith(STOPPED) else 0)


def is_live(directory: Path, name: str, folder: Path | str) -> bool:
    """Whether the `spore run` of a directory's last attempt still exists, which its lock on the record shows.

    Once that process is gone, its watch only stores the attempt's last saves and then ends
    (`node.capture.watch.leftovers`).
    """
    try:
        with _record_of(directory, name, folder).open("rb") as file:
            return not try_lock(file)
    except OSError:  # there is no record
        return False


def files_in(path: str) -> dict[str, os.stat_result]:
    """Return the status of a file, or of everything below a directory but directories. Raises OSError.

    A symlink to a directory is left out too. A machine's set-up may create it again, which is no new save. Callers use
    the files' times to tell an attempt's own saves from those that another program put there.
    """
    status = os.lstat(path)
    if not stat.S_ISDIR(status.st_mode):
        return {path: status}
    paths = (os.path.join(path, file) for file in files_below(path, ignore_error))
    return {each: os.lstat(each) for each in paths if not os.path.isdir(each)}


def bytes_in(path: Path) -> int:
    """Return the size of a file, or of all files below a directory. Raises OSError."""
    return sum(status.st_size for status in files_in(str(path)).values())


def write_of(status: os.stat_result) -> Write:
    return Write(status.st_mtime_ns, status.st_ctime_ns)


def later_checkpoint(directory: Path, name: str, folder: Path | str, globs: Sequence[str]) -> str | None:
    """Return a checkpoint that was written after a directory's last attempt had ended, or None.

    Another program has then put it there. Logs do not count, because no trainer resumes from them.
    """
    attempt = last_attempt(directory, name, folder)
    if attempt is None:
        return None
    for found in checkpoints_in(Path(folder), globs):
        with suppress(OSError):
            files = files_in(os.path.join(folder, found.path))
            writes = [write_of(status) for path, status in files.items() if not is_log(path)]
            if not all(map(attempt.covers, writes)):
                return found.path or "."
    return None
