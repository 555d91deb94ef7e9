"""Tests the supervisor of `spore run` with real processes, signals and terminals, but without an agent."""

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.run.command import save_activity
from tests.support.paths import ROOT

# NOTICE_SIGNAL NOTICE_FILE COMMAND...; the file holds the seconds that a notice leaves.
SUPERVISE = """
import os, sys, time
from node.run.command.supervisor import StopRequest, Supervisor
notices = []
def requested():
    if not notices and os.path.exists(sys.argv[2]):
        notices.append(StopRequest(time.time() + float(open(sys.argv[2]).read()), "notice"))
    return notices[0] if notices else None
ending = Supervisor(int(sys.argv[1]) or None, lambda text: None).run(sys.argv[3:], os.environ, requested)
print("ended", ending.code, "preempted" * ending.preempted + "interrupted" * ending.interrupted, flush=True)
"""
# Prints each of the named signals. After the last name's signal it waits for duplicates, and exits 0.
TRAINER = """
import os, signal, sys, time
got = []
signal.alarm(60)  # do not outlive a failed test
for name in sys.argv[1:]:
    signal.signal(getattr(signal, name), lambda number, _: got.append(os.write(1, b"got %d\\n" % number) and number))
print("ready", flush=True)
while getattr(signal, sys.argv[-1]) not in got:
    time.sleep(0.01)
time.sleep(0.3)
print("saved", flush=True)
"""
PYTHON = [sys.executable, "-S", "-c"]
# Like torchrun: workers get sessions of their own, and SIGUSR1 would kill it.
LAUNCHER = "import subprocess, sys; sys.exit(subprocess.call(sys.argv[1:], start_new_session=True))"
SHELL = ["bash", "-c", '"$@"; echo next line', "-"]


def trainer(*names: str) -> list[str]:
    return [*PYTHON, TRAINER, *names]


@contextmanager
def supervised(command: list[str], notice: Path, number: int = signal.SIGTERM) -> Iterator[subprocess.Popen[str]]:
    words = [*PYTHON, SUPERVISE, str(int(number)), str(notice), *command]
    with subprocess.Popen(words, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


def rest(process: subprocess.Popen[str]) -> list[str]:
    return [line.strip() for line in process.stdout]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("wrapper", "number", "code"),
    [([], signal.SIGTERM, 0), (SHELL, signal.SIGTERM, 143), ([*PYTHON, LAUNCHER], signal.SIGTERM, 143)],
    ids=["alone", "below a shell", "in its own session"],
)
def test_a_signal_to_the_whole_group_reaches_the_trainer_once_and_its_save_is_awaited(
    tmp_path: Path, wrapper: list[str], number: signal.Signals, code: int
) -> None:
    with supervised([*wrapper, *trainer(number.name)], tmp_path / "notice") as process:
        os.killpg(process.pid, number)
        assert rest(process) == [f"got {number:d}", "saved", f"ended {code} preempted"]


# Signals the supervisor as a scheduler would, and ends before the supervisor has seen that signal.
QUICK = "echo ready; sleep 0.12; kill -TERM $PPID; exit {}"


@pytest.mark.costly
@pytest.mark.parametrize("code", [0, 143])
def test_a_command_that_exits_at_once_on_a_signal_to_the_whole_job_is_preempted(tmp_path: Path, code: int) -> None:
    with supervised(["sh", "-c", "trap '' TERM; " + QUICK.format(code)], tmp_path / "notice") as process:
        assert rest(process) == [f"ended {code} preempted"]


@pytest.mark.costly
def test_sigint_reaches_a_trainer_whose_shell_would_wait_for_it(tmp_path: Path) -> None:
    with supervised([*SHELL, *trainer("SIGINT")], tmp_path / "notice") as process:
        process.send_signal(signal.SIGINT)
        said = rest(process)
        assert (said[:2], said[-1].split()[-1]) == (["got 2", "saved"], "preempted")


@pytest.mark.costly
def test_user_signals_pass_a_launcher_that_they_would_kill(tmp_path: Path) -> None:
    with supervised([*PYTHON, LAUNCHER, *trainer("SIGUSR2", "SIGUSR1")], tmp_path / "notice") as process:
        process.send_signal(signal.SIGUSR2)
        assert process.stdout.readline() == "got 12\n"
        process.send_signal(signal.SIGUSR1)
        assert rest(process) == ["got 10", "saved", "ended 0 preempted"]


@pytest.mark.costly
def test_sigusr1_passes_a_script_that_only_traps_its_exit(tmp_path: Path) -> None:
    script = ["bash", "-c", 'true\n#SBATCH --signal=B:USR1\ntrap "echo cleanup" EXIT; "$@"', "-"]
    with supervised([*script, *trainer("SIGUSR1")], tmp_path / "notice") as process:
        process.send_signal(signal.SIGUSR1)
        assert rest(process) == ["got 10", "saved", "cleanup", "ended 0 preempted"]


@pytest.mark.costly
@pytest.mark.parametrize("is_file", [False, True])
def test_sigusr1_reaches_a_script_that_traps_it_as_well_as_its_exit(tmp_path: Path, is_file: bool) -> None:
    script = 'trap "echo cleanup" EXIT\ntrap \'echo requeue\nkill -10 $!\n\' USR1\n"$@" & wait; wait'
    (tmp_path / "job.sh").write_text(script)
    shell = ["bash", str(tmp_path / "job.sh")] if is_file else ["bash", "-c", script, "-"]
    with supervised([*shell, *trainer("SIGUSR1")], tmp_path / "notice") as process:
        process.send_signal(signal.SIGUSR1)
        assert rest(process) == ["requeue", "got 10", "saved", "cleanup", "ended 0 preempted"]


