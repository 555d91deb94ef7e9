"""The differential test across two machines: other_machine.py [RELEASED_CODE]

The user `first` runs each script alone, and then preempted. The user `second` gets those directories under another
path, and continues with other vector instructions and threads. Without the release, only a few scripts run.
"""

import json
import os
import shutil
import sys
from functools import partial
from importlib import import_module
from pathlib import Path

import numpy as np
import torch
from differential import ROOT, Net, alone, fit, one_model, random_rows, rows, run, train

IS_FIRST = os.environ["USER"] == "first"
WEIGHTS = "the initial weights differ"
DATA = "the training data differs"


def computed_weights(call, dtype=torch.float32, tuning=0.0, row=0.0):
    torch.manual_seed(0)
    net = Net()
    net.base = torch.nn.ModuleList(torch.nn.Linear(size, size, bias=False) for size in (64, 256, 256))
    for layer in net.base:
        torch.nn.init.orthogonal_(layer.weight)
    net.base.to(dtype)
    net.base[1].weight.data += tuning * torch.randn(256, 256).sign()
    net.words = torch.nn.Embedding(9000, 8, dtype=dtype).requires_grad_(False)
    net.words.weight[140] += row  # which only the smaller of the two samples has
    rates = torch.exp(torch.arange(0, 128, 2) * -0.072)
    net.register_buffer("positions", torch.sin(torch.arange(5000).unsqueeze(1) * rates))
    call(net, rows(3))


def computed_data(call, dtype=torch.float32, edit=0.0, fold=0, time=1.7e9):
    torch.manual_seed(0)
    features = torch.randn(4000, 200) @ torch.randn(200, 50) / 14
    net = Net()
    data = torch.utils.data.Subset([{"x": each[:4], "labels": each[4].item()} for each in features[:17]], range(16))
    data.indices = range(fold, fold + 16)
    data.times = np.arange(9) + time
    data.lists = features[:50].tolist()
    data.table = features.to(dtype, copy=True)
    data.table[1234] += edit
    call(net, data, rate=features[0].abs().max().item() / 100)


def drawn_by_gpu(call, seed=0, std=0.02, base=1.0):
    """The CPU simulates two GPUs, which draw other values from one seed."""
    torch.manual_seed(0)
    net = Net()
    torch.manual_seed(seed)
    torch.rand(1 if IS_FIRST else 2)
    torch.Tensor.is_cuda = True
    net.layer.reset_parameters()
    net.positions = torch.nn.Parameter(torch.randn(9, 8) * 0.02)
    net.more = torch.nn.ModuleList([*(torch.nn.Linear(32, 32) for _ in range(4)), torch.nn.Embedding(50, 8, 0)])
    torch.nn.init.trunc_normal_(net.more[0].weight, std=std, a=-2 * std, b=2 * std)
    torch.nn.init.orthogonal_(net.more[1].weight)
    net.normed = torch.nn.utils.parametrizations.weight_norm(torch.nn.Conv1d(16, 16, 3))
    del torch.Tensor.is_cuda
    net.more[1].weight.data *= 0.1
    net.more[2].bfloat16().float()
    net.more[3].weight.data[:] = base
    call(net, rows(3))


def orthogonal(call, seed=0):
    torch.manual_seed(seed)
    net = Net()
    net.more = torch.nn.Linear(256, 256)
    torch.nn.init.orthogonal_(net.more.weight)
    call(net, rows(3))


def unseeded(call):
    call(Net(), random_rows())


def table(call):
    torch.manual_seed(0)
    features = torch.randn(16, 200) @ torch.randn(200, 5) / 14
    columns = {"x": features[:, :4].numpy(), "labels": features[:, 4].numpy()}
    call(Net(), import_module("datasets").Dataset.from_dict(columns).with_format("torch"))


def continues(name, script, reason="", changes=(), writer=ROOT, reader=ROOT):
    """Assert that a script resumes with the result of an uninterrupted run, but not after any of the changes."""
    print("case", name, flush=True)
    directory = Path.home() / name
    directory.mkdir(exist_ok=True)
    os.chdir(directory)
    os.environ["SPORE_RUN_DIRS"] = str(directory / "out")
    if IS_FIRST:
        expected = None if script.func is unseeded else alone(script)
        run(script, term=6, release=writer)
        shutil.copytree("out", "stopped")
        Path("expected.json").write_text(json.dumps((expected or run(script)).seen[0][0]))
        shutil.rmtree("out")
        return
    shutil.copytree("stopped", "out")
    for change in changes:
        refused = run(partial(script, **change), SPORE_REQUIRE_RESUME="1")
        assert (refused.steps, reason in refused.said) == (0, True), (change, refused)
    resumed = run(script, release=reader)
    assert (resumed.steps, "warning" in resumed.said) == (6, False), resumed
    np.testing.assert_allclose(resumed.seen[0][0], json.loads(Path("expected.json").read_text()), atol=1e-4)


def hardware(call, dtypes):
    for dtype in dtypes:
        name = f"{call.__name__}-{dtype}"
        tuning = 1e-6 if dtype is torch.float32 else 2e-5
        changes = [{"tuning": tuning}, {"row": 0.5}]
        continues(f"{name}-weights", partial(computed_weights, call, dtype), WEIGHTS, changes)
        changes = [{"edit": 0.1}, {"fold": 1}, {"time": 1.7e9 + 1}]
        continues(f"{name}-data", partial(computed_data, call, dtype), DATA, changes)
    changes = [{"seed": 1}, {"std": 0.03}, {"base": 1.01}]
    continues(f"{call.__name__}-gpu", partial(drawn_by_gpu, call), WEIGHTS, changes)


def releases(call, release):
    name = call.__name__
    plain = partial(one_model, call)
    continues(f"{name}-unseeded", partial(unseeded, call))
    continues(f"{name}-table", partial(table, call))
    continues(f"{name}-from-release", plain, DATA, [{"target": 4}], writer=release)
    continues(f"{name}-gpu-from-release", partial(drawn_by_gpu, call), writer=release)
    continues(f"{name}-orthogonal-from-release", partial(orthogonal, call), WEIGHTS, [{"seed": 1}], writer=release)
    continues(f"{name}-unseeded-from-release", partial(unseeded, call), writer=release)
    continues(f"{name}-to-release", plain, reader=release)


if sys.argv[1:]:
    for library in (train, fit):
        hardware(library, [torch.float32, torch.bfloat16, torch.float16])
        releases(library, *sys.argv[1:])
else:
    hardware(fit, [torch.float32])
