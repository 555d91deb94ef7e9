"""Tests which checkpoint `spore run` chooses, and how it reads and extends a command, without an agent."""

import os
import shlex
import subprocess
import zipfile
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.base.ipc.errors import CommandError
from node.run.checkpoint import ranking
from node.run.checkpoint.environment import CommandFiles
from node.run.checkpoint.inventory import Inventory
from node.run.checkpoint.resume_arguments import (
    filled,
    require_clear_place,
    with_arguments,
    with_arguments_outside_torchrun,
)
from node.run.command import shell
from node.run.hosts.launcher import Launch, detect, is_local, restarts_workers
from node.run.preparation import warn_of_former_name
from node.run.restoring.resume import Resumption
from node.run.writer.directories import (
    DirectoryLocks,
    further_directories,
    main_of_known_run,
    main_of_new_run,
    outermost,
    watch_names,
)
from protocol.errors import Code
from protocol.runs.depths import Saved
from protocol.steps import newest_of
from storage.snapshots.index import CHECKPOINTS_MAX
from tests.support.components.command_line import spore
from tests.support.disks.trees import write

KEYS = {"full": "fc.weight param_groups", "weights": "fc.weight", "optimizer": "weight_decay param_groups"}
PIECES = [*"'\"\\$&|;()<>{}#`\n =", "a", "2", "$N", "${N:-2}", "torchrun ", "--nnodes ", "cd ", "&&"]


def save(folder: Path, files: str) -> None:
    """Write files like those of `torch.save`, an hour apart. Each word is PATH:CONTENTS."""
    for hour, word in enumerate(files.split()):
        name, kind = word.split(":")
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(folder / name, "w") as archive:
            archive.writestr("archive/data.pkl", KEYS[kind])
        os.utime(folder / name, (hour * 3600, hour * 3600))


@pytest.mark.parametrize(
    ("files", "globs", "expected"),
    [
        ("last.ckpt:full step=9.ckpt:weights", [], "last.ckpt"),
        ("full/step=8.ckpt:full export/step=9.ckpt:weights", [], "full/step=8.ckpt"),
        ("last.pt:full best.pt:full", [], "last.pt"),
        ("model_9.pt:weights state_9.pt:optimizer", ["model_*"], "model_9.pt"),
        ("state_9.pt:optimizer model_9.pt:weights", [], "model_9.pt"),
        ("warm.ckpt:full step_9.pt:weights", [], "step_9.pt"),
        ("pretrained_100.pt:full step_9.pt:weights", [], "step_9.pt"),
        ("stage1/step_9.pt:full stage2/step_1.pt:weights", [], "stage2/step_1.pt"),
        ("a/x_10.dump:full a/x_9.dump:full last.pt:full", ["*.dump"], "a/x_10.dump"),
        ("a/7/x.dump:full b/8/x.dump:full", ["a/*"], "a/7"),
        ("checkpoint-5/pytorch_model.bin:weights checkpoint-5/optimizer.pt:optimizer", ["check*"], "checkpoint-5"),
        ("checkpoint-5/pytorch_model.bin:full", ["*.bin"], "checkpoint-5/pytorch_model.bin"),
        ("args.pt:weights", [], None),
    ],
)
def test_the_choice_of_a_checkpoint(tmp_path: Path, files: str, globs: list[str], expected: str | None) -> None:
    save(tmp_path, files)
    order = ranking.ranked(Inventory([tmp_path], globs).scan().checkpoints)
    assert (order[0].path if order else None) == expected


@pytest.mark.parametrize(
    ("older", "newer", "newer_keys", "is_newer_chosen"),
    [
        ("step100.pt", "step200.pt", b"", False),
        ("step100.pt", "step9000.pt", b"exp_avg", True),
        ("full/step100.pt", "weights/step200.pt", b"", False),
        ("full/step5000.pt", "weights/epoch3.pt", b"", False),
        ("ckpt/step5000.pt", "best/step3000.pt", b"", False),
        ("ckpt/model_5000.pt", "export/model_3.pt", b"", False),
        ("pretrain/step5000.pt", "finetune/step200.pt", b"", True),
    ],
)
def test_an_older_checkpoint_with_optimizer_state_wins_within_one_training(
    tmp_path: Path, older: str, newer: str, newer_keys: bytes, is_newer_chosen: bool
) -> None:
    for seconds, (path, keys) in enumerate([(older, b"param_groups"), (newer, newer_keys)]):
        (tmp_path / path).parent.mkdir(exist_ok=True)
        with zipfile.ZipFile(tmp_path / path, "w") as archive:
            archive.writestr("a/data.pkl", b"fc.weight " + keys)
        os.utime(tmp_path / path, (10**9 + 1_000 * seconds,) * 2)
    first = ranking.ranked(Inventory([tmp_path]).scan().checkpoints)[0]
    assert first.path == (newer if is_newer_chosen else older)


