"""Tests which file of a save the command gets, and when `spore run` refuses to guess, without an agent."""

import os
import pickle
import shutil
import subprocess
import zipfile
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import closing
from itertools import count, permutations
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.run.checkpoint import choice as choice_module
from node.run.checkpoint.choice import Selector
from node.run.checkpoint.contents import Contents, contents_of
from node.run.checkpoint.inventory import Inventory
from node.run.checkpoint.ranking import ranked
from node.run.command.observer import Observer
from node.run.events import Events
from node.run.options import Options, ResumeOptions
from protocol.errors import Code

KEYS = {"": "", "full": "fc.weight param_groups", "weights": "fc.weight", "optimizer": "param_groups"}
PATH = ("--resume", "{path}")
START_SECONDS = 10**9


def save(folder: Path, files: Sequence[str], seconds: float = 0, pause_seconds: float = 0.1) -> None:
    """Write files like those of `torch.save`. Each is PATH[:CONTENTS[:STATE]], and by default has its own state."""
    for position, word in enumerate(files):
        name, contents, state = f"{word}::".split(":")[:3]
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr(f"{path.stem}/data.pkl", f"{KEYS[contents]} {position}")
            archive.writestr(f"{path.stem}/data/0", state or name)
        saved_at = START_SECONDS + seconds + position * pause_seconds
        os.utime(path, (saved_at, saved_at))


def options_for(
    folder: Path, arguments: Sequence[str] = PATH, globs: Sequence[str] = (), command: Sequence[str] = ("a",)
) -> Options:
    resume = ResumeOptions(tuple(arguments), tuple(globs))
    return Options("r", folder, folder, command, None, 0, None, None, 0.0, False, False, resume=resume)


def selector_for(options: Options, said: list[str] | None = None, agreed: Sequence[str] = ()) -> Selector:
    selector = Selector(options, (said if said is not None else []).append)
    selector.begin(ranked(Inventory([options.folder], options.resume.globs).scan().checkpoints), agreed)
    return selector


def passed(folder: Path, agreed: Sequence[str] = (), globs: Sequence[str] = ()) -> str | None:
    """Return the path that `{path}` gets, or None if spore refuses."""
    selector = selector_for(options_for(folder, globs=globs), agreed=agreed)
    if selector.choice.certain is None:
        with pytest.raises(CommandError) as raised:
            selector.require_usable()
        assert (raised.value.exit_code, raised.value.code) == (2, Code.INVALID_REQUEST)
        return None
    selector.require_usable()
    return os.path.relpath(selector.arguments()[1], folder)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ("model020000.pt ema_0.9999_020000.pt opt020000.pt", "model020000.pt"),
        ("epoch.002.pt epoch.002.opt.pt", "epoch.002.pt"),
        ("dqn_9.pt dqn_target_9.pt", "dqn_9.pt"),
        ("unet.pt ema.pt", "unet.pt"),
        ("model/step_9.pt optimizer/step_9.pt", "model/step_9.pt"),
        ("xq_9.pt:weights zr_9.pt:optimizer", "xq_9.pt"),
        ("model_9.pt:weights zr_9.pt:full", "zr_9.pt"),
        ("last.ckpt:full mnist-epoch=3.ckpt:full", "last.ckpt"),
        ("top-step=9.ckpt:full:a periodic-step=9.ckpt:full:a", "periodic-step=9.ckpt"),
        ("model_05.keras model_05.weights.h5", "model_05.keras"),
        ("norm_stats.pt dqn.pt:weights", "dqn.pt"),
        ("cache.pt ckpt.pt", "ckpt.pt"),
        ("ckpt.pt export.pt:weights", "ckpt.pt"),
        ("q1.pt:weights q2.pt:weights", None),
        ("actor_9.pt critic_9.pt", None),
        ("actor_9.pt:full:a mirror_9.pt:full:a critic_9.pt:full", None),
        ("actor.pt critic.pt", None),
        ("actor9.pt critic9.pt", None),
        ("actor_9.pt critic_latest.pt", None),
        ("actor/step_9.pt critic/step_9.pt", None),
        ("actor/last.pt critic/last.pt", None),
        ("checkpoint_9.pt model_9.pt", None),
        ("rank0.pt rank1.pt", None),
        ("5_net_G.pth 5_net_D.pth latest_net_G.pth latest_net_D.pth", None),
    ],
)
def test_the_order_of_a_saves_files_decides_nothing(tmp_path: Path, files: str, expected: str | None) -> None:
    for number, order in enumerate(permutations(files.split())):
        save(tmp_path / str(number), order)
        assert passed(tmp_path / str(number)) == expected, order


