"""The step and the series of a checkpoint's path."""

import random
from itertools import combinations

import pytest

from protocol.steps import newest_of, series_key, step_of

# Each row is one series, and no two rows are the same series.
SERIES: list[dict[str, int | None]] = [
    {"checkpoint-500": 500, "checkpoint-1000": 1000},
    {"out/checkpoint-500": 500},
    {"checkpoint_0": 0, "checkpoint_000012": 12},
    {"global_step20": 20, "global_step100": 100},
    {"iter_0000100": 100},
    {"epoch=3-step=1200.ckpt": 1200, "epoch=10-step=4400.ckpt": 4400, "epoch=3-step=1200-v1.ckpt": 1200},
    {"step=1200-epoch=3.ckpt": 1200},
    {"epoch=3-val_loss=0.25.ckpt": 3, "epoch=4-val_loss=nan.ckpt": 4, "epoch=5-val_loss=-1.5e-05.ckpt": 5},
    {"ep3-ba1200-rank0.pt": 1200, "ep4-ba1600-rank0.pt": 1600},
    {"ep3-ba1200-rank1.pt": 1200},
    {"weights.10-0.35.h5": 10, "weights.11-0.31.h5": 11},
    {"model_07.weights.h5": 7, "model_12.weights.h5": 12},
    {"model_3_acc95.pt": 3, "model_4_acc97.pt": 4},
    {"rl_model_5000_steps.zip": 5000, "rl_model_10000_steps.zip": 10000},
    {"step_10k.pt": 10000, "step_500.pt": 500},
    {"ema_0.9999_010000.pt": 10000, "ema_0.9999_020000.pt": 20000},
    {"ema_0.999_010000.pt": 10000},
    {"resnet50_epoch3.pth.tar": 3, "resnet50_epoch12.pth.tar": 12},
    {"resnet18_epoch3.pth.tar": 3},
    {"model100.pt": 100, "model200.pt": 200},
    {"ckpt_100_seed1.pt": 100},
    {"ckpt_100_seed2.pt": 100},
    {"100": 100, "2000": 2000},
    {"model_20240101_120000.pt": None, "model_20240102_093000.pt": None},
    {"last.ckpt": None, "last-v1.ckpt": None},
    {"model.h5": None},
    {"model.pt2": None},
    {"resnet50.pt": None},
    {"llama-7b-fp16.safetensors": None},
    {"model-00001-of-00002.safetensors": None},
    {"model_fold_3.pt": None},
    {"model_lr0.001.pt": None},
    {"": None},
    {"logs/version_0/checkpoints/step=900.ckpt": 900, "logs/version_12/checkpoints/step=5.ckpt": 5},
    {"outputs/2024-01-01/12-00-00/ckpt_9.pt": 9, "outputs/2024-02-03/09-30-11/ckpt_1.pt": 1},
    {"project/3kx9a0zq/step=9.ckpt": 9, "project/ab1cdefg/step=1.ckpt": 1},
    {"version_3/last.ckpt": None, "version_4/last.ckpt": None},
    {"global_step_10/actor": 10, "global_step_20/actor": 20},
    {"checkpoints/005000/pretrained_model": 5000, "checkpoints/010000/pretrained_model": 10000},
    {"stage1/checkpoint-900": 900},
    {"stage2/checkpoint-10": 10},
    {"seed_1/ckpt_5.pt": 5},
    {"seed_2/ckpt_5.pt": 5},
]


@pytest.mark.parametrize("steps", SERIES, ids=lambda steps: next(iter(steps)))
def test_the_paths_of_a_series_have_their_steps_and_one_key(steps: dict[str, int | None]) -> None:
    assert {path: step_of(path) for path in steps} == steps
    assert len({series_key(path) for path in steps}) == 1


def test_different_series_have_different_keys() -> None:
    for one, other in combinations((next(iter(steps)) for steps in SERIES), 2):
        assert series_key(one) != series_key(other), (one, other)


def test_any_step_is_read_back_whatever_the_metric() -> None:
    rng = random.Random(1)
    for template in ("checkpoint-{0}", "epoch={2}-step={0}-loss={1:.3f}.ckpt", "v_{2}/w.{0:02}-{1:.2f}.keras"):
        for _ in range(300):
            step = rng.randrange(10 ** rng.randint(1, 7))
            path = template.format(step, rng.uniform(-9, 99), rng.randrange(500))
            assert (step_of(path), series_key(path)) == (step, series_key(template.format(1, 0.5, 1))), path


@pytest.mark.costly
def test_any_name_has_a_key_and_a_step_that_fits_64_bits() -> None:
    rng = random.Random(2)
    pieces = ("step", "epoch", "=", "-", "_", ".", "/", "k", "0", "12", "9" * 14, "٣", "İ", "nan", "\n", "\udc80", "e")
    for _ in range(3000):
        path = "".join(rng.choices(pieces, k=rng.randint(0, 12)))
        assert 0 <= (step_of(path) or 0) < 2**63
        assert series_key(path).count("/") == path.count("/")


@pytest.mark.parametrize(
    ("oldest_first", "newest"),
    [
        ("step-1000.pt step-1100.pt step-800.pt step-900.pt", "step-1100.pt"),  # the order of `cp *`
        ("version_0/epoch=9-step=900.ckpt version_1/epoch=0-step=10.ckpt", "version_0/epoch=9-step=900.ckpt"),
        ("epoch0_batch100.pt epoch0_batch900.pt epoch1_batch100.pt", "epoch1_batch100.pt"),
        ("epoch5_batch100.pt epoch0_batch100.pt", "epoch5_batch100.pt"),
        ("epoch3_step900.pt epoch0_step1000.pt", "epoch0_step1000.pt"),  # each attempt counts its epochs from zero
        ("iter_1/checkpoint-900 iter_2/checkpoint-10", "iter_2/checkpoint-10"),
        ("step=9.ckpt step=9-v1.ckpt", "step=9-v1.ckpt"),
        ("stage1/checkpoint-900 stage2/checkpoint-10", "stage2/checkpoint-10"),
        ("step-5.pt last.pt", "last.pt"),
        ("last.pt step-5.pt", "step-5.pt"),
        ("checkpoint-5 best-9.pt final model.safetensors", "checkpoint-5"),
        ("ckpt.pt model.safetensors", "ckpt.pt"),
        ("ckpt.pt state_5.pkl", "ckpt.pt"),
        ("model_5.pt optimizer_5.pt", "model_5.pt"),
        ("ckpt.pt args.pt", "ckpt.pt"),
        ("iter_0000100 latest_train_state.pt", "iter_0000100"),  # Megatron Bridge
        ("best.pt optimizer.pt", "best.pt"),
        ("rl_model_500_steps.zip rl_model_replay_buffer_500_steps.pkl", "rl_model_500_steps.zip"),
        ("state.pkl", "state.pkl"),
        ("", None),
    ],
)
def test_the_step_decides_within_a_series_and_the_name_and_time_between(oldest_first: str, newest: str | None) -> None:
    assert newest_of({path: saved_ns for saved_ns, path in enumerate(oldest_first.split())}) == newest
