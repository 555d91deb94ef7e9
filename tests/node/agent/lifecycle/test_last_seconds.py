"""At shutdown the grace period starts at the signal, the agent raises its priority, and it logs unsafe artifacts."""

import os
import subprocess
import sys
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from node.agent import daemon
from protocol.effects import Exit, Report
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.core.cores import Bench

THREADS = """
import os, sys, threading
from node.base.host.priority import raise_priority
over = threading.Event()
threading.Thread(target=over.wait).start()
raise_priority(sys.argv[1] == "supervised")
print({os.getpriority(os.PRIO_PROCESS, int(thread)) for thread in os.listdir("/proc/self/task")})
if os.path.exists("/proc/self/autogroup"):
    print(open("/proc/self/autogroup").read().split()[-1])
over.set()
"""


class Ended(Exception):
    """Raised in place of the exit of the process."""


@pytest.fixture
def process(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A real `_Process` whose core has one unreplicated artifact, and whose event loop never runs."""

    def end(code: int) -> None:
        raise Ended(code)

    monkeypatch.setattr(os, "_exit", end)
    monkeypatch.setattr(daemon, "raise_priority", lambda supervised: None)
    alpha = Bench().boot()
    alpha.done(alpha.put("npz/training/only", 1))
    made = daemon._Process.__new__(daemon._Process)
    said: list[Report] = []
    fleet = SimpleNamespace(flush_seconds=lambda node: 1_000.0)
    made.agent = SimpleNamespace(core=alpha.core, node="alpha", fleet=fleet, store_trouble=lambda: "")
    made.agent.store = SimpleNamespace(root="files")
    made.agent.external = SimpleNamespace(buckets=SimpleNamespace(each={}, having=lambda record: []))
    made.last, made.restarts = (
        daemon.FinalFlush(made.agent, daemon.WorkerNotice({}, print)),
        daemon.Restarts.inherited({}),
    )
    made.preemption = SimpleNamespace(budget_seconds=lambda: 1_000.0)  # type: ignore[assignment]
    made.report, made.told, made.over_at, made.signalled_at = said.append, False, 0.0, None
    made.telling = threading.RLock()
    made.stopping = SimpleNamespace(is_set=lambda: False, set=lambda: None)  # type: ignore[assignment]
    before = set(threading.enumerate())
    yield made, said
    for thread in set(threading.enumerate()) - before:
        if isinstance(thread, threading.Timer):  # it would exit the test process
            thread.cancel()
            thread.join()


def test_the_grace_period_starts_at_the_signal_even_if_the_loop_is_busy(process: Any) -> None:
    made, _ = process
    waiting: list[Any] = []
    made._signalled(SimpleNamespace(call_soon_threadsafe=waiting.append))
    over_at = made.over_at
    assert over_at > 0
    for act in waiting:
        act()
    assert made.over_at == over_at


def test_a_forced_exit_logs_the_unsafe_artifacts(process: Any) -> None:
    made, said = process
    with pytest.raises(Ended) as ended:
        made._time_is_over()
    assert ended.value.args == (daemon.EXIT_UNSAFE,)
    unchecked, artifact = [report.message for report in said if report.event == "unsafe"]
    assert ("not checked in time" in unchecked, "npz/training/only" in artifact) == (True, True)


def test_a_forced_exit_lets_the_event_loop_finish_its_log(process: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    made, said = process
    logged_at_exit: list[int] = []
    monkeypatch.setattr(daemon, "TELL_SECONDS", GENEROUS_SECONDS)
    monkeypatch.setattr(os, "_exit", lambda code: logged_at_exit.append(len(said)))
    timer = threading.Thread(target=made._time_is_over)

    def report(line: Report) -> None:
        if not said:
            timer.start()
            timer.join(0.05)  # an exit that does not wait happens now
        said.append(line)

    made.report = report
    made._tell(Exit(tuple(pending.record for pending in made.agent.core.backlog.own_open())), made.last.verdict())
    timer.join()
    assert logged_at_exit == [len(said)] == [2]


def test_a_forced_exit_succeeds_while_the_core_changes_concurrently(process: Any) -> None:
    made, _ = process
    backlog = made.agent.core.backlog

    class Changing(dict[Any, Any]):
        """A backlog that the event loop changes while another thread iterates over it."""

        def values(self) -> Any:
            for pending in super().values():
                self[object()] = pending
                yield pending

    backlog.open = Changing(backlog.open)
    with pytest.raises(Ended) as ended:
        made._time_is_over()
    assert ended.value.args == (daemon.EXIT_UNSAFE,)


@pytest.mark.main
@pytest.mark.system
@pytest.mark.skipif(not sys.platform.startswith("linux") or os.geteuid() != 0, reason="needs the right to do so")
@pytest.mark.parametrize(("role", "session_nice"), [("leader", "-10"), ("supervised", "-10"), ("in a shell", "0")])
def test_shutdown_raises_the_priority_of_every_thread_and_of_its_own_session_only(role, session_nice) -> None:
    parent = () if role == "leader" else ("sh", "-c", '"$@"; exit', "sh")
    said = subprocess.check_output([*parent, sys.executable, "-c", THREADS, role], text=True, start_new_session=True)
    assert said.split() == (["{-10}", session_nice] if os.path.exists("/proc/self/autogroup") else ["{-10}"])
