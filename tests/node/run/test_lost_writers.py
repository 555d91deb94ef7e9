"""Tests the kill monitor on hosts that lack optional features. Each test drives it by hand, to avoid races."""

import errno
import os
import pickle
import subprocess
from types import SimpleNamespace

import pytest

from node.base.host import inotify, process_status
from node.run.command import kills
from node.saves.unclosed import Mark, UnclosedFiles

SAVE = "state.chk"


class Launcher:
    """A shell that has reaped each of its writers before the monitor sees the close."""

    def __init__(self, folder, shell):
        self.folder = folder
        self.shell = shell
        self.monitor = kills.KillMonitor(folder, ())
        self.monitor.add_child(shell.pid)

    def ask(self, line):
        self.shell.stdin.write(f"{line}\n".encode())
        self.shell.stdout.readline()
        self.monitor.wait(0)
        self.monitor._survey_processes()

    def save(self, size, ending, name=SAVE):
        self.ask(f"sh -c 'exec 3>{name}; printf %{size}s x >&3; echo; read go; {ending}'; echo")
        self.ask("go")

    def save_and_stay(self, size):
        self.ask(f"exec 3>{SAVE}; printf %{size}s x >&3; echo")
        self.ask("exec 3>&-; echo")

    def marks(self):
        return UnclosedFiles.read(str(self.folder)).marks


def no_inotify():
    raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))


@pytest.fixture(params=["Linux 5.4", "no pidfds", "no inotify"])
def launcher(request, tmp_path, monkeypatch):
    monkeypatch.setattr(process_status, "PIDFD_GET_INFO", 0)
    monkeypatch.setattr(kills, "PAUSE_SECONDS", 3600)
    if request.param == "no pidfds":
        monkeypatch.setattr(kills, "open_pidfd", lambda pid: -1)
    if request.param == "no inotify":
        monkeypatch.setattr(inotify, "Inotify", no_inotify)
    loop = ["sh", "-c", 'while read -r line; do eval "$line"; done']
    with subprocess.Popen(loop, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as shell:
        yield Launcher(tmp_path, shell)


@pytest.mark.parametrize(("code", "mark"), [(1, Mark.SUSPECT), (0, None), (99, Mark.ORDINARY)])
def test_a_killed_save_is_in_doubt_each_time(launcher, code, mark):
    for _ in range(2):
        launcher.save_and_stay(900)
        assert not launcher.marks()
        launcher.save(899, "kill -9 $$")
        assert launcher.marks() == {SAVE: Mark.SUSPECT}
    launcher.monitor.finish(code == 0, code)
    assert launcher.marks().get(SAVE) is mark


def test_the_saves_of_a_helper_count_until_the_command_crashes(launcher):
    for step in (1, 2):
        launcher.save(900 + step, "exit", f"state_{step}.chk")
    assert launcher.marks() == {"state_1.chk": Mark.SUSPECT, "state_2.chk": Mark.ORDINARY}
    launcher.monitor.finish(False, 1)
    assert launcher.marks()["state_2.chk"] is Mark.SUSPECT


def test_a_helper_makes_progress_after_its_saves_have_shrunk(launcher):
    for size in (9000, 2000, 1990):
        launcher.save(size, "exit")
    assert launcher.marks() == {SAVE: Mark.ORDINARY}


def test_the_first_save_of_a_helper_counts_once_the_command_has_outlived_it(launcher, monkeypatch):
    monkeypatch.setattr(kills, "PAUSE_SECONDS", 0)
    launcher.save(900, "exit")
    launcher.monitor.wait(0)
    assert launcher.marks() == {SAVE: Mark.UNWOUND}


def test_a_kill_that_was_seen_before_the_close_is_certain(launcher, monkeypatch):
    launcher.ask(f"sh -c 'exec 3>{SAVE}; printf x >&3; echo; read go'; echo")
    with monkeypatch.context() as dying:
        dying.setattr(kills, "exit_status", lambda pid, pidfd: 9)
        launcher.monitor.wait(0)
    launcher.ask("go")
    launcher.monitor.finish(True, 0)
    assert SAVE in UnclosedFiles.read(str(launcher.folder)).mtimes_ns


def test_a_format_that_is_cut_off_proves_the_kill(launcher):
    (launcher.folder / "half").write_bytes(pickle.dumps([1] * 99)[:50])
    launcher.ask("sh -c 'exec 3>model.pkl; cat half >&3; echo; read go'; echo")
    launcher.ask("go")
    launcher.monitor.finish(True, 0)
    assert "model.pkl" in UnclosedFiles.read(str(launcher.folder)).mtimes_ns


def test_a_save_of_the_usual_size_counts(launcher):
    launcher.save_and_stay(900)
    launcher.save(900, "exit")
    launcher.monitor.finish(False, 1)
    assert launcher.marks() == {SAVE: Mark.UNWOUND}


def test_a_write_between_two_surveys_is_found_after_a_crash(launcher):
    launcher.ask("echo x > a; echo")
    launcher.monitor.finish(False, 1)
    assert launcher.marks() == {"a": Mark.UNWOUND}


@pytest.mark.parametrize("event_at", [0.0, 0.04, 0.15])
def test_a_costly_check_delays_the_next_one_only_briefly(tmp_path, monkeypatch, event_at):
    monitor = kills.KillMonitor(tmp_path, ())
    monitor._next_read_at = 10.0
    passed = []

    def poll(timeout_ms):
        passed.append(event_at if timeout_ms else 0.0)
        return []

    poller = SimpleNamespace(register=lambda *_: None, poll=poll)
    with monkeypatch.context() as patch:
        patch.setattr(kills, "select", SimpleNamespace(poll=lambda: poller, POLLIN=1))
        patch.setattr(kills, "time", SimpleNamespace(monotonic=lambda: sum(passed), sleep=passed.append))
        monitor._await_events(0.2, (), -1)
    monitor.finish(True, 0)
    assert sum(passed) == pytest.approx(max(event_at, 0.05))


@pytest.mark.parametrize(("code", "unclosed"), [(137, {SAVE}), (3, set())])
def test_a_shell_reports_the_kill_of_a_writer_that_was_never_seen(tmp_path, monkeypatch, code, unclosed):
    monkeypatch.setattr("node.run.command.written_files.RELAY_SECONDS", 3600)
    monitor = kills.KillMonitor(tmp_path, ())
    script = f"printf whole >earlier.chk; printf half >{SAVE}; exit {code}"
    with subprocess.Popen(["sh", "-c", script], cwd=tmp_path) as shell:
        monitor.add_child(shell.pid)
        os.waitid(os.P_PID, shell.pid, os.WEXITED | os.WNOWAIT)
        monitor.wait(0)
        assert set(UnclosedFiles.read(str(tmp_path)).mtimes_ns) == unclosed
    monitor.finish(False, code)
