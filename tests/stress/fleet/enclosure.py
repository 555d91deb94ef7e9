"""A sandbox that cleans up everything that the test hosts create on this machine.

The test runs as a child in its own mount, network and PID namespaces. However it exits, the kernel kills the hosts'
processes, unmounts their roots and removes their bridge. The cgroups and the work directory are not namespaced, so the
parent removes them. If the parent is killed, the next run removes them.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.orphans import die_with_the_parent

PREFIX = "sporefleet-"  # of cgroups and work directories; followed by the parent's pid
ENCLOSED = "SPORE_FLEET_WORK"  # set in the child to the work directory


def work_folder() -> Path | None:
    """Return the work directory, or None outside the sandbox."""
    stated = os.environ.get(ENCLOSED)
    return Path(stated) if stated else None


def run_enclosed(command: Sequence[str], parent: Path) -> int:
    """Run a command in new namespaces with a new work directory, clean up, and return its exit code."""
    sweep(parent)
    work = parent / f"{PREFIX}{os.getpid()}"
    work.mkdir(parents=True)
    unshare = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]
    child: subprocess.Popen[bytes] | None = None

    def stop(number: int, frame: object) -> None:
        raise SystemExit(128 + number)

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)
    try:
        child = subprocess.Popen(
            [*unshare, *command],
            env={**os.environ, ENCLOSED: str(work)},
            preexec_fn=die_with_the_parent,  # noqa: PLW1509 - no thread runs here
        )
        return child.wait()
    finally:
        if child is not None and child.poll() is None:
            child.kill()  # unshare then kills its child, which ends the PID namespace
            child.wait()
        _remove(work)


def sweep(parent: Path) -> None:
    """Remove the leftovers of runs whose parent was killed."""
    for work in parent.glob(f"{PREFIX}*"):
        if not _runs(work.name):
            _remove(work)
    with cgroups() as top:
        for group in top.glob(f"{PREFIX}*"):
            if not _runs(group.name):
                with suppress(OSError):  # another run may be removing it too
                    _remove_group(group)


@contextmanager
def cgroups():  # type: ignore[no-untyped-def]
    """Yield the root of the cgroup v2 hierarchy, mounting it temporarily if necessary."""
    for line in Path("/proc/self/mounts").read_text().splitlines():
        _, place, kind, *_ = line.split()
        if kind == "cgroup2" and os.access(place, os.W_OK):
            yield Path(place)
            return
    place = f"/run/{PREFIX}cgroup-{os.getpid()}"
    Path(place).mkdir()
    subprocess.run(["mount", "-t", "cgroup2", "cgroup2", place], check=True)
    try:
        yield Path(place)
    finally:
        subprocess.run(["umount", place], check=True)
        Path(place).rmdir()


def _runs(name: str) -> bool:
    """Return whether the process whose pid is in `name` is still running."""
    number = name.removeprefix(PREFIX).split("-")[0]
    return number.isdigit() and Path(f"/proc/{number}").exists()


def _remove(work: Path) -> None:
    with cgroups() as top:
        for group in top.glob(f"{work.name}-*"):
            _remove_group(group)
    shutil.rmtree(work)


def _remove_group(group: Path) -> None:
    """Kill a cgroup's processes, wait until it is empty, and remove its directories bottom-up."""
    with suppress(OSError):
        (group / "cgroup.kill").write_text("1")
    deadline = time.monotonic() + 10
    while "populated 1" in (group / "cgroup.events").read_text() and time.monotonic() < deadline:
        time.sleep(0.02)
    for folder in sorted((path for path in group.rglob("*") if path.is_dir()), reverse=True):
        folder.rmdir()
    group.rmdir()


def reenter(arguments: Sequence[str], parent: Path) -> int:
    """Run this program again inside the sandbox."""
    return run_enclosed([sys.executable, "-m", "tests.stress.fleet", *arguments], parent)
