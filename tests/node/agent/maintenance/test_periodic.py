"""The agent's periodic tasks: removing links, counting replica bytes, checking the disk, renewing the certificate."""

import asyncio
import subprocess
import sys
import time
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from node.agent.maintenance import periodic
from protocol.names import held_path
from storage.blobstore.disk_space import DiskLimits, DiskSpace, DiskUsage
from storage.blobstore.quotas import QuotaLayer
from tests.support.components.net import run

K = 1024
A, B, C = (bytes([number]) * 32 for number in (1, 2, 3))


class Ended(Exception):
    """Raised to end a periodic task."""


def test_only_the_old_links_that_the_core_releases_are_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    old_ns = time.time_ns() - 2 * periodic.PUT_NS_MAX
    released, needed, pending = (held_path(digest, "b", old_ns) for digest in (A, B, C))
    recent = held_path(A, "b", time.time_ns())
    context = Mock(in_thread=asyncio.to_thread)
    context.blobstore.held.side_effect = [(released, needed, pending, recent), Ended]
    context.pending.protects.side_effect = lambda digest: digest == C
    context.core.deletions.needs_no_link.side_effect = lambda digest, records: digest != B
    monkeypatch.setattr(periodic, "STALE_LINK_SECONDS", 0)
    with pytest.raises(Ended):
        asyncio.run(periodic.remove_stale_links(context))
    context.blobstore.unlink_held.assert_called_once_with(released)


def test_a_replica_that_arrives_between_two_counts_is_counted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {A: 5 * K, B: 3 * K, C: 2 * K}
    places: set[bytes] = set()  # the digests in the manifest
    said: list[int] = []
    pauses: list[float] = []

    async def recorded(digests):
        return frozenset(digests) & places

    async def held_for_others(node):
        return sum(sizes[digest] for digest in places)

    queries = SimpleNamespace(recorded=recorded, held_for_others=held_for_others)
    context = SimpleNamespace(node="b", held_bytes=0, unlinked_bytes=0, manifest=SimpleNamespace(queries=queries))
    context.space = DiskSpace(
        DiskLimits(min_free_bytes=0, max_bytes=100 * K), lambda: DiskUsage(0, K * K), lambda: context.held_bytes
    )

    async def sleep(seconds):
        """Between counts, one replica arrives and is recorded at once, and another is recorded a round later."""
        pauses.append(seconds)
        if len(pauses) == 1:
            context.space.published({A: sizes[A], B: sizes[B]})
            places.add(A)
        elif len(pauses) == 2:
            context.space.published({C: sizes[C]})  # the disk fails, so it is never recorded
            places.add(B)
        elif len(pauses) == 5:
            raise Ended
        said.append(context.space.state().held_bytes)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(Ended):
        run(lambda: periodic.count_held(context))
    assert said == [8 * K, 10 * K, 10 * K, 8 * K]
    assert pauses == [periodic.COUNT_SECONDS, *[periodic.COMMITTED_SECONDS] * 2, *[periodic.COUNT_SECONDS] * 2]


def test_a_count_states_how_much_it_may_be_too_high_and_is_repeated_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    async def held_for_others(node):
        context.unlinked_bytes += 2 * K
        context.space.published({A: K})
        return 3 * K

    queries = SimpleNamespace(recorded=AsyncMock(return_value=frozenset()), held_for_others=held_for_others)
    context = SimpleNamespace(node="b", unlinked_bytes=5 * K, manifest=SimpleNamespace(queries=queries))
    context.space = DiskSpace(DiskLimits(), lambda: None)
    monkeypatch.setattr(asyncio, "sleep", sleep := AsyncMock(side_effect=Ended))
    with pytest.raises(Ended):
        run(lambda: periodic.count_held(context))
    assert (context.overcounted_bytes, *sleep.call_args.args) == (3 * K, periodic.COMMITTED_SECONDS)


def test_a_full_read_only_disk_is_reported_and_nothing_is_evicted(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Deleting the files that only the agent links to would free space, but is impossible."""
    told: list[str] = []

    async def in_thread(function, *arguments):
        return function(*arguments)

    async def sleep(seconds):
        raise Ended

    space = DiskSpace(DiskLimits(min_free_bytes=K), lambda: DiskUsage(9 * K, 0), trouble=lambda: "it is read-only")
    context = SimpleNamespace(
        space=space,
        spare_space=Mock(),
        core=Mock(),
        file_layer=QuotaLayer(),
        store=SimpleNamespace(device=0),
        blobstore=SimpleNamespace(sole_links=lambda: ("held",), delta_bases=SimpleNamespace(saves=None)),
        in_thread=in_thread,
        post=lambda event: told.extend(event.sole_links),
        report=lambda report: told.append(report.event),
    )
    monkeypatch.setattr(asyncio, "sleep", sleep)
    with pytest.raises(Ended):
        run(lambda: periodic.watch_disk(context))
    assert told == ["store_failed"]


def test_a_failed_renewal_is_retried_with_backoff_up_to_a_minute(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The certificate is due for renewal. The issuers may be starting, or be down for a long time."""
    pauses: list[float] = []

    async def renew():
        return "" if len(pauses) == 7 else "no issuer answered"

    async def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == 9:
            raise Ended

    monkeypatch.setattr(asyncio, "sleep", sleep)
    monkeypatch.setattr(periodic, "renewal_due", lambda facts, now: True)
    contexts = SimpleNamespace(identity=SimpleNamespace(facts=None))
    with pytest.raises(Ended):
        run(lambda: periodic.renew_when_due(SimpleNamespace(contexts=contexts, renew=renew)))
    assert pauses == [2, 4, 8, 16, 32, 60, 60, periodic.RENEWAL_POLL_SECONDS, 2]


FRAGMENTS_THE_HEAP = """
import psutil
from node.base.host.tuning import release_free_memory
buffers = [b"x" * size for size in [64_000] * 1_000]
del buffers[::2]
before = psutil.Process().memory_info().rss
release_free_memory()
print(before - psutil.Process().memory_info().rss)
"""


@pytest.mark.costly
def test_freed_buffers_between_live_ones_return_to_the_kernel() -> None:
    assert periodic.trim_heap in periodic.PERMANENT_TASKS
    assert int(subprocess.check_output([sys.executable, "-c", FRAGMENTS_THE_HEAP])) > 10_000_000
