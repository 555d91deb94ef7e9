"""Downloads a run's snapshot while the attempt waits for the lease of a machine that was killed.

That machine seems alive for up to 15 s, and its lease must not be cut short. Meanwhile a worker process fills the
staging directory. It publishes nothing: with the lease, the restore chooses its snapshot again, and keeps only the
staged files whose content it has verified.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from node.base.host.interpreter import python_running
from node.base.ipc import runs
from node.commands.restore.workflow import discard_staged, stage_newest
from node.run.command.supervisor import bind_to
from node.run.restoring.resume import KnownRun, Resumption
from storage.mounts import may_be_remote

DELAY_SECONDS = 1.0  # a live writer usually answers the claim sooner, and nothing is downloaded in vain


@contextmanager
def prefetching(resumption: Resumption, known: KnownRun) -> Iterator[None]:
    """Download while the block takes the lease. If the block raises, no restore follows, so the download is deleted.

    The caller must have locked the directory. A failure of the download only leaves more for the restore.
    """
    is_leased_elsewhere = known.state == runs.RUNNING and not known.was_written_here
    if not (is_leased_elsewhere and _is_empty_and_local(resumption.folder)):
        yield
        return
    try:
        with _running_worker(resumption):
            yield
    except BaseException:
        discard_staged(resumption.folder)
        raise


def _is_empty_and_local(folder: Path) -> bool:
    """Whether a directory needs the whole snapshot, and cannot be the directory of the lease's writer.

    Only such a directory is worth a download before this attempt has the lease. On a shared disk that writer may be
    alive, and its own restore would fail on the worker's lock.
    """
    if may_be_remote(folder):
        return False
    try:
        return not os.listdir(folder)
    except OSError:
        return False  # the restore reports it


@contextmanager
def _running_worker(resumption: Resumption) -> Iterator[None]:
    """Run the worker during the block. Afterwards it is dead, so it holds no lock and writes no more.

    The block waits for the lease, and the worker uses that time to download the snapshot. The real restore follows, and
    needs the same staging directory.
    """
    arguments = [str(os.getpid()), str(resumption.directory), resumption.name, str(resumption.folder)]
    command = [*python_running("node.run.writer.prefetch"), *arguments]
    null = subprocess.DEVNULL
    worker = None
    try:
        with suppress(OSError):
            worker = subprocess.Popen(command, stdin=null, stdout=null, stderr=null)
        yield
    finally:
        if worker is not None:
            worker.kill()  # the restore continues from whatever is staged
            worker.wait()


def main() -> None:
    """Run the worker. It dies with `spore run`, because it holds the lock that the next restore needs."""
    parent, directory, name, folder = sys.argv[1:]
    bind_to(int(parent), signal.SIGKILL)
    time.sleep(DELAY_SECONDS)
    stage_newest(Path(directory), name, Path(folder))


if __name__ == "__main__":
    main()