@pytest.mark.parametrize(
    ("files", "pause_seconds"),
    [
        ("fold0/last.pt fold1/last.pt", 0.1),
        ("fold0_9.pt fold1_9.pt", 0.1),
        ("stage1/step_9.pt stage2/step_9.pt", 0.1),
        ("small_8.pt small_9.pt large_8.pt large_9.pt", 0.1),
        ("small/step_8.pt small/step_9.pt large/step_8.pt large/step_9.pt", 0.1),
        ("small/last.pt large/last.pt", 2),
        ("small.pt large.pt", 100),
        ("ckpt.pt:full ckpt_interrupted.pt:full", 50),
        ("auto.pt:full preempt.pt:full", 50),
        ("ckpt_a.pt:full ckpt_b.pt:full", 30),
        ("ckpt_b.pt:full ckpt_a.pt:full", 30),
        ("pretrain.pt:full finetune.pt:full", 45),
        ("norm_stats.pt dqn.pt", 45),
        ("init.pt:weights policy.pt:weights", 45),
        ("model.keras ckpt.weights.h5", 45),
        ("ckpt_iter_9.pt:full ckpt_epoch_9.pt:full", 90_000),
        ("model_100.pt policy_100.pt policy_200.pt", 3600),
        ("dqn1.pt dqn2.pt dqn3.pt", 2),
        ("dqn100.pt dqn200.pt", 0.1),
        ("best.pt actor.pt", 0.1),
        ("best_9.pt actor_9.pt", 0.1),
        ("last.ckpt step=9.ckpt", 0.1),
        ("step=9.ckpt last.ckpt", 0.1),
        ("last.ckpt mnist-step=9.ckpt", 5),
        ("warmup_1.pt dqn_1.pt dqn_2.pt dqn_3.pt", 0.1),
        ("dqn_5.pt::a model_5.pt::a dqn_6.pt", 0.1),
    ],
)
def test_the_newest_of_independent_saves_is_passed(tmp_path: Path, files: str, pause_seconds: float) -> None:
    save(tmp_path, files.split(), pause_seconds=pause_seconds)
    assert passed(tmp_path) == files.rsplit(maxsplit=1)[-1].partition(":")[0]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ("actor_9.pt critic_9.pt", None),
        ("actor/step_8.pt critic/step_8.pt actor/step_9.pt critic/step_9.pt", None),
        ("actor_9.pt critic_9.pt actor_10.pt", None),
        ("ema_9.pt model_9.pt ema_10.pt", "model_9.pt"),
        ("dqn_target_8.pt dqn_8.pt dqn_target_9.pt dqn_9.pt dqn_target_10.pt", "dqn_9.pt"),
    ],
)
def test_a_slow_or_interrupted_save_is_still_one_save(tmp_path: Path, files: str, expected: str | None) -> None:
    save(tmp_path, files.split(), pause_seconds=3600)
    assert passed(tmp_path) == expected


