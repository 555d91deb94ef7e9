"""Tests which files `spore run` records as unclosed, with real processes and signals."""

import pickle
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from node.base.host.process_status import keeps_exit_status
from node.run.command.kills import PROCESSES_MAX, KillMonitor
from node.run.command.writes import FOLDERS_MAX
from node.run.command.written_files import FILES_MAX, WrittenFiles
from node.saves.unclosed import Mark, UnclosedFiles
from tests.support.paths import ROOT

SUPERVISE = """
import pathlib, sys
from node.run.command.supervisor import Supervisor
Supervisor(None, print, [pathlib.Path.cwd()]).run(sys.argv[1:], {"PATH": "/usr/bin:/bin"}, lambda: None)
"""
PRELUDE = """
import os, pickle, signal, sqlite3, sys, time
def begin(name, content=b"half", mode="wb"):
    file = open(name, mode, 0)
    file.write(content)
    return file
def stop():
    os.kill(os.getppid(), signal.SIGTERM)
    time.sleep(60)
def raise_again():
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.kill(os.getpid(), signal.SIGTERM)
def die():
    os.kill(os.getpid(), signal.SIGKILL)
"""


def python(script: str) -> list[str]:
    return [sys.executable, "-S", "-c", PRELUDE + script]


def half_save() -> bytes:
    """Return a cut-off save. It needs a known format where the kernel may lose its writer's status."""
    with suppress(OSError):
        if keeps_exit_status():
            return b"half"
    return pickle.dumps([1] * 99)[:50]


CASES = {
    "killed at once": (python("f = begin('a'); die()"), {"a"}),
    "terminated": (python("os.mkdir('d'); time.sleep(0.3); f = begin('d/a'); stop()"), {"d/a"}),
    "killed below a shell": (
        ["sh", "-c", '"$@"; exit $?', "sh", *python("f = begin('a'); time.sleep(0.3); die()")],
        {"a"},
    ),
    # The paused supervisor reads both files' events at once. A kill between its read and its check may count for `a`.
    "closed before the next file": (
        ["sh", "-c", "kill -STOP $PPID; echo x > a; exec 3> b; echo x >&3; kill -CONT $PPID; kill -9 $$"],
        {"b"},
    ),
    "closed before a failure": (["sh", "-c", "echo x > a; exit 1"], set()),
    "saved by a handler": (
        python("signal.signal(15, lambda *_: (begin('a').close(), os._exit(143))); stop()"),
        set(),
    ),
    "saved by a handler that raises the signal again": (
        python("signal.signal(15, lambda *_: (begin('a').close(), raise_again())); stop()"),
        set(),
    ),
    "cut off by an exception": (python("begin('a', pickle.dumps([1] * 99)[:50]).close(); sys.exit(1)"), {"a"}),
    "usable although open": (
        python(
            "db = sqlite3.connect('db'); db.execute('CREATE TABLE t(x)')\n"
            "files = begin('a.log'), begin('stdout'), begin('p', pickle.dumps([1])), begin('rows', b'{}\\n{')\n"
            "appended, half = begin('b', mode='ab'), begin('half'); stop()"
        ),
        {"half"},
    ),
    "killed in a script that succeeds": (
        ["sh", "-c", '"$@"; sleep 0.1', "sh", *python(f"f = begin('a', {half_save()!r}); time.sleep(1); die()")],
        {"a"},
    ),
    "a save killed in a pipeline that succeeds": (
        ["sh", "-c", '"$@" | cat', "sh", *python(f"f = begin('model.ckpt', {half_save()!r}); time.sleep(1); die()")],
        {"model.ckpt"},
    ),
    "a save that a killed worker had only inherited": (
        python(
            "f = begin('model.ckpt'); worker = os.fork() or time.sleep(60)\n"
            "time.sleep(0.5); f.close(); os.kill(worker, 9); time.sleep(0.3)"
        ),
        set(),
    ),
    "a save whose writer the command terminated afterwards": (
        python(
            "worker = os.fork() or (begin('model.ckpt'), time.sleep(60))\n"
            "time.sleep(1); os.kill(worker, 15); time.sleep(0.3)"
        ),
        {"model.ckpt"},
    ),
    "binary after a line of JSON": (python("f = begin('a', b'{}\\n\\0\\1'); die()"), {"a"}),
    "open across a save": (python("f = begin('step5.xtc'); begin('md.cpt').close(); time.sleep(0.3); stop()"), set()),
    "open across the file of another rank": (
        python("f = begin('model_a.chk'); begin('model_b.chk').close(); time.sleep(0.3); stop()"),
        {"model_a.chk"},
    ),
    "a save that is open across a report": (
        python("f = begin('state.chk'); begin('status.json').close(); time.sleep(0.3); stop()"),
        {"state.chk"},
    ),
    "rewritten after it seemed to grow": (
        python("for n in 600, 700: begin('a', b'x' * n).close(); time.sleep(0.5)\nf = begin('a'); stop()"),
        {"a"},
    ),
    "mapped": (python("import mmap; f = begin('state.dat', mode='w+b'); m = mmap.mmap(f.fileno(), 0); stop()"), set()),
}


