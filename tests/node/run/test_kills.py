"""Tests which files `spore run` records as unclosed, with real processes and signals."""

import pickle
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from node.base.host.process_status import keeps_exit_status
from node.run.command.written_files import WrittenFiles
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
    "succeeded after a worker's death": (
        ["sh", "-c", '"$@"; sleep 0.1', "sh", *python("f = begin('a'); time.sleep(0.3); die()")],
        set(),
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
            "time.sleep(0.5); os.kill(worker, 15); time.sleep(0.3)"
        ),
        set(),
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


@pytest.mark.parametrize(
    ("name", "open_seconds", "is_continuous"),
    [("frames.nc", 60, True), ("model_run.nc", 60, False), ("model_run.nc", 3600, True), ("model.pt", 3600, False)],
)
def test_a_file_that_stays_open_becomes_continuous(tmp_path: Path, name: str, open_seconds: int, is_continuous: bool):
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