@pytest.mark.parametrize("files", ["unet.pt ema.pt", "xq.pt zr.pt:optimizer", "epoch_9.pt ema_9.pt"])
def test_a_late_average_or_optimizer_is_no_save_by_itself(tmp_path: Path, files: str) -> None:
    save(tmp_path, files.split(), pause_seconds=45)
    assert passed(tmp_path) == files.split(maxsplit=1)[0]


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("layers", [1, 600])  # a pickle splits a list after 1,000 items
@pytest.mark.parametrize("is_keyed_by_name", [False, True])
def test_the_names_of_an_optimizers_parameters_are_no_weights(
    tmp_path: Path, protocol: int, layers: int, is_keyed_by_name: bool
) -> None:
    def names() -> list[str]:
        return [f"model.layers.{layer}.q_proj.{kind}" for layer in range(layers) for kind in ("weight", "bias")]

    def write(name: str, state: object) -> Contents:
        with zipfile.ZipFile(tmp_path / name, "w") as archive:
            archive.writestr("archive/data.pkl", pickle.dumps(state, protocol))
        return contents_of(tmp_path / name)

    tensor = OrderedDict  # like a tensor, it is pickled as a call
    keys = names() if is_keyed_by_name else range(2 * layers)
    groups = [{"param_names": names()[:1]}, {"param_names": names()[1:]}]
    optimizer = {"state": {key: {"exp_avg": tensor()} for key in keys}, "param_groups": groups}
    weights = {name: tensor() for name in names()}
    assert write("model_9.pt", weights) is Contents.WEIGHTS
    assert write("adam_9.pt", optimizer) is Contents.OPTIMIZER
    assert passed(tmp_path) == "model_9.pt"
    assert write("both_9.pt", [optimizer, weights]) is Contents.FULL
    assert write("both_9.pt", [weights, optimizer]) is Contents.FULL


def test_a_format_that_data_has_too_needs_a_usual_name_or_a_glob(tmp_path: Path) -> None:
    save(tmp_path, ["tokens_1.npz", "tokens_2.npz", "qzv_100.zip", "qzv_200.zip"])
    assert selector_for(options_for(tmp_path)).arguments() == []
    assert passed(tmp_path, globs=["qzv_*.zip"]) == "qzv_200.zip"


@pytest.mark.parametrize("copy", [os.link, os.symlink, shutil.copy2])
@pytest.mark.parametrize("is_zip", [True, False])
def test_a_link_or_a_copy_is_no_rival(tmp_path: Path, copy, is_zip: bool) -> None:
    save(tmp_path, ["actor_9.pt"])
    if not is_zip:
        (tmp_path / "actor_9.pt").write_bytes(b"weights " * 300_000)
    copy(tmp_path / "actor_9.pt", tmp_path / "mirror_9.pt")
    assert passed(tmp_path) == "actor_9.pt"


def test_files_and_directories_of_one_size_are_distinguished(tmp_path: Path) -> None:
    for name in ("actor-ckpt-9", "critic-ckpt-9"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "model.pt").write_bytes(b"weights " * 300_000)
    assert passed(tmp_path) == "actor-ckpt-9"
    (tmp_path / "critic-ckpt-9/model.pt").write_bytes(b"weights " * 299_999 + b"another ")
    assert passed(tmp_path) is None


@pytest.mark.parametrize(
    ("files", "glob"), [("actor_9.pt critic_9.pt", "actor_*.pt"), ("a/step_9.pt b/step_9.pt", "a/step_*.pt")]
)
def test_the_refusal_names_a_glob_that_ends_it(tmp_path: Path, files: str, glob: str) -> None:
    save(tmp_path, files.split())
    assert f"--checkpoints '{glob}'" in selector_for(options_for(tmp_path)).refusal
    assert passed(tmp_path, globs=[glob]) == files.split(maxsplit=1)[0]


@pytest.mark.parametrize(
    ("saves", "globs", "expected"),
    [
        ("model/step-5 optimizer/step-5", [], "model/step-5"),
        ("model-5 optimizer-5", [], "model-5"),
        ("actor/step-5 critic/step-5", [], None),
        ("actor/step-5 critic/step-5", ["critic/*"], "critic/step-5"),
    ],
)
def test_the_order_of_several_hosts_saves_decides_nothing(
    tmp_path: Path, saves: str, globs: list[str], expected: str | None
) -> None:
    assert {passed(tmp_path, order, globs) for order in permutations(saves.split())} == {expected}


