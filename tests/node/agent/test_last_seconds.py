"""A process whose time is over: it counts from the signal, goes before others, and names what is not safe."""

import os
import subprocess
import sys
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from node import daemon
from protocol.effects import Report
from tests.support.cores import Bench

THREADS = """
import os, threading
from node.host.priority import go_first
over = threading.Event()
threading.Thread(target=over.wait).start()
go_first()
print({os.getpriority(os.PRIO_PROCESS, int(thread)) for thread in os.listdir("/proc/self/task")})
over.set()
"""


class Ended(Exception):
    """Stands for the end of the process."""


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The real one around a core with an artifact that nobody else has; its loop never gets to do anything."""

    def end(code: int) -> None:
        raise Ended(code)

    monkeypatch.setattr(os, "_exit", end)
    monkeypatch.setattr(daemon, "go_first", lambda: None)
    alpha = Bench().boot()
    alpha.done(alpha.put("npz/training/only", 1))
    made = daemon._Process.__new__(daemon._Process)
    said: list[Report] = []
    fleet = SimpleNamespace(flush_seconds=lambda node: 1_000.0)
    made.agent = SimpleNamespace(core=alpha.core, node="alpha", fleet=fleet, store_trouble=lambda: "")
    made.agent.store = SimpleNamespace(root="files")
    made.agent.external = SimpleNamespace(buckets=SimpleNamespace(each={}, having=lambda record: []))
    made.last, made.restarts = daemon.LastFlush(made.agent), daemon.Restarts.inherited({})
    made.announced = SimpleNamespace(ending=SimpleNamespace(budget_seconds=lambda seconds: seconds))  # type: ignore[assignment]
    made.report, made.told, made.over_at, made.signalled_at = said.append, False, 0.0, None
    made.stopping = SimpleNamespace(is_set=lambda: False, set=lambda: None)  # type: ignore[assignment]
    before = set(threading.enumerate())
    yield made, said
    for thread in set(threading.enumerate()) - before:
        if isinstance(thread, threading.Timer):  # it would end the process of the tests when its time is over
            thread.cancel()
            thread.join()


def test_the_time_runs_from_the_signal_though_the_loop_has_no_time_for_it(process: Any) -> None:
    made, _ = process
    waiting: list[Any] = []
    made._signalled(SimpleNamespace(call_soon_threadsafe=waiting.append))
    over_at = made.over_at
    assert over_at > 0
    for act in waiting:
        act()
    assert made.over_at == over_at


def test_a_process_that_could_not_end_by_itself_names_what_is_not_safe(process: Any) -> None:
    made, said = process
    with pytest.raises(Ended) as ended:
        made._time_is_over()
    assert ended.value.args == (daemon.EXIT_UNSAFE,)
    unchecked, artifact = [report.message for report in said if report.event == "unsafe"]
    assert ("not checked in time" in unchecked, "npz/training/only" in artifact) == (True, True)


def test_a_process_whose_core_is_at_work_when_its_time_is_over_ends_all_the_same(process: Any) -> None:
    made, _ = process
    backlog = made.agent.core.backlog

    class Changing(dict[Any, Any]):
        """What the loop has settled and opened while another thread looks at it."""

        def values(self) -> Any:
            for pending in super().values():
                self[object()] = pending
                yield pending

    backlog.open = Changing(backlog.open)
    with pytest.raises(Ended) as ended:
        made._time_is_over()
    assert ended.value.args == (daemon.EXIT_UNSAFE,)


@pytest.mark.skipif(not sys.platform.startswith("linux") or os.geteuid() != 0, reason="needs the right to do so")
def test_every_thread_of_a_process_that_must_go_comes_before_others() -> None:
    done = subprocess.run([sys.executable, "-c", THREADS], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "{-10}"