def record_of(folder: Path, command: list[str]) -> UnclosedFiles:
    supervisor = [sys.executable, "-c", SUPERVISE, *command]
    subprocess.run(
        supervisor, cwd=folder, env={"PYTHONPATH": str(ROOT)}, check=True, timeout=120, start_new_session=True
    )
    return UnclosedFiles.read(str(folder))


@pytest.mark.costly
@pytest.mark.parametrize("case", CASES)
def test_a_file_is_unclosed_if_a_kill_closed_it(tmp_path: Path, case: str) -> None:
    command, unclosed = CASES[case]
    assert set(record_of(tmp_path, command).mtimes_ns) == unclosed


# The supervisor is paused, so that it finds many directories or events at once, as on a machine with busy ranks.
PAUSED = "os.kill(supervisor, signal.SIGSTOP)\n{}\nos.kill(supervisor, signal.SIGCONT)\n"
QUEUED_EVENTS_MAX = "int(open('/proc/sys/fs/inotify/max_queued_events').read())"
LARGE_JOBS = {
    "a writer below hundreds of loader workers": (
        f"workers = [os.posix_spawn('/bin/sleep', ['sleep', '60'], {{}}) for _ in range({PROCESSES_MAX})]\n"
        "writer = os.fork() or (f := begin('model.chk'), time.sleep(2), die())\n"
        "os.waitid(os.P_PID, writer, os.WEXITED | os.WNOWAIT); time.sleep(0.5)\n"
        "for worker in workers: os.kill(worker, 9); os.waitpid(worker, 0)\n"
        "sys.exit(1)",
        {"model.chk"},
    ),
    "a directory for each of 512 ranks": (
        PAUSED.format("for rank in range(512): os.makedirs(f'step-1/{rank}')")
        + "time.sleep(0.5); files = [begin(f'step-1/{rank}/model.chk') for rank in range(512)]; stop()",
        {f"step-1/{rank}/model.chk" for rank in range(512)},
    ),
    "thousands of closed shards": (
        f"for rank in range({2 * FILES_MAX + 50}): begin(f'model-{{rank}}.chk').close()\n"
        "time.sleep(1); f = begin('model-last.chk'); stop()",
        {"model-last.chk"},
    ),
    "more writes than the kernel queues events for": (
        "if not os.fork():\n"
        "    files = begin('model-0.chk'), begin('model-1.chk'); time.sleep(1); os.kill(supervisor, signal.SIGSTOP)\n"
        f"    for _ in range({QUEUED_EVENTS_MAX}): files[0].write(b'x'), files[1].write(b'x')\n"
        "    die()\n"
        "os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT); os.kill(supervisor, signal.SIGCONT)\n"
        "time.sleep(1); sys.exit(1)",
        {"model-0.chk", "model-1.chk"},
    ),
}


@pytest.mark.costly
@pytest.mark.parametrize("case", LARGE_JOBS)
def test_a_kill_is_noticed_beyond_the_limits_on_processes_files_and_events(tmp_path: Path, case: str) -> None:
    script, unclosed = LARGE_JOBS[case]
    assert set(record_of(tmp_path, python(f"supervisor = os.getppid()\n{script}")).mtimes_ns) == unclosed


TAKING_TURNS = """
supervisor, workers = os.getppid(), []
for number in range(8):
    workers.append(os.fork() or (f := begin(f"{number}.chk"), time.sleep(0.2), f.close(), time.sleep(60)))
    time.sleep(0.25)
links = [os.path.realpath(f"/proc/{supervisor}/fd/{fd}") for fd in os.listdir(f"/proc/{supervisor}/fd")]
print(sum("pidfd" in link for link in links))
for worker in workers:
    os.kill(worker, signal.SIGKILL)
"""


