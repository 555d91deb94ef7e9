"""Resumes from frozen checkpoints with the labels of older releases: old_labels.py ARCHIVE [CODE_OF_A_RELEASE]

With the code of a release, this writes the archive instead. The archives are in the directory `old_labels`.
"""

import os
import shutil
import sys
from functools import partial
from pathlib import Path

import torch
from differential import Net, fit, rows, run, train

ARCHIVE, *RELEASE = sys.argv[1:]
TOP = Path.cwd()
sys.argv = ["train.py"]  # a label offers its seed only to the same command


def script(call, seed=None, base=1, target=3):
    if seed:
        torch.manual_seed(seed)
    net = Net()
    net.layer.bias.data.fill_(base)
    net.normed = torch.nn.utils.parametrizations.weight_norm(torch.nn.Conv1d(4, 4, 3))
    net.spectral = torch.nn.utils.parametrizations.spectral_norm(torch.nn.Linear(4, 4))
    call(net, rows(target), epochs=2)


def check(call, seed):
    directory = TOP / f"{call.__name__}-{seed}"
    directory.mkdir(exist_ok=True)
    os.chdir(directory)
    os.environ["SPORE_RUN_DIRS"] = str(directory / "out")
    saved = partial(script, call, seed)
    if RELEASE:
        run(saved, term=2, release=RELEASE[0])
        return
    changes = [(partial(saved, base=2), "the initial weights differ"), (partial(saved, target=4), "the training data")]
    if seed:
        changes.append((partial(script, call, seed + 1), "the initial weights differ"))
    for changed, reason in changes:
        refused = run(changed, SPORE_REQUIRE_RESUME="1")
        assert (refused.steps, reason in refused.said) == (0, True), (changed, refused)
    attempts = [run(saved, term=3), run(saved)]
    assert [attempt.steps for attempt in attempts] == [3, 3], attempts


if not RELEASE:
    shutil.unpack_archive(ARCHIVE, TOP)
for library in (train, fit):
    check(library, None)
    check(library, 7)
if RELEASE:
    shutil.make_archive(ARCHIVE.removesuffix(".tar.xz"), "xztar", TOP)
