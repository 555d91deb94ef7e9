"""Mutants for the history of runs that the oracle of the scenario `runs` must notice, and for cut-off holders."""

from mutant import CORRUPTING, LOSING, Mutant

_ORDER = "protocol/streams/order.py"
_SEEDS = "seeds runs"
_HOLDERS = "tests/protocol/replication/test_part_holders.py"

SIMULATED_RUN_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "protects the snapshot before a regression for an hour only",
        "protocol/streams/holding.py",
        "until_ms=since_ms + PROTECTED_MS",
        "until_ms=since_ms + 3_600_000",
        "-x tests/protocol/retention/test_history.py",  # none of the first seeds needs a longer protection
    ),
    Mutant(
        CORRUPTING,
        "ignores the snapshot that a user went back to",
        _ORDER,
        "    return lease.result if lease else None\n",
        "    return None\n",
        _SEEDS,
    ),
    Mutant(
        CORRUPTING,
        "lets a machine that is cut off outrank its successor's lease",
        "protocol/streams/lease_record.py",
        "_last_stamp(ctx, run) + 1)",
        "_last_stamp(ctx, run) + 10**6 * TERM)",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "retires a snapshot that a user holds",
        "protocol/holds.py",
        "(bool(self.label) or now_ms < self.until_ms)",
        "now_ms < self.until_ms",
        _SEEDS,
    ),
    Mutant(
        CORRUPTING,
        "shows the snapshots of a deleted run",
        "protocol/streams/trash.py",
        "if index.hlc <= self.until or OBEYS_MARK in index.meta:",
        "if not self.until:",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "commits whatever a guest says about a run's history",
        "protocol/guests/custody.py",
        "decision = self._decide(access, record, is_settled)",
        'decision = Decision(Outcome.COMMIT, "")',
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "counts the old parts on holders that are cut off",
        "protocol/replication/pending.py",
        "pending.part_holders = self._part_holders(record)",
        "pending.part_holders = None",
        _HOLDERS,
    ),
    Mutant(
        LOSING,
        "acknowledges an index after deleting its parts",
        "protocol/transfers/inbound.py",
        "if self.policy.retirements.has_dropped_parts(record):",
        "if not record.name:",
        _HOLDERS,
    ),
)
