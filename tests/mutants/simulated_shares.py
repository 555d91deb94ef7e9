"""Mutants for multi-host checkpoints that the oracle of the scenario `shards` must notice."""

from mutant import CORRUPTING, LOSING, Mutant

_SAVES, _RETENTION = "protocol/shares/saves.py", "protocol/retention/save_retention.py"
_SEEDS = "seeds shards"

SIMULATED_SHARE_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        CORRUPTING,
        "hands out a checkpoint of which a host is missing",
        _SAVES,
        "        return not self.lacks\n",
        "        return bool(self.shares)\n",
        _SEEDS,
    ),
    Mutant(
        CORRUPTING,
        "hands out a checkpoint with a truncated shard",
        _SAVES,
        "if sum(share.listed - share.present for share in shares) % SUM_MODULUS:",
        "if not SUM_MODULUS:",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "calls a checkpoint durable when the first host's index is",
        "protocol/streams/view.py",
        "return all(map(self.backlog.has_copies, reversed(records)))",
        "return self.backlog.has_copies(records[-1])",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "calls a checkpoint durable that only its job's hosts have",
        "protocol/streams/sharing.py",
        "filter_of({*job.nodes, view.ctx.node})",
        "filter_of({view.ctx.node})",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "keeps only the newest whole checkpoints, whether or not they have copies",
        _RETENTION,
        "{save.key for save in (*durable, *once_durable, *_unfinished(view, whole, durable))}",
        "{save.key for save in whole[:1]}",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "retires the best checkpoint after its trainer has started from zero",
        "protocol/retention/save_history.py",
        "cause = cause_between(before, after)",
        "cause = None",
        _SEEDS,
    ),
)
