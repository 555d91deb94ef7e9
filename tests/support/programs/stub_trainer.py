"""A project that uses automatic resume as a training library does, and needs only the standard library."""

from __future__ import annotations

# Usage: train.py DIRECTORY STEP [RATE]. It prints the step at which it begins, saves STEP of 20, and fails.
_TRAIN = b"""
import dataclasses, importlib.util, multiprocessing, os, sys, zipfile
import helpers.loss
from spore_auto_resume import check, choice, identity, labels, ranks, resumption, sources
spec = importlib.util.spec_from_file_location("reward", os.path.join(sys.path[0], "reward" + ".py"))
spec.loader.exec_module(importlib.util.module_from_spec(spec))
exec(open("settings.py").read())
exec(os.environ.get("MEANWHILE", ""))
label = labels.Label(essentials={"rate": str(sys.argv[3:])})
call = resumption.Call(sys.argv[1], label, choice.Limit(20, float("inf")), identity.Identity("", ""))
begun = resumption.begin("library", lambda: call, ranks.Ranks())
print("begins at", begun.checkpoint.label.step if begun.checkpoint else 0, flush=True)
if "FIRST_STEP" in os.environ:
    pending = check.Check(begun, ranks.Ranks())
if begun.checkpoint:
    open(begun.checkpoint.path, 'rb').read()
try:
    exec(os.environ.get("FIRST_STEP", ""))
except Exception as error:
    pending.on_error(error, 0)
import lazy
worker = multiprocessing.get_context("fork").Process(target=__import__, args=["augment"])
worker.start()
worker.join()
saved = dataclasses.replace(begun.label, step=int(sys.argv[2]), sources=sources.loaded())
with zipfile.ZipFile(f"{sys.argv[1]}/step={saved.step}.ckpt", "w") as archive:
    archive.writestr("archive/data.pkl", saved.text())
sys.exit(3)
"""
IMPORTED = ("helpers/__init__.py", "helpers/loss.py", "reward.py", "lazy.py", "augment.py", "settings.py")
PROJECT = {"train.py": _TRAIN, "unused.py": b"", **dict.fromkeys(IMPORTED, b"")}
