"""Mutants of the automatic resume under `spore run`."""

from mutant import CORRUPTING, LOSING, Mutant

INJECTED = "node/run/checkpoint/injected/spore_auto_resume/"
QUICK, REAL = "-x tests/node/run/test_run_auto_resume.py", "-x tests/e2e/runs/test_auto_resume.py -k own_checkpoint"

AUTO_RESUME_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "gives a finished model's checkpoint to the script's next model",
        INJECTED + "choice.py",
        " or limit.is_reached(saved))",
        ")",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "gives two calls of one attempt the same checkpoints",
        INJECTED + "choice.py",
        "each.has_twin and ",
        "False and ",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "takes the folds of a loop for one model",
        INJECTED + "identity.py",
        "for variable in _loop_variables(frame)]",
        "for variable in ()]",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "resumes although the checkpoint overrides a changed setting",
        INJECTED + "choice.py",
        "essential_differences(saved, call) or ",
        "",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "ends a training early on more GPUs",
        INJECTED + "choice.py",
        "batches.objections(saved, call)",
        "[]",
        QUICK,
    ),
    Mutant(
        CORRUPTING,
        "lets a fold load another fold's best model",
        INJECTED + "choice.py",
        " or _missing(saved, limit, checkpoints)",
        "",
        "-x tests/e2e/runs/test_auto_resume.py -k short",
    ),
    Mutant(
        CORRUPTING,
        "trains on with a model that is not the saved one",
        INJECTED + "check.py",
        "self._stop(reason)",
        "pass",
        "-x tests/e2e/runs/test_auto_resume.py -k short",
    ),
    Mutant(
        CORRUPTING,
        "gives a trainer's seed to a worker",
        INJECTED + "seeds.py",
        "roles.union(_RANKS)",
        "()",
        "-x tests/node/run/test_run_seeds.py",
    ),
    Mutant(
        CORRUPTING,
        "takes a changed row for another processor's rounding",
        INJECTED + "floats.py",
        "max(errors) <= bounds.worst_error",
        "True",
        "-x tests/e2e/runs/test_auto_resume.py -k another_machine",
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