def test_a_glob_selects_no_file_that_is_open_or_cut_off(tmp_path: Path) -> None:
    save(tmp_path, "1.dump:full 2.dump:full")
    os.truncate(tmp_path / "2.dump", 40)
    inventory = Inventory([tmp_path], ["*.dump"])
    with (tmp_path / "3.dump").open("wb", buffering=0) as file:
        file.write(b"state")
        assert [each.step for each in inventory.scan().checkpoints] == [1]
    assert sorted(each.step for each in inventory.scan().checkpoints) == [1, 3]


def test_directories_are_merged_and_named() -> None:
    folders = outermost([Path(each) for each in ("/p/out/logs", "/p/a/logs", "/p/out", "/p/b/logs", "/p/w b")])
    assert folders[0] == Path("/p/out")
    assert list(watch_names("r", folders[1:]).values()) == ["r/dir-a-logs", "r/dir-b-logs", "r/dir-w_b"]


@pytest.mark.parametrize("paths", [("/p/a b", "/p/a_b"), ("/x/a-b", "/y/a/b", "/z/c/b")])
def test_directories_that_would_share_a_name_are_refused(paths: tuple[str, ...]) -> None:
    with pytest.raises(CommandError) as raised:
        watch_names("r", [Path(each) for each in paths])
    assert raised.value.code is Code.INVALID_NAME


@pytest.mark.parametrize(
    ("line", "stored", "has_others", "expected"),
    [
        ("/p/a /p/b", "/p/a", False, "/p/a /p/b"),
        ("/p/a /p/b", "/p/b", False, "/p/b /p/a"),
        ("/p/a /p/b", "/q/a", False, "/p/a /p/b"),
        ("/p/a /p/job2", "/p/job1", False, "/p/job2 /p/a"),
        ("/p/job2 /p/b", "/p/job1", True, "/p/job2 /p/b"),
        ("/p/logs /p/ckpt /p/samples", "/q/ckpt", True, "/p/ckpt /p/logs /p/samples"),
        ("/p/a /p/a/ckpt", "/p/a/ckpt", False, "/p/a/ckpt"),
        ("/p/job2 /p/job2/ckpt", "/p/job1", False, "/p/job2"),
    ],
)
def test_a_run_keeps_its_main_directory(line: str, stored: str, has_others: bool, expected: str) -> None:
    given = [Path(each) for each in line.split()]
    main = main_of_known_run(given, stored, has_others)
    assert " ".join(map(str, (main, *further_directories(main, given, hosts=1)))) == expected


def test_a_directory_that_the_command_recreates_stays_locked_and_is_not_deleted_by_a_move(tmp_path: Path) -> None:
    out = tmp_path / "out"
    out.mkdir()
    with ExitStack() as cleanup:
        locks = DirectoryLocks(cleanup)
        locks.acquire([out])
        out.rmdir()
        locks.lock_if_recreated()
        assert locks.deleted() == [out]
        out.mkdir()
        locks.lock_if_recreated()
        with pytest.raises(CommandError, match="another `spore run`"):
            DirectoryLocks(cleanup).acquire([out])
        out.rename(tmp_path / "done")
        assert locks.deleted() == []


@pytest.mark.parametrize(("stored", "is_warned"), [("r/dir-ckpt", True), ("r/dir-disc-ckpt", False), ("r", False)])
def test_a_directory_whose_name_changes_with_another_dir_is_not_dropped_silently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stored: str, is_warned: bool
) -> None:
    names = watch_names("r", [Path("/p/gen/ckpt"), Path("/p/disc/ckpt")])
    monkeypatch.setattr(Resumption, "exists", lambda self: self.name == stored)
    said: list[str] = []
    further = Resumption(tmp_path, "r/dir-gen-ckpt", Path("/p/gen/ckpt"), 0, False, said.append)
    warn_of_former_name(further, "r", names.values())
    assert ["`spore restore r/dir-ckpt /p/gen/ckpt`" in text for text in said] == [True] * is_warned


def test_several_hosts_protect_the_last_directory() -> None:
    given = [Path("/p/a"), Path("/p/b")]
    assert (main_of_new_run(given, hosts=2), further_directories(given[1], given, hosts=2)) == (given[1], ())


