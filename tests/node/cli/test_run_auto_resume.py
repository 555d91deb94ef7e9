"""Tests the code that `spore run` adds to a command's Python, without the training libraries."""

from __future__ import annotations

import os
import subprocess
import sys
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.run.checkpoint import auto_resume
from node.run.checkpoint.environment import command_environment
from node.run.checkpoint.injected.spore_auto_resume import lightning, records, resumption
from node.run.checkpoint.injected.spore_auto_resume.identity import Identity, identify
from node.run.checkpoint.injected.spore_auto_resume.ranks import Ranks
from tests.support.folders import write_folder


def python(code: str, directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run code in a Python that has only the standard library."""
    env = {"PATH": os.environ["PATH"], **variables}
    env |= auto_resume.environment(env, "run7")
    command = [sys.executable, "-S", "-c", f"import sitecustomize\n{code}"]
    return subprocess.run(command, env=env, cwd=directory, capture_output=True, text=True, check=True)


def test_the_users_sitecustomize_still_runs(tmp_path: Path) -> None:
    write_folder(tmp_path / "own", {"sitecustomize.py": b"print('ran'); MARK = 7"})
    done = python("print(sitecustomize.MARK)", tmp_path, PYTHONPATH=str(tmp_path / "own"))
    assert (done.stdout, done.stderr) == ("ran\n7\n", "")


def test_the_command_sees_its_own_search_path_and_none_of_the_agents_packages(tmp_path: Path) -> None:
    code = "import sys, importlib.util as u; print(sys.path, [u.find_spec(n) for n in ('node', 'protocol', 'storage')])"
    plain = subprocess.check_output([sys.executable, "-S", "-c", code], env={}, cwd=tmp_path, text=True)
    assert python(code, tmp_path).stdout == plain
    assert plain.endswith("[None, None, None]\n")


def test_the_switch_leaves_the_environment_alone() -> None:
    assert auto_resume.environment({"SPORE_AUTO_RESUME": "0"}, "run7") == {}


@pytest.mark.parametrize("version", ["9.0.0", "5.0.0"])
@pytest.mark.parametrize(
    "module", ["transformers.trainer", "pytorch_lightning.trainer.trainer", "stable_baselines3.common.base_class"]
)
def test_an_unknown_library_runs_unchanged_with_a_warning(tmp_path: Path, module: str, version: str) -> None:
    library = module.partition(".")[0]
    files = {
        f"{library}/__init__.py": f"__version__ = '{version}'".encode(),
        f"{module.replace('.', '/')}.py": b"X = 7",
    }
    write_folder(tmp_path / "site", files)
    done = python(f"import {module} as m; print(m.X)", tmp_path, PYTHONPATH=str(tmp_path / "site"))
    assert done.stdout == "7\n"
    assert f"warning: cannot resume the trainer of {library} {version} automatically" in done.stderr


class Attempts:
    """Makes training calls in a run's directory."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._directory, self._monkeypatch, self._number = directory, monkeypatch, 0
        monkeypatch.setenv("SPORE_RUN_DIRS", str(directory))
        self.next()

    def next(self) -> None:
        self._number += 1
        self._monkeypatch.setenv("SPORE_ATTEMPT", f"run7/{self._number}")

    def call(self, settings: str, finishes: bool = False) -> str:
        record, _ = records.claim(self._directory, Identity("model", settings))
        if finishes:
            records.finish(self._directory, record)
        return record.id

    def identity(self, output: str) -> Identity:
        return identify("library", SimpleNamespace(named_parameters=list), str(self._directory / output), {})


@pytest.fixture
def attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Attempts:
    return Attempts(tmp_path, monkeypatch)


@pytest.mark.parametrize("finishes", [False, True])
def test_other_settings_continue_only_an_unfinished_call(attempts: Attempts, finishes: bool) -> None:
    first = attempts.call("seed 1", finishes)
    attempts.next()
    assert (attempts.call("seed 2") == first) is not finishes


@pytest.mark.parametrize("again", [False, True])
def test_an_early_stop_outlasts_preempted_attempts_unless_the_user_passes_again(
    attempts: Attempts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, again: bool
) -> None:
    identity = Identity("model", "same")
    first, _ = records.claim(tmp_path, identity)
    records.finish(tmp_path, first, stop_step=6, step_limit=20)
    options = SimpleNamespace(name="run7", folders=[tmp_path], again=again, resume=SimpleNamespace(automatic=True))
    for _ in range(2):
        for name, value in command_environment(options, tmp_path, None, SimpleNamespace(variables={})).items():
            monkeypatch.setenv(name, value)
        record, _ = records.claim(tmp_path, identity)
        assert (record.id, record.finished, record.stop_step) == (first.id, not again, None if again else 6)


def test_calls_with_different_settings_keep_their_ids_in_any_order(attempts: Attempts) -> None:
    first, second = attempts.call("seed 1"), attempts.call("seed 2")
    attempts.next()
    assert attempts.call("seed 3") not in (first, second)
    assert (attempts.call("seed 2"), attempts.call("seed 1")) == (second, first)


def test_calls_that_cannot_be_told_apart_never_share_an_id(attempts: Attempts) -> None:
    ids = [attempts.call("same", finishes=True), attempts.call("same")]
    attempts.next()
    assert len({*ids, attempts.call("same"), attempts.call("same")}) == 4


@pytest.mark.parametrize("damage", [b"", b"[]", b"{}", b"7", b"\xff"])
def test_a_damaged_record_is_ignored(attempts: Attempts, tmp_path: Path, damage: bytes) -> None:
    first = attempts.call("same")
    (tmp_path / records.RECORDS / f"{first}.json").write_bytes(damage)
    attempts.next()
    assert attempts.call("same") != first


@pytest.mark.parametrize(
    ("steps", "chosen"),
    [
        ({"preempted-step=6": 6, "best": 100}, "best"),
        ({"preempted-step=6": 6, "best": 6}, "preempted-step=6"),
        ({"preempted-step=6": 6, "best": 4}, "preempted-step=6"),
        ({"preempted-step=6": 6, "best": 8, "last": 4}, "best"),
        ({"preempted-step=6": 6, "best": 12, "last": 8}, "last"),
    ],
)
def test_lightnings_save_after_sigterm_is_passed_only_while_it_is_the_newest(
    attempts: Attempts, tmp_path: Path, steps: dict[str, int], chosen: str
) -> None:
    model = SimpleNamespace(named_parameters=list)
    call = resumption.Call("lightning", model, str(tmp_path), str(tmp_path), {}, False, lightning.find)
    label = resumption.begin(call, Ranks()).label
    for name, step in steps.items():
        with zipfile.ZipFile(tmp_path / f"{name}.ckpt", "w") as archive:
            archive.writestr("archive/data.pkl", f"trainer {label} at step {step}.")
    attempts.next()
    assert Path(resumption.begin(call, Ranks()).checkpoint.path).stem == chosen


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("2026-01-02/10-00-00", "2026-02-03/09-30-01", True),
        ("logs/version_0", "logs/version_12", True),
        ("exp3", "exp4", True),
        ("job-3f9a1c77", "job-77b0e2aa", True),
        ("fold_1", "fold_2", False),
        ("2026-01-02/model_0", "2026-01-02/model_1", False),
        ("german", "french", False),
    ],
)
def test_only_dates_and_counters_of_a_directory_may_change(
    attempts: Attempts, one: str, other: str, is_same: bool
) -> None:
    assert (attempts.identity(one).model == attempts.identity(other).model) is is_same


def test_the_variables_of_the_enclosing_loops_identify_a_model(attempts: Attempts) -> None:
    def models(languages: list[str]) -> list[str]:
        found = []
        for _finished in languages:
            pass
        for _fold, (_language, _data) in enumerate((each, object()) for each in languages):
            found.append(attempts.identity("out").model)
        return found

    first, second = models(["de", "fr"])
    assert first != second
    assert models(["de"]) == [first]


def test_a_call_keeps_its_identity_when_other_lines_of_the_script_change(tmp_path: Path) -> None:
    start = "import types, spore_auto_resume.identity as i\nmodel = types.SimpleNamespace(named_parameters=list)\n"
    call = "print(i.identify('library', model, 'out', {}).settings)\n"
    outputs = []
    for script in (start + call + call, f"{start}import os\n{call}\n{call}"):
        (tmp_path / "script.py").write_text(script)
        outputs.append(python("import script", tmp_path, PYTHONDONTWRITEBYTECODE="1").stdout.split())
    assert outputs[0] == outputs[1]
    assert len(set(outputs[0])) == 2
