"""`spore run` and the agent agree on the checkpoint to resume from, and warn only a command that has started over."""

import shutil
import sys
from pathlib import Path

import pytest

from node.run.checkpoint.injected.spore_auto_resume import DECLINED
from tests.support.clusters.set_ups import SetUp, set_ups

pytestmark = pytest.mark.system

# Follows the file `plan`, so that the command line stays the same. `name@seconds` saves with a wrong clock.
TRAINER = """
import os, pathlib, sys, time, zipfile
os.chdir(sys.argv[1])
for word in pathlib.Path("../plan").read_text().split():
    if word[0] == "<":
        pathlib.Path(word[1:]).read_bytes()
    elif word[0] == "!":
        pathlib.Path(os.environ["SPORE_CHECKPOINTS_FILE"]).with_name(word[1:]).touch()
    elif word == "train":
        time.sleep(2)
    elif word[0] == "-":
        os.unlink(word[1:])
    else:
        name, _, skew = word.partition("@")
        pathlib.Path(name).parent.mkdir(exist_ok=True)
        with zipfile.ZipFile("../new", "w") as file:
            file.writestr("state", os.urandom(8))
        os.utime("../new", (0, time.time() + int(skew or 0)))
        os.rename("../new", name)
sys.exit(3)
"""


class Run:
    def __init__(self, set_up: SetUp, top: Path) -> None:
        self._set_up = set_up
        self._machine = set_up.shared()
        self._top = top

    def attempt(self, plan: str, *options: str, home: str = "a") -> str:
        """Run a plan, and return the messages. Another `home` is another disk."""
        machine = self._machine
        for other in self._top.iterdir():
            if other.name != home:
                shutil.rmtree(other)
        machine.outputs = self._top / home / "project/outputs"
        machine.outputs.parent.mkdir(parents=True, exist_ok=True)
        machine.outputs.with_name("plan").write_text(plan)
        command = [sys.executable, "-c", TRAINER, machine.outputs]
        assert machine.run(self._top.name, command, *options) == 3, machine.said()
        return machine.said()

    def kept(self, rule: str) -> list[str]:
        """Return the checkpoints of the snapshots that a rule keeps."""
        rows = self._set_up.snapshots(self._machine, self._top.name)
        return [row["checkpoint"] for row in rows if row["rule"] == rule]


@pytest.fixture
def run(set_up: SetUp, tmp_path_factory: pytest.TempPathFactory) -> Run:
    return Run(set_up, tmp_path_factory.mktemp("run"))


@pytest.mark.main
@pytest.mark.slow(cases=["fleet-abcd"])
@pytest.mark.parametrize("homes", ["aaaa", "abcd"])
@set_ups(main="fleet")
def test_a_descendant_is_newer_than_its_ancestor_but_a_restart_is_not(run: Run, homes: str) -> None:
    run.attempt("ckpt_2.pt@9000 ckpt_4.pt@9000", home=homes[0])
    said = run.attempt("<ckpt_4.pt ckpt_2.pt@-9000 ckpt_3.pt@-9000", home=homes[1])
    assert "warning" not in said
    assert "was last written" not in said
    assert run.kept("current") == ["ckpt_3.pt"]
    assert "ckpt_4.pt" in run.kept("protected")
    said = run.attempt("ckpt_1.pt", home=homes[2])
    assert "saved ckpt_1.pt without reading the restored ckpt_3.pt" in said
    assert "--rollback" not in said
    assert "is restored to ckpt_3.pt" in run.attempt("", home=homes[3])


@pytest.mark.slow(cases=["fleet-ckpt_2*"])
@pytest.mark.parametrize(
    ("first", "second", "loaded"),
    [
        ("ckpt_2.pt ckpt_4.pt", "<ckpt_2.pt ckpt_3.pt", "ckpt_2.pt"),
        ("fold_0/ckpt_2.pt fold_1/ckpt_4.pt", "<fold_0/ckpt_2.pt fold_0/ckpt_3.pt", "fold_0/ckpt_2.pt"),
        ("ckpt_2.pt ckpt_4.pt", "<ckpt_4.pt -ckpt_4.pt", "ckpt_4.pt"),
    ],
)
@set_ups(main="fleet")
def test_a_command_that_prefers_another_checkpoint_is_protected_silently(
    run: Run, first: str, second: str, loaded: str
) -> None:
    run.attempt(first)
    said = run.attempt(second)
    assert f"resumed from {loaded}" in said
    assert "warning" not in said
    assert run.kept("protected") == first.split()[-1:]


@pytest.mark.slow(cases=["fleet-<*"])
@pytest.mark.parametrize(
    "plan", ["<s/ckpt_2.pt s/ckpt_1.pt", "<first/ckpt_9.pt s/ckpt_1.pt", "s/ckpt_1.pt <s/ckpt_4.pt s/ckpt_3.pt"]
)
@set_ups(main="fleet")
def test_a_restart_that_reads_old_checkpoints_does_not_displace_the_newest(run: Run, plan: str) -> None:
    run.attempt("first/ckpt_9.pt@-9 s/ckpt_2.pt s/ckpt_4.pt")
    assert "--rollback" not in run.attempt(plan)  # a batch job may write new paths in this order too
    assert run.kept("current") == ["s/ckpt_4.pt"]
    assert "s/ckpt_4.pt" in run.kept("protected")


@set_ups(main="fleet")
def test_a_restart_that_may_count_gets_the_command_for_a_rollback(run: Run) -> None:
    run.attempt("ckpt_2.pt ckpt_4.pt")
    said = run.attempt("ckpt_2.pt", "--no-require-resume")
    assert "warning: the command wrote ckpt_2.pt again without reading the restored ckpt_4.pt" in said
    assert "--rollback" in said
    assert run.kept("current") == ["ckpt_4.pt"]


@set_ups(main="fleet")
def test_the_agent_follows_the_checkpoints_that_the_user_selects(run: Run) -> None:
    run.attempt("net_2.pt games_90.pt", "--checkpoints", "net_*")
    said = run.attempt("<net_2.pt net_3.pt games_1.pt", "--checkpoints", "net_*")
    assert "resumed from net_2.pt" in said
    assert "warning" not in said
    assert run.kept("current") == ["net_3.pt"]


@set_ups(main="fleet")
def test_a_start_that_automatic_resume_has_explained_gets_no_advice(run: Run) -> None:
    run.attempt("ckpt_4.pt")
    said = run.attempt(f"!{DECLINED} ckpt_1.pt", "--no-require-resume")
    assert "started over" not in said
    assert "--resume-args" not in said
    assert "ckpt_4.pt" in run.kept("protected")


@pytest.mark.slow(cases=["fleet-"])
@pytest.mark.parametrize("earlier_call", ["", "<last.ckpt"])
@set_ups(main="fleet")
def test_a_declined_checkpoint_is_kept_when_it_is_overwritten(run: Run, earlier_call: str) -> None:
    run.attempt("last.ckpt")
    run.attempt(f"{earlier_call} !{DECLINED} train last.ckpt", "--no-require-resume")
    assert "last.ckpt" in run.kept("protected")


@set_ups(main="fleet")
def test_a_checkpoint_that_the_command_reads_and_overwrites_is_kept_without_a_warning(run: Run) -> None:
    run.attempt("last.ckpt", "--keep-last", "1")
    assert "warning" not in run.attempt("<last.ckpt last.ckpt", "--keep-last", "1")
    assert run.kept("protected") == ["last.ckpt"]