@pytest.mark.costly
def test_sigusr1_becomes_the_notice_signal_if_nothing_handles_it(tmp_path: Path) -> None:
    with supervised(trainer("SIGTERM"), tmp_path / "notice") as process:
        process.send_signal(signal.SIGUSR1)
        assert rest(process) == ["got 15", "saved", "ended 0 preempted"]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("number", "seconds", "said"),
    [(signal.SIGUSR2, 600, ["got 12", "saved", "ended 0 preempted"]), (0, 0, ["ended 137 preempted"])],
    ids=["saves", "is killed before the deadline"],
)
def test_a_notice_becomes_the_chosen_signal(tmp_path: Path, number: int, seconds: int, said: list[str]) -> None:
    with supervised(trainer("SIGUSR2"), tmp_path / "notice", number) as process:
        (tmp_path / "coming").write_text(str(seconds))
        (tmp_path / "coming").rename(tmp_path / "notice")
        assert rest(process) == said


# Gives notice in the middle of its first save. Its third argument is the number of saves; SIGTERM kills it.
SAVER = """
import os, sys, time
notice, name, saves = sys.argv[1:]
print("ready", flush=True)
for step in range(int(saves)):
    path = os.path.join(os.path.dirname(notice), name.format(step))
    with open(path, "wb", buffering=0) as file:
        for part in range(15):
            file.write(b"x")
            time.sleep(0.1)
            if (step, part) == (0, 2):
                os.rename(notice + ".new", notice)
    print("saved", flush=True)
time.sleep(60)
"""


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "saves", "saved"),
    [("ckpt.pt.tmp", 1, ["saved"]), ("step-{}.pt", 50, ["saved"]), ("model.png", 1, [])],
    ids=["a save", "but not the next ones", "and no other file"],
)
def test_the_notice_signal_waits_for(tmp_path: Path, name: str, saves: int, saved: list[str]) -> None:
    notice = tmp_path / "notice"
    (tmp_path / "notice.new").write_text("600")
    program = SUPERVISE.replace("lambda text: None", "lambda text: None, [os.path.dirname(sys.argv[2])]")
    words = [sys.executable, "-c", program, "15", str(notice), *PYTHON, SAVER, str(notice), name, str(saves)]
    said = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, text=True, start_new_session=True, check=True).stdout
    assert said.splitlines() == ["ready", *saved, "ended 143 preempted"]


@pytest.mark.costly
def test_a_suspended_supervisor_invents_no_signal(tmp_path: Path) -> None:
    with supervised(trainer("SIGUSR2"), tmp_path / "notice") as process:
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.3)
        process.send_signal(signal.SIGCONT)
        process.send_signal(signal.SIGUSR2)
        assert rest(process) == ["got 12", "saved", "ended 0"]


@pytest.mark.costly
def test_the_workers_of_a_crashed_launcher_are_stopped(tmp_path: Path) -> None:
    with supervised([*PYTHON, LAUNCHER, *trainer("SIGTERM")], tmp_path / "notice") as process:
        os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), signal.SIGKILL)
        assert rest(process) == ["got 15", "saved", "ended 137"]


@pytest.mark.costly
def test_the_command_does_not_outlive_a_killed_supervisor(tmp_path: Path) -> None:
    with supervised(trainer("SIGTERM"), tmp_path / "notice") as process:
        process.kill()
        assert rest(process) == ["got 15", "saved"]


@pytest.mark.costly
def test_ctrl_c_reaches_the_command_once_and_is_no_preemption(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    words = ["setsid", "--ctty", *PYTHON, SUPERVISE, "15", str(tmp_path / "notice"), *trainer("SIGINT")]
    with subprocess.Popen(words, cwd=ROOT, stdin=theirs, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        os.write(ours, b"\x03")
        assert rest(process) == ["got 2", "saved", "ended 0 interrupted"]
    os.close(ours)
    os.close(theirs)


@pytest.mark.costly
def test_a_second_ctrl_c_stops_a_background_job_that_outlives_the_command(tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    program = SUPERVISE.replace("lambda text: None", "lambda text: print(text, flush=True)")
    script = ["bash", "-c", 'sh -c "sleep 60; echo not stopped" & "$@"; true', "-", *trainer("SIGINT")]
    words = ["setsid", "--ctty", *PYTHON, program, "15", str(tmp_path / "notice"), *script]
    with subprocess.Popen(words, cwd=ROOT, stdin=theirs, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "ready\n"
        os.write(ours, b"\x03")
        assert any(line.startswith("waiting for process") for line in process.stdout)
        os.write(ours, b"\x03")
        assert process.wait(timeout=30) == 0
        assert rest(process) == ["ended 0 interrupted"]
    os.close(ours)
    os.close(theirs)


def test_a_notice_after_a_withdrawn_one_waits_for_its_own_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(save_activity, "STALL_SECONDS", 3600)
    activity = save_activity.SaveActivity(str(tmp_path))
    activity.record_event("step-1.pt", is_close=False)
    assert activity.is_saving()
    activity.record_event("step-1.pt", is_close=True)
    activity.record_event("step-2.pt", is_close=False)
    assert not activity.is_saving()
    activity.reset()
    assert activity.is_saving()
