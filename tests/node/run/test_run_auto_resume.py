"""Tests the code that `spore run` adds to a command's Python, without the training libraries."""

import json
import math
import os
import subprocess
import sys
import zipfile
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.run.checkpoint import auto_resume
from node.run.checkpoint.environment import CommandFiles
from node.run.checkpoint.injected.spore_auto_resume import (
    data,
    description,
    identity,
    labels,
    records,
    resumption,
)
from node.run.checkpoint.injected.spore_auto_resume.batches import Batch
from node.run.checkpoint.injected.spore_auto_resume.choice import Limit, choose
from node.run.checkpoint.injected.spore_auto_resume.identity import Identity, identify
from node.run.checkpoint.injected.spore_auto_resume.ranks import Ranks
from node.run.checkpoint.injected.spore_auto_resume.stoppers import Stoppers
from tests.support.disks.folders import write_folder


def python(code: str, directory: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run code in a Python that has only the standard library."""
    env = {"PATH": os.environ["PATH"], **variables}
    env |= {"SPORE_AUTO_RESUME": "1"} | auto_resume.environment(env, "run7")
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


@pytest.mark.costly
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
        self._monkeypatch.setenv("SPORE_AUTO_RESUME", "1")
        self._monkeypatch.setenv("SPORE_ATTEMPT", f"run7/{self._number}{os.urandom(8).hex()}")

    def call(
        self,
        rate: str = "1",
        command: str = "train",
        saves: int = 0,
        steps: int = 20,
        batch: Batch | None = None,
        script_choice: object = None,
        rows: str = "",
    ) -> int:
        """Make a call that saves at one step, and return the step at which it began."""
        label = labels.Label(essentials={"rate": rate}, details={"command": command})
        if rows:
            label.essentials["the training data"] = rows
        if batch:
            label.batch.update(batch._asdict())
            label.details.update(size=str(batch.size), accumulation=str(batch.accumulation))
        limit = Limit(steps, math.inf)
        call = resumption.Call(str(self._directory), label, limit, Identity("model", rate), script_choice)
        begun = resumption.begin("library", lambda: call, Ranks())
        if saves:
            self.save(f"{begun.label.trainer}.ckpt", replace(begun.label, step=saves).text())
        return begun.checkpoint.label.step if begun.checkpoint else 0

    def save(self, name: str, text: str) -> None:
        with zipfile.ZipFile(self._directory / name, "w") as archive:
            archive.writestr("archive/data.pkl", text)

    def identity(self, output: str) -> Identity:
        return identify("library", SimpleNamespace(named_parameters=list), str(self._directory / output), {})


@pytest.fixture
def attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Attempts:
    return Attempts(tmp_path, monkeypatch)


def test_by_default_a_bare_call_is_stopped_and_the_option_continues_it(
    attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SPORE_REQUIRE_RESUME", "1")
    monkeypatch.delenv("SPORE_AUTO_RESUME")
    attempts.call(saves=6)
    attempts.next()
    monkeypatch.delenv("SPORE_AUTO_RESUME")
    assert attempts.call(rate="of another model") == 0
    with pytest.raises(SystemExit):
        attempts.call()
    monkeypatch.delenv("SPORE_REQUIRE_RESUME")
    assert attempts.call() == 0
    attempts.next()
    assert attempts.call() == 6


@pytest.mark.parametrize("step", [6, 20])
def test_a_call_with_an_overridden_setting_starts_over(
    attempts: Attempts, capsys: pytest.CaptureFixture[str], step: int
) -> None:
    attempts.call(rate="1", saves=step)
    attempts.next()
    assert attempts.call(rate="2") == 0
    assert "rate was 1 and is now 2" in capsys.readouterr().err


@pytest.mark.parametrize(("rate", "rows"), [("2", "first split"), ("1", "second split")])
def test_the_advice_to_resume_anyway_names_the_risk_of_other_data(
    attempts: Attempts, capsys: pytest.CaptureFixture[str], rate: str, rows: str
) -> None:
    attempts.call(rows="first split", saves=6)
    attempts.next()
    assert attempts.call(rate=rate, rows=rows) == 0
    advice = capsys.readouterr().err.splitlines()[-1]
    assert "--resume-anyway" in advice
    assert ("trained on other data" in advice) == (rows == "second split")


@pytest.mark.parametrize(("step", "beginning"), [(6, 6), (20, 0)])
def test_another_detail_continues_a_call_only_if_steps_remain(attempts: Attempts, step: int, beginning: int) -> None:
    attempts.call(saves=step)
    attempts.next()
    assert attempts.call(command="train --alpha 2") == beginning


def batch_of(size: int, accumulation: int, devices: int, counts: str = "steps", name: str = "size") -> Batch:
    return Batch(size, accumulation, devices, "steps" in counts, "batches" in counts, name, "accumulation")


@pytest.mark.parametrize(
    ("before", "now", "remedy"),
    [
        (batch_of(8, 1, 1), batch_of(8, 1, 2), "size=4 on each device"),
        (batch_of(8, 1, 2), batch_of(8, 1, 1), "size=16 on each device, or accumulation=2"),
        (batch_of(8, 1, 1), batch_of(16, 2, 1), "size=8 on each device and accumulation=1"),
        (batch_of(8, 1, 1), batch_of(8, 1, 3), "one device"),
        (batch_of(8, 4, 1, name=""), batch_of(8, 4, 2, name=""), "accumulation=2"),
        (batch_of(8, 1, 2, "batches"), batch_of(8, 2, 1, ""), "size=16 on each device and accumulation=1"),
        (batch_of(8, 1, 2, ""), batch_of(8, 1, 3), "2 devices"),
        (batch_of(8, 1, 2), batch_of(8, 2, 1), None),
        (batch_of(8, 1, 2, ""), batch_of(8, 1, 1, ""), None),
        (None, batch_of(8, 1, 2), None),
    ],
)
def test_another_global_batch_is_declined_with_the_settings_that_restore_it(
    attempts: Attempts, capsys: pytest.CaptureFixture[str], before: Batch | None, now: Batch, remedy: str | None
) -> None:
    attempts.call(batch=before, saves=6)
    attempts.next()
    assert attempts.call(batch=now) == (0 if remedy else 6)
    assert (f"; use {remedy}\n" in capsys.readouterr().err) == bool(remedy)


def test_a_finished_call_stays_finished_on_other_devices(attempts: Attempts) -> None:
    attempts.call(batch=batch_of(8, 1, 1), saves=20)
    for size in (8, 4):
        attempts.next()
        assert attempts.call(batch=batch_of(size, 1, 2)) == 20


def test_a_script_that_resumes_itself_is_warned_of_another_batch(
    attempts: Attempts, capsys: pytest.CaptureFixture[str]
) -> None:
    attempts.call(batch=batch_of(8, 1, 1), saves=6)
    attempts.next()
    attempts.call(batch=batch_of(8, 1, 2), script_choice=True)
    assert "warning: the script chooses its own checkpoint, but the global batch" in capsys.readouterr().err


def test_again_repeats_each_finished_call_once_although_it_is_preempted(
    attempts: Attempts, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts.call("1", saves=20)
    attempts.call("2", saves=20)
    attempts.next()
    monkeypatch.setenv("SPORE_AGAIN", "1")
    assert attempts.call("1", saves=6) == 0
    attempts.next()
    monkeypatch.delenv("SPORE_AGAIN")
    assert (attempts.call("1"), attempts.call("2")) == (6, 0)


@pytest.mark.parametrize("difference", ["rate", "command"])
def test_the_calls_of_a_sweep_keep_their_checkpoints_in_any_order(attempts: Attempts, difference: str) -> None:
    attempts.call(**{difference: "1"}, saves=5)
    attempts.call(**{difference: "2"}, saves=6)
    attempts.next()
    assert [attempts.call(**{difference: value}) for value in "321"] == [0, 6, 5]


def test_calls_that_cannot_be_told_apart_never_share_a_checkpoint(attempts: Attempts) -> None:
    assert (attempts.call(saves=20), attempts.call(saves=6)) == (0, 0)
    attempts.next()
    assert (attempts.call(), attempts.call()) == (0, 0)


@pytest.mark.parametrize("damage", [None, b"", b"[]", b"{}", b"7", b"\xff"])
def test_a_whole_record_of_0_4_0_resumes_only_the_same_call(
    attempts: Attempts, tmp_path: Path, damage: bytes | None
) -> None:
    record = json.dumps(asdict(Identity("model", "1"))).encode()
    write_folder(tmp_path / records.RECORDS, {"ab12.json": record if damage is None else damage})
    attempts.save("preempted-step=6.ckpt", "trainer ab12 at step 6.")
    assert (attempts.call("2"), attempts.call("1")) == (0, 6 if damage is None else 0)


def test_choosing_opens_no_restored_checkpoint(
    attempts: Attempts, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts.call(saves=6)
    attempts.next()
    files = CommandFiles()
    files.index_labels(SimpleNamespace(folders=[tmp_path], auto_resume=True, again=False), [])
    monkeypatch.setenv("SPORE_CHECKPOINTS_FILE", files.variables["SPORE_CHECKPOINTS_FILE"])
    monkeypatch.delattr(zipfile, "ZipFile")
    assert attempts.call() == 6
    files.close()


def test_a_dataset_is_known_by_its_files_content_and_no_stream_is_consumed(tmp_path: Path) -> None:
    stream = iter(range(3))
    digests = []
    for name, content in (("here", b"1"), ("moved", b"1"), ("edited", b"2")):
        write_folder(tmp_path / name, {"rows.csv": content})
        digests.append(data.digest_of(SimpleNamespace(root=tmp_path / name, stream=stream, num_workers=len(name))))
    assert digests[0] == digests[1] != digests[2]
    assert list(stream) == [0, 1, 2]


def test_a_large_attribute_hides_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "VALUES_MAX", 1000)
    rows = [{"text": "a b"}] * 1000
    assert len({data.digest_of(SimpleNamespace(dataset=rows, indices=[fold])) for fold in (1, 2)}) == 2


def test_cached_features_and_appended_text_are_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(data, "BYTES_MAX", 100)
    assert data.digest_of("a b " * 100) != data.digest_of("a b " * 101)
    assert len({data.digest_of(SimpleNamespace(cached_features=[each])) for each in (1, 2)}) == 2


def test_the_order_of_files_counts_only_in_a_split() -> None:
    subset = type("Subset", (SimpleNamespace,), {"__module__": "torch.utils.data"})
    orders = (["a.png", "b.png"], ["b.png", "a.png"])
    assert len(set(map(data.digest_of, orders))) == 1
    assert len({data.digest_of(subset(dataset=each, indices=[0])) for each in orders}) == 2


@pytest.mark.parametrize(("name", "is_same"), [("train.cache", True), ("other.cache", False)])
def test_a_cache_beside_its_source_is_not_data(tmp_path: Path, name: str, is_same: bool) -> None:
    (tmp_path / "train.txt").write_text("1")
    before = data.digest_of(tmp_path)
    (tmp_path / name).write_text("2")
    assert (data.digest_of(tmp_path) == before) is is_same


@pytest.mark.parametrize(("kind", "items"), [(dict, {"a": 1}), (list, ["a.png"]), (tuple, ["a.png"])])
def test_a_digest_runs_no_code_of_a_container(kind: type, items: object) -> None:
    lazy = type("Lazy", (kind,), dict.fromkeys(["__getitem__", "__iter__", "__len__", "items"]))
    assert data.digest_of(lazy(items)) == data.digest_of(kind(items))


@pytest.mark.costly
def test_only_a_sample_of_a_large_dictionary_is_examined(monkeypatch: pytest.MonkeyPatch) -> None:
    examined = []
    monkeypatch.setattr(data, "ascii", lambda key: examined.append(key) or key, raising=False)
    data.digest_of({f"k{each}": 0 for each in range(3 * data.ITEMS_MAX)})
    assert len(examined) == data.ITEMS_MAX


@pytest.mark.parametrize("count", ["wait", "strikes", "epochs_since_best", "early_stopping_patience_counter"])
def test_only_the_count_of_bad_evaluations_ends_patience(count: str) -> None:
    callback = SimpleNamespace(patience=3, best_step=0, step_count=0, **{count: 0})
    stoppers = Stoppers([callback])
    callback.best_step = callback.step_count = 100
    assert not stoppers.have_lost_patience()
    setattr(callback, count, 3)
    assert stoppers.have_lost_patience()


class Options:
    def __init__(self, **values: int) -> None:
        vars(self).update(values)


@pytest.mark.parametrize("kind", [dict, Options, partial(partial, max)])
@pytest.mark.parametrize("name", ["alpha", "n_steps", "diffusion.steps", "clip_seconds", "hidden_nodes"])
def test_a_nested_setting_is_described(kind: type, name: str) -> None:
    assert len({description.text(kind(**{name: each})) for each in (1, 1, 2)}) == 2


def test_a_number_of_steps_that_is_the_limit_may_change() -> None:
    described = []
    for steps in (10, 20):
        token = identity.step_limit.set(steps)
        described.append(description.settings({"num_steps": steps}))
        identity.step_limit.reset(token)
    assert described[0] == described[1]


@pytest.mark.parametrize(("detail", "resumes"), [("beta", False), (description.LIMIT, True)])
def test_another_number_with_another_setting_is_another_training(detail: str, resumes: bool) -> None:
    saved = labels.Label(essentials={"rate": "1"}, details={description.NUMBER: "1", detail: "1"})
    call = replace(saved, details=dict.fromkeys(saved.details, "5"))
    verdict = choose(call, Limit(20, math.inf), [labels.Checkpoint("last.ckpt", saved)])
    assert (not verdict.objections) is resumes


AGENT = b"""
class BaseAlgorithm:
    num_timesteps, _total_timesteps = 4, 10
    load = classmethod(lambda cls, path: cls())
    def _setup_learn(self, total_timesteps, reset_num_timesteps=True):
        print(total_timesteps)
"""


@pytest.mark.costly
@pytest.mark.parametrize(("path", "budget"), [("os.environ['SPORE_RESUME_FROM']", 6), ("'best.zip'", 10)])
def test_an_agent_keeps_its_count_only_if_spore_passed_its_file(tmp_path: Path, path: str, budget: int) -> None:
    write_folder(tmp_path / "site", {"stable_baselines3/common/base_class.py": AGENT})
    code = f"import os, stable_baselines3.common.base_class as m; m.BaseAlgorithm.load({path})._setup_learn(10)"
    done = python(code, tmp_path, PYTHONPATH=str(tmp_path / "site"), SPORE_RESUME_FROM=str(tmp_path / "best.zip"))
    assert int(done.stdout) == budget


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("2026-01-02/10-00-00", "2026-02-03/09-30-01", True),
        ("logs/version_0", "logs/version_12", True),
        ("exp3", "exp4", True),
        ("job-3f9a1c77", "job-77b0e2aa", True),
        ("exp", "exp2", True),
        pytest.param("Nov30_23-06-43", f"Dec01_01-02-03_{os.uname().nodename}", True, id="tensorboard"),
        ("2026.01.02", "2026.02.03", True),
        ("beta_0.1", "beta_0.5", False),
        ("1e-05", "2e-05", False),
        ("fold_1", "fold_2", False),
        ("2026-01-02/model_0", "2026-01-02/model_1", False),
        ("german", "french", False),
    ],
)
def test_only_dates_and_counters_of_a_directory_may_change(
    attempts: Attempts, tmp_path: Path, one: str, other: str, is_same: bool
) -> None:
    first, second = (identity.output_names(str(tmp_path / each))[1] for each in (one, other))
    assert (first == second) is is_same


@pytest.mark.costly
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


@pytest.mark.costly
def test_a_call_keeps_its_identity_when_other_lines_of_the_script_change(tmp_path: Path) -> None:
    start = "import types, spore_auto_resume.identity as i\nmodel = types.SimpleNamespace(named_parameters=list)\n"
    call = "print(i.identify('library', model, 'out', {}).settings)\n"
    outputs = []
    for script in (start + call + call, f"{start}import os\n{call}\n{call}"):
        (tmp_path / "script.py").write_text(script)
        outputs.append(python("import script", tmp_path, PYTHONDONTWRITEBYTECODE="1").stdout.split())
    assert outputs[0] == outputs[1]
    assert len(set(outputs[0])) == 2