@pytest.mark.costly
def test_workers_that_write_in_turn_do_not_use_up_the_descriptors(tmp_path: Path) -> None:
    limited = f"from node.run.command import kills; kills.PROCESSES_MAX = 2{SUPERVISE}"
    command = [sys.executable, "-c", limited, *python(TAKING_TURNS)]
    pidfds = int(subprocess.check_output(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}))
    assert pidfds <= 4  # the limit, the command itself, and a worker whose close has not been surveyed


@pytest.mark.costly
def test_a_kill_is_noticed_in_a_directory_that_more_kept_checkpoints_than_watches_precede(tmp_path: Path) -> None:
    for step in range(FOLDERS_MAX // 2):
        (tmp_path / f"step-{step}").mkdir()
    (tmp_path / "last/actor").mkdir(parents=True)
    script = "begin('last/actor/config').close(); f = begin('last/actor/model.chk'); stop()"
    assert set(record_of(tmp_path, python(script)).mtimes_ns) == {"last/actor/model.chk"}


@pytest.mark.costly
@pytest.mark.parametrize(
    ("ending", "marks"),
    [
        ("begin('b').close(); sys.exit(1)", {"a": Mark.LAST, "b": Mark.UNWOUND}),
        ("os.rename('a', 'b'); sys.exit(1)", {"b": Mark.LAST}),
        ("stop()", {"a": Mark.LAST}),
        ("sys.exit(99)", {}),
    ],
)
def test_only_the_last_file_before_an_exception_may_be_cut_off(tmp_path: Path, ending: str, marks: dict) -> None:
    assert record_of(tmp_path, python(f"begin('a').close(); time.sleep(0.3); {ending}")).marks == marks


@pytest.mark.costly
@pytest.mark.parametrize(
    ("script", "ending", "marks"),
    [
        ('"$@"; echo done', "die()", {"a": Mark.LAST}),
        ('"$@" | cat; exit 3', "sys.exit(1)", {"a": Mark.UNWOUND}),
        ('sleep 60 & "$@"; sleep 0.5; kill -9 $!; sleep 0.2', "sys.exit(0)", {}),
    ],
)
def test_a_script_does_not_hide_the_abort_of_its_trainer(tmp_path: Path, script: str, ending: str, marks: dict) -> None:
    trainer = python(f"begin('a').close(); time.sleep(3); {ending}")  # a busy machine surveys it late
    expected = marks if half_save() == b"half" else {}  # otherwise the kernel may lose the trainer's status
    found = record_of(tmp_path, ["sh", "-c", script, "sh", *trainer]).marks
    assert expected.items() <= found.items() <= marks.items()


def marks_after(folder: Path, names: list[str], code: int, quiet_seconds: float = 0.0) -> dict[str, Mark]:
    """Write files in this process, and end the monitor as if its command had done so."""
    monitor = KillMonitor(folder, ())
    for name in names:
        (folder / name).write_bytes(b"state")
        monitor._record_killed_writes(())
    for write in monitor._files.closed.values():
        write.closed_at -= quiet_seconds
    monitor.finish(code == 0, code)
    return UnclosedFiles.read(str(folder)).marks


@pytest.mark.parametrize(("one", "other"), [("last.pkl", "best.pkl"), ("dqn_{}.bin", "xqzvkwp.json")])
@pytest.mark.parametrize(("order", "is_marked"), [("12112", False), ("12121", True), ("112121212121", True)])
def test_a_file_that_was_recently_saved_alone_awaits_no_other(tmp_path, one, other, order, is_marked) -> None:
    names = [one.format(step) if kind == "1" else other for step, kind in enumerate(order.removesuffix("2"))]
    assert (names[-1] in marks_after(tmp_path, names, 1)) == is_marked


@pytest.mark.parametrize("words", [("model", "optimizer", "best"), ("dqn", "xqzvkwp", "hjtrbnc")])
@pytest.mark.parametrize(
    ("bursts", "is_marked"), [("01 01 012 01", False), ("01 01 012 0", True), ("0 1 0 1 0", True), ("1 01 01 0", True)]
)
def test_a_save_that_was_recently_whole_with_these_files_awaits_no_other(tmp_path, words, bursts, is_marked) -> None:
    monitor = KillMonitor(tmp_path, ())
    for step, burst in enumerate(bursts.split()):
        for write in monitor._files.closed.values():
            write.closed_at -= 60
        names = (f"{words[0]}_{step}.bin", f"{words[1]}.bin", f"{words[2]}.bin")
        for kind in burst:
            (tmp_path / names[int(kind)]).write_bytes(b"state")
            monitor._record_killed_writes(())
    monitor.finish(False, 1)
    assert (names[int(bursts[-1])] in UnclosedFiles.read(str(tmp_path)).marks) == is_marked


@pytest.mark.parametrize("name", ["model.pkl", "xqzvkwp.pkl"])
@pytest.mark.parametrize(
    ("code", "quiet_seconds", "is_unclosed"), [(143, 1, True), (143, 60, False), (1, 60, True), (1, 3600, False)]
)
def test_a_format_check_counts_only_shortly_before_an_abort(tmp_path, name, code, quiet_seconds, is_unclosed) -> None:
    monitor = KillMonitor(tmp_path, ())
    (tmp_path / name).write_bytes(pickle.dumps([1] * 99)[:50])
    monitor._record_killed_writes(())
    monitor._files.closed[name].closed_at -= quiet_seconds
    if code == 143:
        monitor.before_stop()
    monitor.finish(False, code)
    assert (name in UnclosedFiles.read(str(tmp_path)).mtimes_ns) == is_unclosed


def test_the_time_between_the_last_write_and_an_abort_is_recorded(tmp_path: Path) -> None:
    assert marks_after(tmp_path, ["a.bin"], 137, quiet_seconds=60) == {"a.bin": Mark.PAUSED}
    record = UnclosedFiles.read(str(tmp_path))
    assert [record.was_aborted_after("a.bin", seconds) for seconds in (30, 600)] == [False, True]


def test_a_write_on_a_full_disk_is_in_doubt_after_a_success(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.run.command.kills.FULL_DISK_BYTES", 1 << 80)
    assert marks_after(tmp_path, ["a.bin"], 0) == {"a.bin": Mark.UNWOUND}


@pytest.mark.parametrize("name", ["model.bin", "results.bin"])
@pytest.mark.parametrize(
    ("content", "is_logging", "is_continuous"), [(b"\0", False, False), (b"\0", True, True), (b"0.5\n", False, True)]
)
def test_a_slowly_growing_file_is_continuous_if_the_program_is_at_work(
    tmp_path: Path, name: str, content: bytes, is_logging: bool, is_continuous: bool
) -> None:
    files = WrittenFiles(str(tmp_path), ())
    (tmp_path / name).write_bytes(content)
    for _ in range(5):
        files.record_write(name, is_creation=False, suspects={})
        if is_logging:
            files.record_report()
    files.open[name].opened_at -= 5
    files.record_write(name, is_creation=False, suspects={})
    assert files.is_continuous(files.open[name]) == is_continuous


@pytest.mark.parametrize("word", ["frames", "model"])
@pytest.mark.parametrize(
    ("ending", "open_seconds", "is_continuous"),
    [(".nc", 60, True), (".pkl", 60, False), (".pkl", 3600, True), (".pt", 3600, False)],
)
def test_a_file_that_stays_open_becomes_continuous(
    tmp_path: Path, word: str, ending: str, open_seconds: int, is_continuous: bool
) -> None:
    name = word + ending
    files = WrittenFiles(str(tmp_path), ())
    files.record_write(name, is_creation=False, suspects={})
    files.open[name].opened_at -= open_seconds
    assert files.is_continuous(files.open[name]) == is_continuous


RECORDED = """
import pathlib, sys
from node.run.command.supervisor import Supervisor
from node.saves import attempts
attempts.TOUCH_SECONDS = 3600
folder = pathlib.Path.cwd()
supervisor = Supervisor(None, print, [folder])
with attempts.recording(folder.parent, "run", folder) as supervisor.on_wake:
    supervisor.run(["/bin/sh", "-c", "sleep 0.1; echo 1 >step-1.pt; sleep 0.1"], {"PATH": "/bin"}, lambda: None)
    attempt = attempts.last_attempt(folder.parent, "run", folder)
    print(attempt.covers(attempts.write_of((folder / "step-1.pt").stat())))
"""


@pytest.mark.costly
def test_the_record_of_an_attempt_covers_its_writes_before_it_ends(tmp_path: Path) -> None:
    (tmp_path / "outputs").mkdir()
    command = [sys.executable, "-c", RECORDED]
    assert subprocess.check_output(command, cwd=tmp_path / "outputs", env={"PYTHONPATH": str(ROOT)}) == b"True\n"
