"""Faults. Each is a context manager that injects the fault on entry and ends it on exit.

No fault destroys the last good copy of acknowledged data, so every loss is an error of the product.
"""

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import product
from pathlib import Path
from random import Random

from tests.stress.blackbox.cluster import PORT, SLOTS, Cluster, log
from tests.stress.blackbox.workload import KIB, User

PAGE_BYTES = 4 * KIB
NEARLY_FULL_BYTES = 2048 * KIB  # enough for a user's file, but less than the agent's `min_free_bytes`

# A fault yields whether it took place.
Fault = Callable[[Cluster, User, Random], AbstractContextManager[bool]]


@contextmanager
def kill(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    user.machine.stop(signal.SIGKILL)
    yield True
    user.machine.launch()


@contextmanager
def terminate(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    user.machine.stop(signal.SIGTERM)
    yield True
    user.machine.launch()


@contextmanager
def pause(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    user.machine.send(signal.SIGSTOP)
    try:
        yield True
    finally:
        user.machine.send(signal.SIGCONT)


@contextmanager
def isolate(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    """Cut one machine off from all others."""
    slot = user.machine.slot
    with _partition(cluster, [slot], [other for other in SLOTS if other != slot], random):
        yield True


@contextmanager
def split(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    """Split the cluster into halves, or cut a single link so that its ends still share their other peers."""
    slot = user.machine.slot
    first, second, third = random.sample([other for other in SLOTS if other != slot], 3)
    left, right = random.choice([([slot, first], [second, third]), ([slot], [first])])
    with _partition(cluster, left, right, random):
        yield True


@contextmanager
def _partition(cluster: Cluster, left: list[str], right: list[str], random: Random) -> Iterator[None]:
    silently = random.random() < 0.5
    log.info("partition between %s and %s, packets are %s", left, right, "dropped" if silently else "rejected")
    for one, other in product(left, right):
        cluster.network.block(one, other, PORT, silently=silently)
    yield
    cluster.network.unblock(*SLOTS)


@contextmanager
def fill_disk(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    """Fill the disk in two steps while its user keeps writing.

    After the first step the user can still write, but the agent refuses new files. After the second, writes fail.
    """
    filler = user.machine.disk / "filler"
    with user.lock:
        _grow(filler, leave_bytes=NEARLY_FULL_BYTES)
        user.save_batch()
        user.append()
        user.ask_safe()
        failed_before = user.failed_writes
        while user.failed_writes == failed_before:  # the agent may free space by evicting replicas
            _grow(filler, leave_bytes=0)
            user.save_batch()
    yield True
    filler.unlink(missing_ok=True)
    cluster.oracle.disk_was_full(user.machine.label)


def _grow(filler: Path, leave_bytes: int) -> None:
    with filler.open("ab") as file:
        while (excess := shutil.disk_usage(filler.parent).free - leave_bytes) > 0:
            with suppress(OSError):  # the agent wrote something in between
                os.posix_fallocate(file.fileno(), filler.stat().st_size, excess)


@contextmanager
def damage_replica(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    """Delete a replica or flip one of its bits, and run `spore verify` at the end.

    The replica is of a file that another user wrote once, and two other machines have the same content.
    """
    machine = user.machine
    others = cluster.disks(without=machine).values()
    foreign = {
        version.fingerprint
        for version in cluster.oracle.required()
        if version.name.startswith("npz/") and version.writer != machine.node
    }
    candidates = sorted(
        path
        for path, fingerprint in machine.contents().items()
        if fingerprint in foreign and sum(fingerprint in disk for disk in others) >= 2
    )
    damaged = False
    if candidates:
        path, damage = random.choice(candidates), random.choice([Path.unlink, _flip_bit])
        log.info("%s %s", damage.__name__, path)
        with suppress(FileNotFoundError):
            damage(path)
            damaged = True
    yield damaged
    machine.spore("verify")


def _flip_bit(path: Path) -> None:
    """Change the content as a failing disk does: the size and the modification time stay the same."""
    with path.open("r+b", buffering=0) as file:
        before = os.fstat(file.fileno())
        offset = before.st_size // 2
        os.pwrite(file.fileno(), bytes(byte ^ 1 for byte in os.pread(file.fileno(), 1, offset)), offset)
        os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))


@contextmanager
def damage_manifest(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    with user.lock:
        damaged = _damage_state(user, "manifest.db*", random)
        user.manifest_lost = user.machine.manifest_damaged = True
    yield damaged
    user.machine.launch()


@contextmanager
def damage_log(cluster: Cluster, user: User, random: Random) -> Iterator[bool]:
    yield _damage_state(user, "wal/*.wal", random)
    user.machine.launch()


def _damage_state(user: User, pattern: str, random: Random) -> bool:
    """Kill the agent, then delete, truncate or partly erase the files that match the pattern."""
    with user.lock:
        user.machine.stop()
        user.forget_unconfirmed()
        paths = sorted(user.machine.disk.glob(pattern))
        damage = random.choice([Path.unlink, _truncate, _erase_page])
        for path in paths:
            log.info("%s %s", damage.__name__, path)
            damage(path)
    return bool(paths)


def _truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size // 2)


def _erase_page(path: Path) -> None:
    size = path.stat().st_size
    with path.open("r+b") as file:
        file.seek(size // 2 // PAGE_BYTES * PAGE_BYTES)
        file.write(bytes(min(size, PAGE_BYTES)))


PARTITIONS: tuple[Fault, ...] = (isolate, split)
OUTAGES: tuple[Fault, ...] = (kill, terminate, pause)
DAMAGE: tuple[Fault, ...] = (damage_replica, damage_manifest, damage_log)
