"""Tests which processes of a command repeat an earlier attempt's randomness. The trainer is a small stand-in."""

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
from node.run.checkpoint.seeds import write_seeds
from node.run.command.resumption_report import ResumptionReport
from tests.support.known_faults import known_fault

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


def attempt(project: Path, *command: str, report: ResumptionReport | None = None) -> tuple[list[str], list[str]]:
    """Run a command, and return the first numbers that its trainers and its players have drawn."""
    (project / "out").mkdir(exist_ok=True)
    (project / "main.py").write_text(SCRIPT)
    with closing(CommandFiles()) as files:
        options = SimpleNamespace(folders=[project / "out"], auto_resume=True, again=False)
        files.index_labels(options, command)
        env = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "SPORE_RUN_DIRS": str(project / "out")}
        env |= {"SPORE_AUTO_RESUME": "1"} | auto_resume.environment(env, "run7") | files.variables
        lines = subprocess.check_output(command, env=env, cwd=project, text=True).splitlines()
        if report is not None:
            report.check(files.folder, started_over=False)
    return [each[6:] for each in lines if "split" in each], [each[5:] for each in lines if "game" in each]


@pytest.mark.costly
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


@pytest.mark.costly
def test_the_command_itself_keeps_its_seed_with_other_arguments(tmp_path: Path) -> None:
    assert attempt(tmp_path, "python", "main.py") == attempt(tmp_path, "python", "main.py", "--alpha", "2")


@pytest.mark.costly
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


def program(code: str) -> tuple[str, ...]:
    """Return a command whose files and workers are followed, as they are once it has imported torch."""
    start = "from main import *; import logging, shutil, sqlite3, spore_auto_resume.draws as draws; draws.watch()"
    return "python", "-c", f"{start}\n{code}"


@pytest.mark.costly
@pytest.mark.parametrize(
    "code",
    [
        "print(random.random(), file=open('games.jsonl', 'a'))",
        "with open('out/games.jsonl', 'a') as file: print(random.random(), file=file)",
        "buffered = open('games.jsonl', 'a'); print(random.random(), file=buffered)",
        "sqlite3.connect('games.db').execute(f'create table t{random.getrandbits(60)} (move)')",
        "random.random(); os.system('echo by a library >> out/games.h5')",
        "os.system(f'true --seed {random.getrandbits(30)}')",
        "pool = multiprocessing.get_context('fork').Pool(1)",
        "multiprocessing.get_context('spawn').Process(target=abs, args=[random.random()]).start()",
        "train()",
    ],
)
def test_numbers_are_not_repeated_after_data_workers_or_an_earlier_call(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], code: str
) -> None:
    command = program(f"{code}\ntrain()")
    first, _ = attempt(tmp_path, *command)
    assert "the next attempt gets new random numbers" in capfd.readouterr().err
    assert set(first).isdisjoint(attempt(tmp_path, *command)[0])


def requests_of(project: Path, code: str) -> list[dict[str, object]]:
    """Run an attempt, and return what `spore run` tells its agent."""
    requests: list[dict[str, object]] = []
    report = ResumptionReport("run7", print)
    report.send = lambda **facts: requests.append(facts)
    attempt(project, *program(code), report=report)
    return requests


@pytest.mark.costly
def test_an_unseeded_script_that_writes_a_file_is_reported_unless_it_has_resumed(tmp_path: Path) -> None:
    code = "random.random(); open('label2id.json', 'w').write('{}'); train()"
    assert requests_of(tmp_path, code) == [{"edited": "", "started_over": False, "unseeded": True}]
    assert requests_of(tmp_path, code) == []  # the stand-in's model does not depend on the numbers


@pytest.mark.costly
@pytest.mark.parametrize(
    "code", ["random.random(); train()", "random.seed(1); random.random(); open('plot.png', 'w').write('1'); train()"]
)
def test_a_script_with_a_seed_or_without_files_is_not_reported(tmp_path: Path, code: str) -> None:
    assert requests_of(tmp_path, code) == []


@pytest.mark.costly
def test_logs_settings_copies_and_earlier_data_leave_the_seed(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    command = program(
        "open('out/rows.csv', 'w').write('1'); random.random(); os.system('true')\n"
        "open('out/config.json', 'w').write('1'); shutil.copy('out/rows.csv', 'out/copy.csv')\n"
        "logging.basicConfig(filename='out/run.txt'); logging.error('begins'); train()"
    )
    assert attempt(tmp_path, *command) == attempt(tmp_path, *command)
    said = capfd.readouterr().err
    assert said.count("repeat those of the first attempt") == 1
    assert "if the script has drawn" in said
    assert "warning" not in said


@pytest.mark.costly
def test_a_script_that_skips_its_finished_training_plays_new_games(tmp_path: Path) -> None:
    (tmp_path / "finish").touch()
    command = program("os.path.exists('out/last.ckpt') or train(); play(); play(); open('games', 'a')")
    assert len({game for _ in range(3) for game in attempt(tmp_path, *command)[1]}) == 6


def test_the_seed_in_an_older_label_of_a_second_call_is_not_offered(tmp_path: Path) -> None:
    calls = [Label("a", seeds={"loop": "7"}), Label("b", seeds={"loop": "7"}, serial=1), Label("c", seeds={"one": "8"})]
    write_seeds(calls, [], False, tmp_path)
    assert os.listdir(tmp_path / "seeds") == ["one"]


@pytest.mark.costly
def test_the_import_of_rich_is_no_draw_and_hides_none(tmp_path: Path) -> None:
    for before, repeats in (("pass", True), ("random.random()", False)):
        project = tmp_path / str(repeats)
        (project / "rich").mkdir(parents=True)
        (project / "rich/__init__.py").touch()
        (project / "rich/style.py").write_text(f"import random; {before}; random.getrandbits(24)")
        command = program("import rich.style; open('out/rows.csv', 'w').write('1'); train()")
        assert (attempt(project, *command) == attempt(project, *command)) == repeats


@pytest.mark.costly
def test_a_query_of_git_or_the_gpu_is_no_worker(tmp_path: Path) -> None:
    command = program("random.random(); os.system('git log -1'); os.system('nvidia-smi -i 0'); train()")
    assert attempt(tmp_path, *command) == attempt(tmp_path, *command)


@pytest.mark.costly
def test_threads_can_build_tuples_while_others_open_files(tmp_path: Path) -> None:
    code = (
        "from concurrent.futures import ThreadPoolExecutor; sys.setswitchinterval(1e-6)\n"
        "shard = lambda number: tuple(open(f'out/{number}-{part}', 'w').close() for part in range(3))\n"
        "print('game', len(list(ThreadPoolExecutor(8).map(shard, range(300)))))"
    )
    assert attempt(tmp_path, *program(code))[1] == ["300"]


@pytest.mark.costly
@pytest.mark.slow(cases=["socket"])
@pytest.mark.parametrize(
    "code",
    ["open('games.log', 'a').write(game)", "import socket; ends = socket.socketpair(); ends[0].send(game.encode())"],
    ids=["log", "socket"],
)
def test_a_game_that_has_left_the_process_is_not_played_again(tmp_path: Path, code: str) -> None:
    command = program(f"game = str(random.random()); print('game', game); {code}; train()")
    _, [first] = attempt(tmp_path, *command)
    _, [second] = attempt(tmp_path, *command)
    with known_fault("A resumed script repeats random numbers"):
        assert first != second
