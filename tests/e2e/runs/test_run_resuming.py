"""`spore run` passes the checkpoint to its command, checks that it is read, and says what it does not protect."""

import json
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from node.base.ipc.client import Client
from node.cli.demo.local_fleet import free_ports
from node.run.checkpoint.contents import fingerprint_of
from tests.support.clusters.rented import TRAINER_PYTHON, Machine
from tests.support.clusters.set_ups import SetUp, set_ups
from tests.support.servers.buckets import Store, served_fixture, store_fixture  # noqa: F401 - fixtures

pytestmark = pytest.mark.system

SAVE = "echo $$ >$0/ckpt-{}.pt"
# Reads the checkpoint that its arguments name, and saves the next step.
TRAIN = """
import pathlib, sys
print("arguments", sys.argv[2:])
step = int(pathlib.Path(sys.argv[3]).read_text()) if sys.argv[3:] else 0
pathlib.Path(sys.argv[1], f"my state {step + 1}.dump").write_text(str(step + 1))
pathlib.Path(sys.argv[1], "export.pt").write_text("weights")
sys.exit(3)
"""
# Two of Lightning's callbacks save one state under two names. The file `*.other` has other tensors of the same sizes.
LIGHTNING = """
import lightning, sys, torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.demos.boring_classes import BoringModel

callbacks = [
    ModelCheckpoint(sys.argv[1], "periodic-{step}", every_n_train_steps=2),
    ModelCheckpoint(sys.argv[1], "top-{step}", every_n_epochs=1),
]
quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
trainer = lightning.Trainer(max_epochs=1, limit_train_batches=2, limit_val_batches=0, callbacks=callbacks, **quiet)
trainer.fit(BoringModel())
state = torch.load(callbacks[0].best_model_path, weights_only=False)
state["state_dict"]["layer.bias"] += 1
torch.save(state, f"{sys.argv[1]}/teacher-step=2.other")
"""


@pytest.fixture
def machine(set_up: SetUp, tmp_path: Path) -> Machine:
    set_up.shared().outputs = tmp_path / "outputs"
    return set_up.shared()


def shell(machine: Machine, script: str, *arguments: object) -> list[object]:
    return ["sh", "-c", script, machine.outputs, *arguments]


def events_in(file: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in file.read_text().splitlines()]


@set_ups(main="to")
def test_the_arguments_name_the_selected_checkpoint_and_its_read_is_reported(machine: Machine, tmp_path: Path) -> None:
    command, file = [sys.executable, "-c", TRAIN, machine.outputs], tmp_path / "events"
    options = ("--resume-args", "--from {path} 'step {step}'", "--checkpoints", "*.dump")
    assert machine.run("passed", command, *options) == 3, machine.said()
    assert "arguments []" in machine.said()
    shutil.rmtree(machine.outputs)
    assert machine.run("passed", command, *options, "--events", file) == 3, machine.said()
    assert f"arguments ['--from', '{machine.outputs}/my state 1.dump', 'step 1']" in machine.said()
    assert "passed resumed from my state 1.dump" in machine.said()
    *events, ended = events_in(file)
    assert [(each["event"], each["step"]) for each in events] == [("started", 1), ("resumed", 1), ("saved", 2)]
    assert (events[-1]["bytes"], ended["state"], ended["exit_code"]) == (1, "failed", 3)


@set_ups(main="to")
def test_the_path_is_refused_until_a_glob_selects_one_file_of_the_save(machine: Machine) -> None:
    script = "cat {resume} /dev/null; echo actor >$0/actor_$$.pt; echo critic >$0/critic_$$.pt; exit 3"
    options = ("--resume-args", "{path}")
    assert machine.run("parts", shell(machine, script), *options) == 3, machine.said()
    assert "the next attempt will refuse {path}" in machine.said()
    shutil.rmtree(machine.outputs)
    assert machine.run("parts", shell(machine, script), *options) == 2, machine.said()
    assert "--checkpoints 'actor_*.pt'" in machine.said()
    assert len(list(machine.outputs.glob("*.pt"))) == 2
    assert machine.run("parts", shell(machine, script), *options, "--checkpoints", "actor_*.pt") == 3, machine.said()
    assert "parts resumed from actor_" in machine.said()
    assert "warning" not in machine.said()


