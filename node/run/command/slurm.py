"""Asks about the Slurm job that `spore run` is part of."""

import os
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path

from node.run.command.processes import SHELLS

ASK_SECONDS = 10.0  # Slurm's default MessageTimeout


def was_preempted(env: Mapping[str, str]) -> bool:
    """Whether Slurm has selected this job for preemption. False outside Slurm, or if it does not answer.

    With a GraceTime, the first SIGTERM goes to the tasks of srun but not to the batch script (slurm.conf(5)). A
    `spore run` around srun then sees only a command that exits. `PreemptTime` is described in scontrol(1).
    """
    job = env.get("SLURM_JOB_ID", "")
    if not job.isdecimal():
        return False
    command = ["squeue", "--noheader", "--states=all", f"--jobs={job}", "--Format=JobID:24,PreemptTime:32"]
    plain = {key: value for key, value in env.items() if not key.startswith("SQUEUE_")}  # they would filter the jobs
    plain["SLURM_TIME_FORMAT"] = "standard"
    try:
        done = subprocess.run(
            command, env=plain, stdin=subprocess.DEVNULL, capture_output=True, timeout=ASK_SECONDS, check=False
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    row_with_preempt_time = rb"^%s +[0-9]" % job.encode()  # an array lists all its jobs
    return re.search(row_with_preempt_time, done.stdout, re.MULTILINE) is not None


def is_interactive(env: Mapping[str, str]) -> bool:
    """Whether this process was typed in the shell of `srun --pty bash`, whose other tasks do not run it.

    Such a process must not count the step's other hosts as its job, or it would wait for them in vain. The tasks of an
    srun in that shell inherit $SLURM_PTY_PORT, but each has its own $SLURM_TASK_PID.
    """
    if "SLURM_PTY_PORT" not in env:
        return False
    if not (task := env.get("SLURM_TASK_PID", "")).isdecimal():
        return True
    try:
        program, *arguments = os.fsdecode(Path("/proc", task, "cmdline").read_bytes()).rstrip("\0").split("\0")
    except OSError:  # a container has other process ids
        return os.isatty(0)
    is_shell = os.path.basename(program).lstrip("-") in {*SHELLS, "fish", "csh", "tcsh"}
    return is_shell and all(word.startswith("-") for word in arguments)