@pytest.mark.parametrize("names", [("checkpoints", "wandb"), ("out", "out/checkpoints")])
def test_several_hosts_refuse_a_directory_that_they_would_not_protect(tmp_path: Path, names: tuple[str, str]) -> None:
    first, last = (tmp_path / each for each in names)
    hosts = ("--hosts", "2", "--host-rank", "0")
    result = spore("run", "--name", "r", "--dir", first, "--dir", last, "--data-dir", tmp_path, *hosts, "--", "true")
    assert result.exit_code == 2
    assert f"and not {first};" in " ".join(result.stderr.split())
    assert not list(tmp_path.iterdir())


@pytest.mark.costly
@pytest.mark.parametrize(
    "script",
    [
        "printf '[%s]' a",
        "cd / && X=1 printf '[%s]' \\\n a 2>&1 # it's done\n",
        "set -e; exec printf '[%s]' \"a\"; echo 'x; y'",
        "printf '[%s]' a \"$@\" | cat",
        "resume=; true | printf '[%s]' a ${resume} {resume} 2>&1 | cat # {resume}",
    ],
)
@settings(max_examples=15, derandomize=True, deadline=None)
@given(name=st.lists(st.sampled_from([*PIECES, "{step}"])).map("".join))
def test_a_path_reaches_the_program_of_a_script_as_one_argument(script: str, name: str) -> None:
    command = with_arguments(["bash", "-o", "pipefail", "-ec", script], filled(["-r={path}", "{step}{x}"], name, 5))
    assert subprocess.check_output(command, text=True) == f"[a][-r={name}][5{{x}}]"


@pytest.mark.parametrize("script", ["a | tee log", "a; b", "a &", "if a; then echo; fi", "a <<E\nE", "(a)", "a 'b", ""])
def test_a_script_without_a_clear_place_for_the_arguments_is_refused(script: str) -> None:
    with pytest.raises(CommandError, match="where the arguments belong"):
        with_arguments(["sh", "-c", script], ["--resume"])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("python a.py {resume} fit", "python a.py ARGS fit"),
        ("torchrun --nnodes 2 -m a {resume} fit", "torchrun --nnodes 2 -m a ARGS fit"),
        ("sh -c 'a {resume} fit | tee log; b {resume};c'", "sh -c 'a ARGS fit | tee log; b ARGS;c'"),
        ("""sh -c 'a "$@"' sh {resume} fit""", """sh -c 'a "$@"' sh ARGS fit"""),
        ("""python -c 'print(f"{resume}")' """, """python -c 'print(f"{resume}")' ARGS"""),
    ],
)
@pytest.mark.parametrize("arguments", ["--from x", ""])
def test_the_arguments_replace_the_placeholder(line: str, expected: str, arguments: str) -> None:
    require_clear_place(shlex.split(line), ["{path}"])
    assert with_arguments(shlex.split(line), arguments.split()) == shlex.split(expected.replace("ARGS", arguments))


@pytest.mark.parametrize(
    ("arguments", "line", "why"),
    [
        ("", "true {resume} fit", "no --resume-args"),
        ("", "sh -c 'a {resume}'", "no --resume-args"),
        ("--from {resume}", "true", "--resume-args has"),
        ("{path}", "true --from={resume}", "longer word"),
        ("{path}", "env ssh b 'a {resume} fit'", "longer word"),
        ("{path}", """sh -c 'a "{resume}" fit'""", "longer word"),
        ("{path}", "sh -c 'a fit' sh {resume}", "after its script"),
        ("{path}", """sh -c 'a "$@"' {resume}""", "after its script"),
        ("{path}", "env torchrun --standalone {resume} a.py", "torchrun would"),
        ("{path}", "sh -c 'torchrun {resume} --nnodes 2 a.py'", "torchrun would"),
    ],
)
def test_a_misplaced_placeholder_is_refused_before_the_restore(
    tmp_path: Path, arguments: str, line: str, why: str
) -> None:
    options = ("--dir", tmp_path / "out", "--data-dir", tmp_path, "--resume-args", arguments)
    result = spore("run", "--name", "r", *options, "--", *shlex.split(line))
    assert (result.exit_code, why in " ".join(result.stderr.split())) == (2, True), result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(("arguments", "printed"), [(["-r", "it's 5%"], "[a b][-r][it's 5%][fit]"), ([], "[a b][fit]")])