@pytest.mark.slow
def test_lightnings_saves_of_one_state_are_copies(tmp_path: Path) -> None:
    subprocess.run([TRAINER_PYTHON, "-c", LIGHTNING, tmp_path], cwd=tmp_path, check=True)
    periodic, top, other = (
        tmp_path / name for name in ("periodic-step=2.ckpt", "top-step=2.ckpt", "teacher-step=2.other")
    )
    assert fingerprint_of(periodic) == fingerprint_of(top) != fingerprint_of(other)


@set_ups(main="home")
def test_a_command_that_starts_over_is_stopped_although_the_agent_opens_its_checkpoint(machine: Machine) -> None:
    """On tmpfs, as on overlayfs, each full scan of the agent opens the files."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        machine.outputs = Path(memory, "outputs")
        first = "mkdir $0/step-5; echo {} >$0/step-5/state.json; echo 5 >$0/step-5/model.pt; exit 3"
        assert machine.run("over", shell(machine, first)) == 3, machine.said()
        again = "echo 1 >$0/step-5/model.pt"
        script = f"cat $0/step-5/state.json; until [ -e $0/../go ]; do sleep 0.1; done; {again}; exec sleep 30"
        machine.start("over", shell(machine, script)).heard("{}")
        with Client(machine.node_of("over")) as client:
            client.ask("snapshot", name="over")
        Path(memory, "go").touch()
        assert machine.wait() == 1, machine.said()
        assert "wrote step-5/model.pt again without reading the restored step-5" in machine.said()
        assert "resumed from" not in machine.said()
        assert "as in --resume-args" in machine.said()


@pytest.mark.main
@set_ups(main="home", without="to")
def test_the_agents_sync_of_a_restored_checkpoint_is_not_the_commands_read(set_up: SetUp, tmp_path: Path) -> None:
    with set_up.rent(tmp_path / "disk", "slow-disk") as machine:
        assert machine.run("synced", shell(machine, f"{SAVE.format(5)}; {SAVE.format(5)}; exit 3")) == 3, machine.said()
        shutil.rmtree(machine.outputs)
        machine.agent.terminate()
        machine.agent.wait()
        machine.start_agent([sys.executable, "-m", "tests.support.clusters.slow_syncs"])
        assert machine.run("synced", shell(machine, f"sleep 1; {SAVE.format(5)}")) == 1, machine.said()
        assert "wrote ckpt-5.pt again without reading" in machine.said()
        assert "resumed from" not in machine.said()


@pytest.mark.slow
@set_ups(main="home")
def test_a_directory_that_is_overwritten_without_a_read_is_not_resumed(machine: Machine) -> None:
    first = "mkdir $0/step-5; echo 5 | tee $0/step-5/model.pt >$0/step-5/optimizer.pt; exit 3"
    assert machine.run("rewritten", shell(machine, first)) == 3, machine.said()
    assert machine.run("rewritten", shell(machine, "sleep 1; echo 0 >$0/step-5/model.pt; sleep 1")) == 1
    assert "again without reading" in machine.said()
    assert "resumed from" not in machine.said()


@pytest.mark.slow(cases=["*resume*"])
@pytest.mark.parametrize("words", ["", "{resume} fit"])
@set_ups(main="home")
def test_workers_that_torchrun_restarts_get_the_current_checkpoint(
    machine: Machine, tmp_path: Path, words: str
) -> None:
    (tmp_path / "train.py").write_text(f"import os; print('from', os.environ.get('SPORE_RESUME_FROM')){TRAIN}")
    torchrun = [TRAINER_PYTHON, "-m", "torch.distributed.run", "--max-restarts=2", "--master-addr=127.0.0.1"]
    command = [*torchrun, f"--master-port={free_ports(1)[0]}", tmp_path / "train.py", machine.outputs, *words.split()]
    name = "placed" if words else "elastic"
    assert machine.run(name, command, "--resume-args", "--from {path}", "--checkpoints", "*.dump") == 1
    last = f"{machine.outputs}/my state 2.dump"
    arguments = ["--from", last, *words.split()[1:]]
    assert f"from {last}\narguments {arguments}" in machine.said(), machine.said()


@set_ups(main="home")
def test_an_empty_directory_is_named_and_a_save_behind_a_symlink_is_stored(machine: Machine, tmp_path: Path) -> None:
    assert machine.run("nothing", ["false"]) == 1
    assert "check that --dir is where the command saves" in machine.said()
    for name in ("scratch", "corpus"):
        (tmp_path / name).mkdir()
        (machine.outputs / name).symlink_to(tmp_path / name)
    script = shell(machine, "echo >$0/train.log; echo 1 >$0/scratch/ckpt-1.pt; exit 3")
    assert machine.run("nothing", script) == 3
    assert "scratch/ckpt-1.pt, but no attempt resumes from them" in machine.said()
    assert "corpus" not in machine.said()
    assert machine.run("nothing", script, "--dir", tmp_path / "scratch", "--no-require-resume") == 3
    assert "outside --dir" not in machine.said()


@set_ups(main="home", without="to")
def test_every_directory_is_restored_and_deleted_with_the_run(set_up: SetUp, machine: Machine) -> None:
    first, second = machine.outputs, machine.outputs.with_name("more")
    script = shell(machine, 'echo "from $SPORE_RESUME_FROM"; echo a >>$0/a.log; echo b >>$1/last.pt; exit 3', second)
    for _ in range(2):
        for folder in (first, second):
            shutil.rmtree(folder, ignore_errors=True)
        assert machine.run("both", script, "--dir", second, "--no-require-resume") == 3, machine.said()
    assert ((first / "a.log").read_text(), (second / "last.pt").read_text()) == ("a\na\n", "b\nb\n")
    assert f"from {second}/last.pt" in machine.said()
    assert "spore restore both/dir-more more" in set_up.spore("restore", "both", f"{first}.2").stderr
    set_up.spore("rm", "watch/both", "--yes")
    assert not [
        row
        for row in set_up.fleet.ask(set_up.members[-1], "watches")
        if row["name"].startswith("both") and row["snapshots"]
    ]
    set_up.spore("undelete", "watch/both")
    set_up.spore("restore", "both/dir-more", str(first.with_name("back")))
    assert first.with_name("back").joinpath("last.pt").read_text() == "b\nb\n"


@set_ups(main="home")
def test_a_run_of_which_only_the_last_directory_was_stored_continues(set_up: SetUp, machine: Machine) -> None:
    """An older release ignored every `--dir` but the last."""
    top, last = machine.outputs, machine.outputs / "saves"
    script = ["sh", "-c", "echo b >>$0/b.log; exit 3", last]
    machine.outputs = last
    assert machine.run("older", script) == 3, machine.said()
    for count, first in enumerate((top.with_name("logs"), top), 2):
        shutil.rmtree(top)
        machine.outputs = first
        assert machine.run("older", script, "--dir", last) == 3, machine.said()
        assert (last / "b.log").read_text() == "b\n" * count
        assert ("are safe" in machine.said()) == (first != top)
    assert set_up.snapshots(machine, "older/dir-logs")


@pytest.mark.slow
def test_a_bucket_keeps_every_directory(store: Store, tmp_path: Path) -> None:
    to = f"{store.new_bucket()}/runs"
    for expected in ("b\n", "b\nb\n"):
        with Machine(tmp_path / "disk", store.env) as machine:
            script = shell(machine, "echo a >>$0/a.log; echo b >>$0.2/b.log; exit 3")
            assert machine.run("solo", script, "--dir", f"{machine.outputs}.2", "--to", to) == 3, machine.said()
            assert Path(f"{machine.outputs}.2/b.log").read_text() == expected
    with Machine(tmp_path / "disk", store.env) as machine:
        assert machine.spore("restore", "solo", tmp_path / "a", "--to", to) == 0, machine.said()
        command = machine.said().partition("restore it with: spore ")[2].splitlines()[0]
        _, name, folder, *options = shlex.split(command)
        assert machine.spore("restore", name, tmp_path / folder, *options) == 0, machine.said()
        assert (tmp_path / folder / "b.log").read_text() == expected


@pytest.mark.main
@set_ups(main="home")
def test_a_job_that_slurm_preempted_is_not_finished(machine: Machine, tmp_path: Path) -> None:
    """The trainer got SIGTERM from Slurm and exited 0. squeue lists the other jobs of an array too."""
    (tmp_path / "squeue").write_text("#!/bin/sh\necho '77   2026-03-01T12:00:00'; echo '7   N/A'\n")
    (tmp_path / "squeue").chmod(0o755)
    for job, code in ((77, 75), (7, 0)):
        prefix = ["env", f"PATH={tmp_path}:{machine.env['PATH']}", f"SLURM_JOB_ID={job}"]
        command = shell(machine, SAVE.format(100 - job))
        assert machine.start("graceful", command, prefix=prefix).wait() == code, machine.said()


@pytest.mark.main
@set_ups(main="home")
def test_a_command_may_delete_its_directory_after_a_success_but_not_move_it(machine: Machine) -> None:
    assert machine.run("tidy", shell(machine, f"{SAVE.format(1)}; rm -r $0"), "--wait", 0) == 0, machine.said()
    assert "tidy finished" in machine.said()
    assert "are safe" not in machine.said()
    assert machine.run("moved", shell(machine, f"{SAVE.format(1)}; mv $0 $0.final"), "--wait", 0) == 74


@set_ups(main="home")
def test_a_trainer_may_refuse_an_existing_directory(machine: Machine) -> None:
    script = '[ "$2" = resume ] || mkdir $0 || exit 9; echo $1 >$0/$1; exit 3'
    options = ("--no-mkdir", "--resume-args", "resume")
    assert machine.run("refusing", ["false"], *options) == 1
    for name in ("train.log", "ckpt-1.pt", "ckpt-2.pt"):
        shutil.rmtree(machine.outputs, ignore_errors=True)
        assert machine.run("refusing", shell(machine, f'{script} # "$@"', name), *options) == 3, machine.said()
    assert sorted(path.name for path in machine.outputs.glob("*.*")) == ["ckpt-1.pt", "ckpt-2.pt"]
    assert len(machine.set_aside("train.log")) == 1


@set_ups(main="home")
def test_a_directory_that_the_command_creates_is_no_replacement(machine: Machine) -> None:
    script = f"sleep 1; mkdir $0; {SAVE.format(1)}; sleep 1; {SAVE.format(1)}"
    assert machine.run("created", shell(machine, script), "--no-mkdir") == 0, machine.said()
    assert "warning" not in machine.said()
    shutil.rmtree(machine.outputs)
    assert machine.run("gone", shell(machine, f"{script}; mv $0 $0.final"), "--no-mkdir", "--wait", 0) == 74


@set_ups(main="to")
def test_a_command_does_not_start_without_its_ignore_rules(machine: Machine) -> None:
    rules = machine.outputs / "logs/.sporeignore"
    rules.parent.mkdir(parents=True)
    rules.write_text("token.txt\r\n", "utf-16")
    command = shell(machine, "touch $0/started")
    assert machine.run("rules", command) == 2, machine.said()
    assert f"{rules.parent}: its .sporeignore is not UTF-8 text; save it as UTF-8" in machine.said()
    assert not (machine.outputs / "started").exists()
    rules.write_text("token.txt\r\n")
    assert machine.run("rules", command) == 0, machine.said()


@set_ups(main="to")
def test_a_restore_keeps_ignore_rules_that_were_edited_after_the_snapshot(machine: Machine) -> None:
    rules = machine.outputs / ".sporeignore"
    command = shell(machine, "test -e $0/.sporeignore || echo old >$0/.sporeignore; exit 3")
    assert machine.run("edited-rules", command) == 3, machine.said()
    rules.write_text("token.txt\n")
    assert machine.run("edited-rules", command) == 3, machine.said()
    assert rules.read_text() == "token.txt\n"