def test_a_trainer_that_takes_a_step_gets_a_numbered_checkpoint(tmp_path: Path) -> None:
    save(tmp_path, ["actor_9.pt", "critic_9.pt", "last.pt"], pause_seconds=3600)
    assert passed(tmp_path) == "last.pt"
    selector = selector_for(options_for(tmp_path, ["{step}"]))
    selector.require_usable()
    assert selector.arguments() == ["9"]
    with pytest.raises(CommandError, match="has no step"):
        selector_for(options_for(tmp_path, ["{step}"], ["last.pt"])).require_usable()


@pytest.mark.parametrize(
    ("arguments", "command", "is_warned", "is_refused"),
    [
        (PATH, ["a"], True, True),
        ([], ["sh", "-c", 'a ${SPORE_RESUME_FROM:+--from "$SPORE_RESUME_FROM"}'], True, False),
        ([], ["python", "reads.py"], True, False),
        ([], ["python", "finds.py"], False, False),
        (["--resume"], ["python", "finds.py"], False, False),
    ],
)
def test_only_a_command_that_uses_the_path_is_warned_in_its_first_attempt(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    arguments: list[str],
    command: list[str],
    is_warned: bool,
    is_refused: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("reads.py").write_text("load(os.environ['SPORE_RESUME_FROM'])")
    Path("finds.py").write_text("load(max(glob('actor_*')))")
    said: list[str] = []
    options = options_for(tmp_path, arguments, command=command)
    with closing(Observer(options, True, said.append, Events(None))) as observer:
        observer.choose(None)
        observer.start()
        save(tmp_path, ["actor_9.pt", "critic_9.pt"])
        observer.finish()
    assert ["--checkpoints" in line for line in said] == [True] * is_warned
    assert bool(selector_for(options).refusal) == is_refused


def test_half_of_a_save_causes_no_warning_and_a_whole_one_only_one(tmp_path: Path) -> None:
    said: list[str] = []
    selector = selector_for(options_for(tmp_path), said)

    seconds = count(step=0.25)

    def scan_after(*files: str) -> int:
        save(tmp_path, files, next(seconds))
        selector.update(ranked(Inventory([tmp_path]).scan().checkpoints))
        selector.warn_of_rivals(is_last_scan=False)
        return len(said)

    assert [scan_after("a.pt::1", "b.pt::1"), scan_after("a.pt::2"), scan_after("b.pt::2")] == [0, 0, 0]
    assert [scan_after("b.pt::3"), scan_after(), scan_after()] == [0, 1, 1]


def test_a_restored_file_is_not_opened_after_the_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save(tmp_path, ["actor_9.pt"])
    selector = selector_for(options_for(tmp_path))
    opened: list[Path] = []
    monkeypatch.setattr(choice_module, "fingerprint_of", opened.append)
    save(tmp_path, ["critic_9.pt"])
    selector.update(ranked(Inventory([tmp_path]).scan().checkpoints))
    assert opened == [tmp_path / "critic_9.pt"]


@pytest.mark.parametrize(("arguments", "code", "printed"), [(PATH, 2, ""), (["--resume"], 0, "unset --resume\n")])
def test_a_worker_that_torchrun_restarts_gets_no_guess(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], code: int, printed: str
) -> None:
    monkeypatch.setenv("PYTHON_EXEC", "sh")
    with closing(Observer(options_for(tmp_path, arguments), True, [].append, Events(None))) as observer:
        observer.choose(None)
        assert observer.files.wrap_workers(has_placeholder=False)
        observer.start()
        save(tmp_path, ["actor_9.pt", "critic_9.pt"])
        observer.finish()
        worker = [observer.files.variables["PYTHON_EXEC"], "-c", 'echo "${SPORE_RESUME_FROM-unset}" "$@"', "sh"]
        stale = os.environ | {"SPORE_RESUME_FROM": "actor_8.pt"}
        done = subprocess.run(worker, env=stale, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, "--checkpoints" in done.stderr) == (code, printed, bool(code))
