"""Commands that exceed the limits on nested launchers, on the files of a new directory and on a path's length."""

import subprocess
import sys

import pytest

from node.run.command.writes import ARRIVALS_MAX
from node.run.command.written_files import OUTLASTED_MAX
from node.run.restoring.resume import Resumption
from node.saves.unclosed import UnclosedFiles
from protocol.streams.summary import TEXT_BYTES_MAX, shortened
from tests.support.disks.trees import write
from tests.support.paths import ROOT
from tests.support.programs.checkpoints import saved

SUPERVISE = """
import os, pathlib, sys
from node.run.command import supervisor
supervisor.ORPHANS_SECONDS = 1
env = {"PATH": "/usr/bin:/bin", "SUPERVISOR": str(os.getpid())}
supervisor.Supervisor(None, print, [pathlib.Path.cwd()]).run(sys.argv[1:], env, lambda: None)
"""
PRELUDE = """
import os, pickle, signal, time
supervisor = int(os.environ["SUPERVISOR"])
def begin(name):
    file = open(name, "wb", 0)
    file.write(pickle.dumps([1] * 99)[:50])
    return file
def die():
    time.sleep(0.5)
    os.kill(os.getpid(), signal.SIGKILL)
"""
LAUNCHERS = ["sh", "-c", '"$@"; exit $?', "sh"] * 12


def unclosed_after(folder, script, launchers=()):
    command = [sys.executable, "-c", SUPERVISE, *launchers, sys.executable, "-S", "-c", PRELUDE + script]
    subprocess.run(command, cwd=folder, env={"PYTHONPATH": str(ROOT)}, check=True, timeout=120, start_new_session=True)
    return set(UnclosedFiles.read(str(folder)).mtimes_ns)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["SIGUSR1", "SIGINT"])
def test_a_trainer_below_a_dozen_launchers_gets_its_signal(tmp_path, name):
    script = (
        f"signal.signal(signal.{name}, lambda *_: (open('saved', 'w').close(), os._exit(0)))\n"
        f"os.kill(supervisor, signal.{name}); time.sleep(10)"
    )
    unclosed_after(tmp_path, script, LAUNCHERS)
    assert (tmp_path / "saved").exists()


@pytest.mark.costly
def test_the_kill_of_a_writer_below_a_dozen_launchers_is_noticed(tmp_path):
    assert unclosed_after(tmp_path, "file = begin('model.chk'); die()", LAUNCHERS) == {"model.chk"}


@pytest.mark.costly
def test_the_save_of_a_worker_that_outlasts_its_failed_launcher_for_too_long_is_unclosed(tmp_path):
    script = (
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "if not os.fork(): file = begin('model.chk'); time.sleep(20); os._exit(0)\n"
        "while not os.path.exists('model.chk'): time.sleep(0.01)\n"
        "os._exit(99)"
    )
    assert unclosed_after(tmp_path, script) == {"model.chk"}


@pytest.mark.costly
def test_a_kill_is_noticed_in_a_directory_that_had_hundreds_of_files_before_it_was_watched(tmp_path):
    script = (
        "os.kill(supervisor, signal.SIGSTOP); os.mkdir('step-1')\n"
        f"for rank in range({2 * ARRIVALS_MAX}): open(f'step-1/rng-{{rank}}', 'w').close()\n"
        "files = [begin(f'step-1/model-{rank}.chk') for rank in range(8)]\n"
        "os.kill(supervisor, signal.SIGCONT); die()"
    )
    assert unclosed_after(tmp_path, script) == {f"step-1/model-{rank}.chk" for rank in range(8)}


@pytest.mark.costly
def test_a_killed_save_is_unclosed_although_dozens_of_other_files_were_finished_meanwhile(tmp_path):
    script = (
        "file = begin('model.pt'); time.sleep(0.2)\n"
        f"for length in range({OUTLASTED_MAX + 1}): open('x' * length + 'y.txt', 'w').write('text')\n"
        "die()"
    )
    assert unclosed_after(tmp_path, script) == {"model.pt"}


@pytest.mark.parametrize("folder_bytes", [20, TEXT_BYTES_MAX])
def test_a_run_continues_on_its_own_disk_while_its_holders_are_down(tmp_path, monkeypatch, folder_bytes):
    path = f"{'t' * folder_bytes}/step-2.pt"
    write(tmp_path / "outputs" / path, saved(2))
    row = {"snapshot": "2", "save": 2, "checkpoint": shortened(path), "available": False, "was_stored": True}
    row |= {"node": "gpu", "durable": True, "partial": False}
    monkeypatch.setattr(Resumption, "snapshots", lambda _: [row])
    monkeypatch.setattr(Resumption, "_restore_newest_available", lambda *_: None)
    monkeypatch.setattr(Resumption, "_has_saves_of", lambda *_: True)
    resumption = Resumption(tmp_path, "run", tmp_path / "outputs", 0, False, print)
    assert not resumption.restore(absent=["home"], wrote_last=True)
    assert (tmp_path / "outputs" / path).read_bytes() == saved(2)
