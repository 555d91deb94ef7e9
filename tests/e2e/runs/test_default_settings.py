"""Crosses users' slips, and ordinary programs, with the endings and routes of a run. No line has a safety option.

After an exit code that promises safety, the machine is destroyed, and another one must get the results.
"""

import json
import re
import shutil
import sys
import zipfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.clusters.rented import TRAINER_PYTHON, Machine
from tests.support.clusters.set_ups import SetUp
from tests.support.paths import ROOT
from tests.support.programs.third_party import OFFLINE

pytestmark = [pytest.mark.processes, pytest.mark.root]

CODES = {"finished": 0, "preempted": 75, "failed": 3}
ROUTES = pytest.mark.parametrize("set_up", ["to", "fleet"], indirect=True)
PROGRAMS_PYTHON = Path(sys.prefix, "programs/bin/python")
LOOP = (sys.executable, "loop.py")
RESUME = ("--resume-args", "--resume {path}")
# Runs a program without a network, and then ends as $ENDING says.
JOB = """
unshare --net sh -c 'ip link set lo up && exec "$@"' sh "$@" || exit
case $ENDING in
preempted) touch ../waiting; exec sleep 600 ;;
failed) exit 3 ;;
esac
"""


class User:
    """Runs one name on a series of rented machines. Each has the project at another path."""

    def __init__(self, set_up: SetUp, folder: Path, name: str, stack: ExitStack) -> None:
        self.set_up = set_up
        self.name = name
        self.machine: Machine
        self._folder = folder
        self._stack = stack
        self._count = 0

    def rent(self, is_same_path: bool = False) -> None:
        """Destroy the last machine, and continue on a new one."""
        if self._count:
            self.machine.destroy()
        self._count += 1
        disk = self.machine.disk if is_same_path else self._folder / str(self._count)
        machine = self._stack.enter_context(Machine(disk, OFFLINE))
        del machine.env["SPORE_REQUIRE_MOUNT"]
        machine.env.pop("PYTEST_CURRENT_TEST")  # Ultralytics would behave as in its own tests
        machine.cwd = machine.outputs.parent
        machine.env |= {"HOME": str(machine.cwd), "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
        machine.env["SPORE_SAFE_WAIT"] = "20"
        shutil.copytree(ROOT / "tests/trainers/ordinary", machine.cwd, dirs_exist_ok=True)
        (machine.cwd / ".config").mkdir()
        (machine.cwd / "job.sh").write_text(JOB)
        self.machine = self.set_up.join(machine, f"{self.name[-50:].strip('-')}-{self._count}")

    def run(self, command: Sequence[object], *options: object, ending: str = "finished", log: str = "") -> int:
        machine = self.machine
        machine.env["ENDING"] = ending
        prefix = ("sh", "-c", f'exec "$@" >{log} 2>&1', "sh") if log else ()
        machine.start(self.name, ["sh", "job.sh", *command], *options, prefix=prefix)
        if ending == "preempted":
            waiting = machine.disk / "waiting"
            machine.until(lambda: waiting.exists() or machine.process.poll() is not None, "the program has saved")
            machine.give_notice(120)
        return machine.wait()

    def ends(self, ending: str, command: Sequence[object], *options: object, log: str = "") -> None:
        """Make an attempt that ends with the ending's code, and move on to another machine."""
        assert self.run(command, *options, ending=ending, log=log) == CODES[ending], self.machine.said()
        self.rent()

    def is_refused(self, command: Sequence[object], *options: object, naming: Sequence[str]) -> None:
        assert self.run(command, *options) == 1, self.machine.said()
        assert all(words in self.machine.said() for words in naming), self.machine.said()

    def restored(self, *options: str) -> Path:
        folder = self._folder / "restored"
        shutil.rmtree(folder, ignore_errors=True)
        self.set_up.spore("restore", self.name, folder, *options)
        return folder

    def models(self, pattern: str = "*.pt", *options: str) -> list[str]:
        """Return the rates in each stored save of `loop.py`."""
        found = []
        for path in self.restored(*options).rglob(pattern):
            with zipfile.ZipFile(path) as save:
                found.append(save.read("archive/data.pkl").decode())
        return sorted(found)


@pytest.fixture
def user(set_up: SetUp, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[User]:
    with ExitStack() as stack:
        user = User(set_up, tmp_path, re.sub(r"\W|_", "-", request.node.callspec.id), stack)
        user.rent()
        yield user


# --- the slips ---


def other_dir(user: User, ending: str) -> None:
    user.ends(ending, [*LOOP, "--out", "output"])
    assert "aaa" in user.models()


def model_beside(user: User, ending: str) -> None:
    user.ends(ending, [*LOOP, "--export", "final_model/model.pt"])
    assert user.models("model.pt") == ["aaa"]
    assert user.models("step-3.pt") == ["aaa"]


def behind_link(user: User, ending: str) -> None:
    """The saves are outside both --dir and the working directory."""
    machine = user.machine
    scratch = machine.disk / "scratch"
    scratch.mkdir()
    machine.outputs.mkdir()
    (machine.outputs / "saves").symlink_to(scratch)
    command = [*LOOP, "--out", "outputs/saves"]
    code = user.run(command, ending=ending)
    if code == 74:
        assert f"--dir {scratch}" in machine.said()
        (machine.disk / "notice").unlink(missing_ok=True)
        code = user.run(command, "--dir", scratch, *RESUME, ending=ending)
    assert code == CODES[ending], machine.said()
    user.rent()
    assert "aaa" in user.models()


def unmounted(user: User, ending: str) -> None:
    empty = ("--to", user.machine.disk / "mnt/runs")
    user.is_refused(LOOP, *empty, naming=["mount its volume", "--no-require-mount"])
    assert not list(user.machine.outputs.iterdir())
    assert user.run(LOOP, *empty, "--no-require-mount") == 0, user.machine.said()
    user.rent()
    user.ends(ending, LOOP)
    assert "aaa" in user.models()


def no_resume(user: User, ending: str) -> None:
    user.ends(ending, LOOP)
    user.machine.env["STEPS"] = "1"
    if ending == "finished":
        user.ends(ending, LOOP)  # it is skipped
        assert user.models()[-1] == "aaa"
        return
    user.is_refused(LOOP, naming=["--resume-args", "--no-require-resume"])
    user.rent()
    user.ends("failed", LOOP, *RESUME)
    assert "aaaaaa" in user.models()
    user.ends("finished", LOOP, "--no-require-resume")


def corrected(user: User, ending: str) -> None:
    """The user changes the rate, in the same working directory."""
    assert user.run(LOOP, *RESUME, ending=ending) == CODES[ending], user.machine.said()
    if ending == "preempted":
        user.rent(is_same_path=True)
    changed = [*LOOP, "--rate", "b"]
    if ending == "finished":
        user.is_refused(changed, *RESUME, naming=["loop.py`", "loop.py --rate b`", "--fresh", "--same-run"])
        assert user.run(changed, *RESUME, "--same-run") == 0
        assert user.models()[-1] == "aaa"
    else:
        assert user.run(changed, *RESUME) == 0, user.machine.said()
        assert user.models()[-1] == "aaabbb"
    user.ends("finished", changed, *RESUME, "--fresh")
    assert user.models() == ["b", "bb", "bbb"]


def name_taken(user: User, ending: str) -> None:
    """Another user picks the name. `--fresh` then stays in that user's line."""
    user.ends(ending, [*LOOP, "--export", "outputs/token=secret.pt"], *RESUME)
    first = json.loads(user.set_up.spore("restore", user.name, "--list", "--json").stdout)[0]["snapshot"]
    other = [*LOOP, "--rate", "b"]
    user.is_refused(other, *RESUME, naming=["--export", "--rate b", "--name", "--fresh", "--same-run"])
    assert "secret" not in user.machine.said()
    user.ends("preempted", other, *RESUME, "--fresh")
    assert user.models() == ["b", "bb", "bbb"]
    for _ in range(2):  # it continues, and is then skipped
        assert user.run(other, *RESUME, "--fresh") == 0, user.machine.said()
        assert user.models()[-1] == "b" * 6
    assert "aaa" in user.models("*.pt", "--snapshot", first)


def job_id(user: User, ending: str) -> None:
    """Each attempt has another working directory, and other arguments."""
    user.ends(ending, [*LOOP, "--export", "outputs/job-a.pt"], *RESUME)
    second = [*LOOP, "--export", "outputs/job-b.pt"]
    user.is_refused(second, *RESUME, naming=["--same-run"])
    user.ends("finished", second, *RESUME, "--same-run")
    assert user.models()[-1] == "a" * (3 if ending == "finished" else 6)


def bare_call(library: str) -> Callable[[User, str], None]:
    def slip(user: User, ending: str) -> None:
        command = [TRAINER_PYTHON, "bare.py", library]
        again = ["--again"] if ending == "finished" else []
        user.ends(ending, command)
        user.machine.env["STEPS"] = "5"
        if ending == "finished":
            assert user.run(command) == 0, user.machine.said()  # it is skipped
        else:
            user.is_refused(command, naming=["--auto-resume"])
        assert "a step" not in user.machine.said()
        assert user.run(command, *again, "--auto-resume") == 0, user.machine.said()
        assert user.machine.said().count("a step") == 2

    return slip


SLIPS = {
    **{slip.__name__: slip for slip in (other_dir, model_beside, behind_link, unmounted, no_resume)},
    **{slip.__name__: slip for slip in (corrected, name_taken, job_id)},
    "bare_train": bare_call("transformers"),
    "bare_fit": bare_call("lightning"),
}


@pytest.mark.main(cases=["model_beside-finished-fleet", "name_taken-finished-to"])
@ROUTES
@pytest.mark.parametrize("ending", CODES)
@pytest.mark.parametrize("slip", SLIPS)
def test_a_slip_costs_no_work_and_its_remedies_work(slip: str, ending: str, user: User) -> None:
    SLIPS[slip](user, ending)


# --- the ordinary programs ---


@dataclass(frozen=True)
class Ordinary:
    command: Sequence[object]
    result: str  # a glob that must match in the restored run
    endings: Sequence[str] = tuple(CODES)
    options: Sequence[str] = ()
    log: str = ""


ORDINARY = {
    "shards": Ordinary([sys.executable, "parts.py", "outputs/shard-{}.pt"], "shard-3.pt"),
    "folds": Ordinary([sys.executable, "parts.py", "outputs/fold_{}/model.pt"], "fold_3/model.pt"),
    "slurm_log": Ordinary(LOOP, "step-3.pt", options=RESUME, log="slurm-7.out"),
    "wandb": Ordinary([PROGRAMS_PYTHON, "tracked.py"], "step-1.pt"),
    "ultralytics": Ordinary([PROGRAMS_PYTHON, "detector.py"], "weights/best.pt", ["finished"]),
    "cache": Ordinary([TRAINER_PYTHON, "cached.py"], "final/model.safetensors", ["finished"]),
    "storage_writer": Ordinary([TRAINER_PYTHON, "consolidated.py"], "final/*.safetensors", ["finished"]),
}


@pytest.mark.slow(cases=["wandb-*", "ultralytics-*"])  # only the long checks install these
@ROUTES
@pytest.mark.parametrize(("name", "ending"), [(name, end) for name, each in ORDINARY.items() for end in each.endings])
def test_an_ordinary_program_finishes_without_a_warning(name: str, ending: str, user: User) -> None:
    program = ORDINARY[name]
    if ending != "finished":
        user.ends(ending, program.command, *program.options, log=program.log)
    assert user.run(program.command, *program.options, log=program.log) == 0, user.machine.said()
    said = (user.machine.cwd / program.log).read_text() if program.log else user.machine.said()
    assert re.findall(r"spore: warning.*", said) == []
    user.machine.destroy()
    restored = user.restored()
    assert list(restored.rglob(program.result))
    assert not [path for path in restored.rglob("*") if path.name in ("token", "hub") or "~incomplete" in path.name]
