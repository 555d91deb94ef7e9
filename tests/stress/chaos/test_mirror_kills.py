"""Kills each process of a mirror with SIGKILL while files are saved and a reader checks the destination."""

import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

import psutil
import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, process_id, running
from tests.support.components.mirrors import live, until_equal, workspace, write
from tests.support.lengths import scaled

pytestmark = [pytest.mark.system, pytest.mark.release("kills")]

SIZES = {f"d{number % 3}/f{number}": 400_000 if number < 2 else 8 * number for number in range(20)}
VICTIMS = ["mirror", "far end"] * 4 + ["near", "far"]  # agents are killed less often, because a restart takes a second


def content(path: str, version: int) -> bytes:
    return version.to_bytes(8) * (SIZES[path] // 8 + version % 2)


class WriterAndReader:
    """A writer that saves new versions in place or by rename, and an independent reader that checks the destination."""

    def __init__(self, here: Path, there: Path) -> None:
        self.here, self.there, self.random = here, there, Random(1)
        self.version, self.seen, self.over = 0, dict.fromkeys(SIZES, 0), threading.Event()

    def save(self) -> None:
        self.version += 1
        for path in self.random.sample(sorted(SIZES), 4):
            temp_file = self.random.choice([path, f"{path}.tmp"])
            write(self.here, {temp_file: content(path, self.version)})
            os.rename(self.here / temp_file, self.here / path)

    def check(self) -> None:
        for path in SIZES:
            found = (self.there / path).read_bytes()
            version = int.from_bytes(found[:8])
            whole = found == content(path, version)
            assert whole, f"{path} is half written: {len(found)} bytes"
            assert version >= self.seen[path], f"{path} has become older"
            self.seen[path] = version

    def keep(self, work: Callable[[], None]) -> None:
        while not self.over.wait(0.01):
            work()


@pytest.mark.processes
@pytest.mark.parametrize(
    "kills", [10, pytest.param(scaled(1000), id="long", marks=[pytest.mark.soak, pytest.mark.timeout(7200)])]
)
def test_no_file_is_partly_written_or_rolled_back_and_all_edits_arrive(tmp_path: Path, kills: int) -> None:
    here, random, killed = write(tmp_path, {path: content(path, 0) for path in SIZES}), Random(2), Counter()
    with running({"near": {}, "far": {}}) as fleet, ExitStack() as stack, ThreadPoolExecutor(2) as threads:
        arguments = (fleet, "near", f"{here}/", "far:p", "--debounce", 0.005, "--debounce-max", 0.01)
        mirror, both = stack.enter_context(live(*arguments)), WriterAndReader(here, workspace(fleet, "far") / "p")
        until_equal(fleet, here, both.there)
        works = [threads.submit(both.keep, work) for work in (both.save, both.check)]
        try:
            while killed.total() < kills and not any(work.done() for work in works):
                fleet.until(
                    lambda since=both.version: max(both.seen.values()) > since or works[1].done(),
                    "it goes on",
                    GENEROUS_SECONDS,
                )
                time.sleep(random.random() / 20)
                victim = VICTIMS[killed.total() % len(VICTIMS)]
                if victim == "mirror":
                    mirror.kill()
                    stack.close()
                    mirror = stack.enter_context(live(*arguments))
                elif victim == "far end":
                    far = psutil.Process(process_id(fleet, "far"))
                    for end in fleet.until(far.children, "the remote endpoint is running", GENEROUS_SECONDS):
                        with suppress(psutil.NoSuchProcess):
                            end.kill()
                else:
                    fleet.kill(victim)
                    fleet.start(victim)
                killed[victim] += 1
        finally:
            both.over.set()
        for work in works:
            work.result()
        until_equal(fleet, here, both.there)  # no kill left a false conflict or a temp file
        print(killed, both.version, "bursts saved")