def test_each_worker_of_torchrun_replaces_the_placeholder(
    monkeypatch: pytest.MonkeyPatch, arguments: list[str], printed: str
) -> None:
    command = with_arguments_outside_torchrun(["sh", "-c", "a {resume}; torchrun b.py {resume} fit"], arguments)
    assert command[-1] == f"a {shlex.join(arguments)}; torchrun b.py {{resume}} fit"
    monkeypatch.setenv("PYTHON_EXEC", "printf")
    with closing(CommandFiles()) as files:
        assert files.wrap_workers(has_placeholder=True)
        files.publish([], None, arguments, "")
        worker = [files.variables["PYTHON_EXEC"], "[%s]", "a b", "{resume}", "fit"]
        assert subprocess.check_output(worker, text=True) == printed


@pytest.mark.costly
@settings(max_examples=300, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(PIECES), max_size=20).map("".join))
def test_any_script_is_read_or_refused(script: str) -> None:
    assert all(script[: each.end].endswith(each.words[-1]) for each in shell.parse(script).commands)
    assert detect(["sh", "-c", script], {"N": "2"}).hosts >= 1
    with suppress(CommandError):
        assert "--resume" in with_arguments(["sh", "-c", script], ["--resume"])[-1]


@pytest.mark.parametrize(
    ("script", "hosts", "host", "is_doubtful"),
    [
        ('cd x && torchrun --nnodes "$N" --node-rank=${K:-1} a.py ${R:+--resume "$R"} 2>&1 | tee log', 3, 1, False),
        ("N=2; torchrun --nnodes $N a.py", 1, 0, True),
        ("torchrun --nnodes $(wc -l <hosts) a.py", 1, 0, True),
        ("srun torchrun --nnodes 2 a.py; ssh b torchrun --nnodes 2 a.py", 1, 0, False),
        ("torchrun --nproc-per-node 2 a.py; torchrun b.py", 1, 0, False),
    ],
)
def test_torchrun_is_found_inside_a_script(script: str, hosts: int, host: int, is_doubtful: bool) -> None:
    launch = detect(["bash", "-lc", script], {"N": "3"})
    assert (launch.hosts, launch.host, bool(launch.doubt)) == (hosts, host, is_doubtful)


@pytest.mark.parametrize(
    ("line", "is_wrapped"),
    [
        ("uv run torchrun --max_restarts=3 a.py", True),
        ("sh -c 'X=1 torchrun --max-restarts 3 a.py'", True),
        ("torchrun a.py --max-restarts 3", False),
        ("torchrun --max-restarts 3 --no-python a", False),
        ("docker run image torchrun --max-restarts 3 a.py", False),
    ],
)
def test_only_the_python_workers_of_a_local_torchrun_are_wrapped(line: str, is_wrapped: bool) -> None:
    assert (restarts_workers(shlex.split(line), {}) and is_local(shlex.split(line), {})) == is_wrapped


def test_the_shell_of_srun_is_alone_but_the_tasks_of_an_srun_in_it_are_not() -> None:
    env = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "2", "SLURM_PTY_PORT": "40000"}
    with subprocess.Popen(["bash"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as typed_in:
        # Popen returns before the kernel has set up the new program's /proc/PID/cmdline.
        typed_in.stdin.write(b"echo started\n")
        assert typed_in.stdout.readline() == b"started\n"
        assert detect(["python"], env | {"SLURM_TASK_PID": str(typed_in.pid)}) == Launch()
    assert detect(["python"], env | {"SLURM_TASK_PID": str(os.getpid())}).hosts == 2


def test_a_checkpoint_that_is_being_deleted_is_not_a_new_save(tmp_path: Path) -> None:
    write(tmp_path / "step-5/model.dat")
    extra = write(tmp_path / "step-5/extra.dat")
    inventory = Inventory([tmp_path])
    (before,) = inventory.scan().checkpoints
    extra.unlink()
    assert inventory.scan().checkpoints == [before]


def test_a_checkpoint_that_the_agent_has_forgotten_does_not_outrank_those_after_a_rollback() -> None:
    """The agent knows the newest checkpoints, and a directory such as `best` whatever its age."""
    known = {f"step-{step}": Saved(100 + step, 1) for step in range(CHECKPOINTS_MAX)} | {"best": Saved(1, 0)}
    saved_ns = {path: each.saved_ns for path, each in known.items()} | {"step-9000": 50}
    depths = {path: each.depth for path, each in ranking.depths_of(saved_ns, known).items()}
    assert newest_of(saved_ns, depths) == f"step-{CHECKPOINTS_MAX - 1}"
