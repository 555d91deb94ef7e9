"""Mutants of the automatic resume under `spore run`."""

from __future__ import annotations

from mutant import CORRUPTING, LOSING, Mutant

INJECTED = "node/run/checkpoint/injected/spore_auto_resume/"
QUICK, REAL = "-x tests/node/cli/test_run_auto_resume.py", "-x tests/e2e/test_auto_resume.py -k own_checkpoint"

AUTO_RESUME_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "gives a finished model's checkpoint to the script's next model",
        INJECTED + "records.py",
        "not similar[0].finished and ",
        "",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "gives two calls of one attempt the same checkpoints",
        INJECTED + "records.py",
        "None if _is_taken(same[0]) else same[0]",
        "same[0]",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "takes the folds of a loop for one model",
        INJECTED + "identity.py",
        "numberless_output, loops]",
        "numberless_output]",
        QUICK,
    ),
    Mutant(
        LOSING,
        "forgets Lightning's best score in a new directory",
        INJECTED + "lightning.py",
        'state["dirpath"] = saver.dirpath',
        "pass",
        REAL,
    ),
)
