"""Tests which processes of a command repeat an earlier attempt's randomness. The trainer is a small stand-in."""

from __future__ import annotations

import os
import random
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.run.checkpoint import auto_resume
from node.run.checkpoint.environment import CommandFiles
from node.run.checkpoint.injected.spore_auto_resume import rejections
from node.run.checkpoint.injected.spore_auto_resume.labels import Label

SCRIPT = """
import multiprocessing, os, random, sys

ATTEMPT = os.getenv("SPORE_ATTEMPT")

def play():
    print("game", random.random())

def train():
    import zipfile
    from spore_auto_resume import check, choice, labels, ranks, resumption
    print("split", random.random())
    call = resumption.Call("out", labels.Label(essentials={"rate": "1"}), choice.Limit(9, 9), None)
    begun = resumption.begin("library", lambda: call, ranks.Ranks())
    with zipfile.ZipFile("out/last.ckpt", "w") as archive:
        archive.writestr("archive/data.pkl", check.Check(begun, ranks.Ranks()).label_for_save(None, []).text())
    if os.path.exists("finish"):
        begun.finish(True, ranks.Ranks())

if __name__ == "__main__":
    if "spawn" in sys.argv:
        for target in (play, train):
            child = multiprocessing.get_context("spawn").Process(target=target)
            child.start()
            child.join()
    elif "fork" in sys.argv:
        import functools, spore_auto_resume.resumption
        Process = multiprocessing.get_context("fork").Process
        main = lambda role: globals()[role]()
        for role in ("play", "train"):
            child = {
                "subclass": type(role, (Process,), {"run": lambda self: main(role)})(),
                "keyword": Process(target=main, kwargs={"role": role}),
                "partial": Process(target=functools.partial(main, role)),
            }[sys.argv[2]]
            child.start()
            child.join()
    else:
        play() if "play" in sys.argv or os.getenv("ROLE") or os.getenv("RANK") else train()
"""


def attempt(project: Path, *command: str) -> tuple[list[str], list[str]]:
    """Run a command, and return the first numbers that its trainers and its players have drawn."""
    (project / "out").mkdir(exist_ok=True)
    (project / "main.py").write_text(SCRIPT)
    with closing(CommandFiles()) as files:
        options = SimpleNamespace(folders=[project / "out"], resume=SimpleNamespace(automatic=True), again=False)
        files.index_labels(options, command)
        env = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "SPORE_RUN_DIRS": str(project / "out")}
        env |= auto_resume.environment(env, "run7") | files.variables
        lines = subprocess.check_output(command, env=env, cwd=project, text=True).splitlines()
    return [each[6:] for each in lines if "split" in each], [each[5:] for each in lines if "game" in each]


@pytest.mark.parametrize(
    "line",
    [
        "python main.py play; ROLE=1 python main.py; RANK=1 python main.py; python main.py",
        "python -m main play; python -m main --epochs $$ --out out/$(date +%s%N)",
        "python main.py play; SPORE_ATTEMPT=run7/$(test -e out/last.ckpt && echo 12345)abcdef12 python main.py",
        "python main.py spawn",
        "python main.py fork subclass",
        "python main.py fork keyword",
        "python main.py fork partial",
    ],
)
def test_only_the_trainer_repeats_its_randomness(tmp_path: Path, line: str) -> None:
    splits, games = attempt(tmp_path, "sh", "-c", line)
    next_splits, next_games = attempt(tmp_path, "sh", "-c", line)
    assert splits == next_splits
    assert len({*splits, *games, *next_games}) == 1 + 2 * len(games) > 1


def test_the_command_itself_keeps_its_seed_with_other_arguments(tmp_path: Path) -> None:
    assert attempt(tmp_path, "python", "main.py") == attempt(tmp_path, "python", "main.py", "--alpha", "2")


def test_a_loop_repeats_a_seed_only_until_the_training_has_finished(tmp_path: Path) -> None:
    line = "python main.py; touch finish; python main.py; python main.py"
    crashed, retried, following = attempt(tmp_path, "sh", "-c", line)[0]
    assert crashed == retried != following


def test_a_run_has_one_hash_seed_unless_the_user_sets_one() -> None:
    first, second, other = (auto_resume.environment({}, run)["PYTHONHASHSEED"] for run in ("a", "a", "b"))
    assert first == second != other
    assert auto_resume.environment({"PYTHONHASHSEED": "random"}, "a")["PYTHONHASHSEED"] == "random"


def test_damage_hides_no_other_rejection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SPORE_RUN_DIRS", str(tmp_path))
    generator = random.Random(7)
    for step in range(100):
        with (tmp_path / rejections.FILE).open("ab") as file:
            file.write(generator.choice([generator.randbytes(20), b'{"save": "', b"[]", b"7", b'{"save": 1}']))
        rejections.add(Label(step=step), "why", is_final=True)
    assert rejections.read() == {rejections.key_of(Label(step=step)): ("why", True) for step in range(100)}


def test_a_resumed_trainer_with_workers_warns_about_seeds(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    code = "import main\nwith main.multiprocessing.get_context('fork').Pool(1): main.train()"
    for is_told in (False, True):
        attempt(tmp_path, "python", "-c", code)
        assert ("seeds for its workers" in capfd.readouterr().err) is is_told
