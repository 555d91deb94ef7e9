"""Mutants of `spore run`."""

from mutant import LOSING, Mutant

E2E, SUPERVISOR = "-x tests/e2e/runs/test_run.py -k ", "-x tests/node/run/test_run_supervisor.py"
RESUMING = "-x tests/e2e/runs/test_run_resuming.py -k "

RUN_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "passes the file of a save that was written last",
        "node/run/checkpoint/one_save.py",
        "    return parts[:PARTS_MAX]",
        "    return []",
        "-x tests/node/run/test_run_one_save.py -k decides_nothing",
    ),
    Mutant(
        LOSING,
        "takes an unreachable cluster for a new run",
        "node/run/restoring/resume.py",
        'if response["caught_up"]:',
        "if True:",
        E2E + "neither_restarts",
    ),
    Mutant(
        LOSING,
        "counts as caught up while it lacks a peer's rows",
        "protocol/gossip/sync_progress.py",
        "        if not lacking:\n",
        "        if True:\n",
        "-x tests/protocol/gossip/test_catching_up.py",
    ),
    Mutant(
        LOSING,
        "calls a run safe before its last snapshot is durable",
        "node/run/conclusion/flush.py",
        'if not snapshot["durable"]:',
        "if False:",
        E2E + "neither_restarts",
    ),
    Mutant(
        LOSING,
        "marks a run as finished when its trainer exits 0 after a signal",
        "node/run/conclusion/outcome.py",
        "    if ending.preempted:",
        "    if ending.preempted and ending.code:",
        E2E + "one_writer",
    ),
    Mutant(
        LOSING,
        "gives a live writer's run to a second one",
        "protocol/leases/tenure.py",
        "    if lease is None or lease.state != RUNNING:",
        "    if True:",
        E2E + "one_writer",
    ),
    Mutant(
        LOSING,
        "stops the agent before the trainer's last save",
        "node/agent/runs/leases.py",
        "if self.preempted or undecided else self._stopping)",
        "if self.preempted else ())",
        E2E + "stays_for_the_last_save",
    ),
    Mutant(
        LOSING,
        "flushes while the trainer below a killed shell is still saving",
        "node/run/command/supervisor.py",
        "            self._await_orphans(requested)",
        "            pass",
        SUPERVISOR,
    ),
    Mutant(
        LOSING,
        "ends a save in progress with the notice signal",
        "node/run/command/supervisor.py",
        "return any(monitor.activity.is_saving() for monitor in self._monitors)",
        "return False",
        SUPERVISOR + " -k waits_for",
    ),
    Mutant(
        LOSING,
        "marks a run as finished that Slurm has preempted",
        "node/run/command/execution.py",
        "return replace(ending, preempted=True)",
        "return ending",
        RESUMING + "slurm",
    ),
    Mutant(
        LOSING,
        "takes a moved directory for a deleted one",
        "node/run/writer/directories.py",
        "if os.fstat(descriptor).st_nlink == 0:",
        "if True:",
        RESUMING + "may_delete",
    ),
    Mutant(
        LOSING,
        "takes the agent's own read of a checkpoint for the command's",
        "node/capture/watch/reads.py",
        "self._poll(own_fd=fd)",
        "self._poll()",
        "-x tests/node/capture/watch/test_own_reads.py",
    ),
)
