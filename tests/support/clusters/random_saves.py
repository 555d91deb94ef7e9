"""Runs `spore` with random answers in place of the guesses about saves: `python -m tests.support.clusters.random_saves
agent`.

An answer depends only on the run's directory and the question, as that of a wrong rule would.
"""

import os
import runpy
from random import Random

from node.base.files.paths import parent_of
from node.capture.watch import saves, snapshotter
from node.capture.watch.deferral import UNCLOSED, Deferred
from node.capture.watch.save_gate import SaveGate
from node.capture.watch.saves import FileRole, NewDirectory, SaveFinder, SaveKey
from node.saves.checkpoints import SELECTED, framework_at

classify_file = SaveFinder._classify_file


def answer(root, question, choices):
    return Random(f"{os.path.basename(root)} {question}").choice(choices)


def group_of(finder, path, size):
    """Stands for both steps of the grouping: the role that it returns is already the key."""
    if classify_file(finder, path, size) is FileRole.LOG:
        return None
    number = answer(finder._root, f"group {path}", [None, (), (1,), (2,)])
    return None if number is None else SaveKey(parent_of(path), number)


def classify_directory(finder, top, tree):
    return answer(finder._root, f"save {top}", [NewDirectory.UNRECOGNIZED, NewDirectory.FIRST_SAVE])


def doubt(gate, save, *_):
    if answer(gate._root, f"doubt {sorted(save.paths)}", [False, True]):
        raise Deferred(UNCLOSED, 10.0)


if __name__ == "__main__":
    SaveFinder._classify_file = group_of
    saves._key_of = lambda path, key: key
    SaveFinder._classify_directory = classify_directory
    SaveGate.require_undoubted = doubt
    snapshotter.framework_at = lambda root, path, globs: answer(
        root, path, [None, None, SELECTED, framework_at(root, path, globs)]
    )
    runpy.run_module("node.cli", run_name="__main__")
