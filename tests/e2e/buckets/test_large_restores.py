"""A large file comes from a bucket in several ranges at once, and is verified and resumed although they overtake."""

import random
import sys
import threading
import time
from pathlib import Path

import pytest

from node.backup.sending import RETRY_SECONDS
from tests.support.clusters.bucket_runs import Run
from tests.support.clusters.rented import Machine
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures
from tests.support.servers.gates import Asked, error

pytestmark = pytest.mark.system

MIB = 1 << 20
CONTENT = random.Random(4).randbytes(20 * MIB) + bytes(2 * MIB) + random.Random(5).randbytes(5 * MIB + 3)
AGAIN = (["true"], "--again", "--same-run")


def large_range(asked: Asked) -> tuple[int, int] | None:
    """Return the first and the last MiB of a request for the large file."""
    first, _, last = asked.headers.get("range", "bytes=0-0").removeprefix("bytes=").partition("-")
    return (int(first) // MIB, int(last) // MIB) if int(last) >= MIB - 1 else None


@pytest.fixture
def run(store: Store, tmp_path: Path):
    url = store.new_bucket()
    (tmp_path / "new").write_bytes(CONTENT)
    with Machine(tmp_path / "first", store.env) as first:
        save = [sys.executable, "-c", "import os, sys; os.rename(*sys.argv[1:])", tmp_path / "new", first.outputs / "w"]
        assert first.run("solo", save, "--to", url) == 0, first.said()
    with Machine(tmp_path / "second", store.env) as second:
        store.gate.reset()
        yield Run(second, url)


@pytest.mark.main
def test_later_ranges_arrive_while_the_first_is_still_awaited(run: Run, store: Store) -> None:
    def rule(asked, forward):
        if large_range(asked) == (0, 7):
            unfinished = run.machine.outputs.glob
            run.machine.until(
                lambda: len(CONTENT) in [path.stat().st_size for path in unfinished(".spore-restore/**")],
                "the end of the file is written",
            )
        return forward()

    store.gate.rule = rule
    run.restore(run.machine.outputs)
    assert (run.machine.outputs / "w").read_bytes() == CONTENT
    assert set(filter(None, map(large_range, store.gate.seen))) == {(0, 7), (8, 15), (16, 23), (24, 27)}


def test_a_damaged_byte_is_never_restored(run: Run, store: Store) -> None:
    def rule(asked, forward):
        reply = forward()
        if large_range(asked) == (8, 15):
            reply.body = reply.body[:-1] + bytes([reply.body[-1] ^ 1])
        return reply

    store.gate.rule = rule
    assert "does not match its hash" in run.restore(run.machine.outputs, code=1)
    assert not (run.machine.outputs / "w").exists()


@pytest.mark.slow
def test_an_outage_costs_no_chunk_that_has_arrived(run: Run, store: Store) -> None:
    """The outage outlasts the agent's retries, so the restore repeats its request."""
    began: list[float] = []

    def rule(asked, forward):
        if large_range(asked) != (8, 15):
            return forward()
        began.append(time.monotonic())
        return error(502, "BadGateway") if began[-1] < began[0] + RETRY_SECONDS + 2 else forward()

    store.gate.rule = rule
    assert run.machine.run("solo", *AGAIN, "--to", run.url) == 0
    assert "waiting up to 120 s" in run.machine.said()
    assert (run.machine.outputs / "w").read_bytes() == CONTENT
    answered = [large_range(asked) for asked in store.gate.seen if asked.status]
    assert sorted(filter(None, answered)) == [(0, 7), (8, 15), (16, 23), (24, 27)]


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_killed_restore_downloads_only_its_holes_unless_a_crash_has_damaged_the_rest(
    run: Run, store: Store, is_damaged: bool
) -> None:
    machine, killed = run.machine, threading.Event()

    def rule(asked, forward):
        if large_range(asked) == (8, 15):
            killed.wait(120)
        return forward()

    def unfinished() -> Path | None:
        written = CONTENT[: 8 * MIB] + bytes(8 * MIB) + CONTENT[16 * MIB :]
        files = filter(Path.is_file, machine.outputs.glob(".spore-restore/**"))
        return next((path for path in files if path.read_bytes() == written), None)

    store.gate.rule = rule
    machine.start("solo", *AGAIN, "--to", run.url)
    machine.until(unfinished, "only the second range is missing")
    machine.kill()
    killed.set()
    if is_damaged:
        with unfinished().open("r+b") as file:
            file.write(b"damage")
    store.gate.reset()
    assert machine.run("solo", *AGAIN, "--to", run.url) == 0, machine.said()
    assert (machine.outputs / "w").read_bytes() == CONTENT
    holes, everything = {(8, 15), (20, 21), (27, 27)}, {(0, 7), (8, 15), (16, 23), (24, 27)}
    assert set(filter(None, map(large_range, store.gate.seen))) == holes | (everything if is_damaged else set())
