"""Mutants for streams: their pruning and placement, which the simulator checks, and their backups."""

from __future__ import annotations

from mutant import CORRUPTING, FILLING, LOSING, Mutant

_WRITER, _PRUNING, _VIEW = (f"protocol/streams/{name}.py" for name in ("writer", "pruning", "view"))
_ARCHIVE, _PLANNING = "node/backup/streams/archive.py", "node/backup/streams/planning.py"
_SEEDS, _BACKUPS = "seeds streams", "tests/node/backup/test_stream_archive.py"

STREAM_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "calls a snapshot durable when only its index is",
        _VIEW,
        "return records is not None and self.has_copies(records)",
        "return records is not None",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "retires the later snapshots of an epoch that it continues",
        _PRUNING,
        "    below = continued + 1\n",
        "    staying, below = {}, max(epoch.records) + 1\n",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "prunes the newest durable snapshot while later ones are still being sent",
        _WRITER,
        "kept = {index.key for index in (*required, *policy(history))}",
        "kept = {index.key for index in policy(history)}",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "prunes a snapshot for later ones that have had fewer copies",
        _WRITER,
        "*self.view.best_replicated(later), ",
        "",
        "-x tests/protocol/core/test_streams.py",
    ),
    Mutant(
        LOSING,
        "ignores the copies that a snapshot has lost",
        _VIEW,
        "h.present or h.seq > record.hlc",
        "h.present",
        "-x tests/protocol/core/test_streams.py",
    ),
    Mutant(
        LOSING,
        "counts the retracted copies of an earlier record",
        _VIEW,
        "h.present or h.seq > record.hlc",
        "True",
        "-x tests/protocol/core/test_streams.py",
    ),
    Mutant(
        LOSING,
        "drops a part before its retirement is on disk",
        "protocol/replication/retention.py",
        "if self.retirements.is_committing(name):",
        "if False:",
        "-x tests/protocol/core/test_streams.py",
    ),
    Mutant(
        CORRUPTING,
        "publishes a part at its stream's path",
        "protocol/replication/policy.py",
        "if record.conflict_of or is_composite(record.name):",
        "if record.conflict_of:",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "never drops retired parts",
        "protocol/replication/retention.py",
        "or is_void(self.ctx, version) or self.retirements.covers(version)",
        "or is_void(self.ctx, version)",
        _SEEDS,
    ),
    Mutant(
        FILLING,
        "never ends a node's earlier epochs, so that no heir prunes them",
        _PRUNING,
        "ended=epoch.origin == view.ctx.node",
        "ended=False",
        _SEEDS,
    ),
    Mutant(
        LOSING,
        "verifies a snapshot in a bucket while another node deletes its parts",
        _ARCHIVE,
        "in kept if self.doomed.isdisjoint(map(each.key_of, each.records))}",
        "in kept}",
        _BACKUPS,
    ),
    Mutant(
        LOSING,
        "deletes parts from a bucket without checking for new snapshots",
        _ARCHIVE,
        "sorted({*parts} - needed_by(inventory.snapshots.values()))",
        "sorted(parts)",
        _BACKUPS,
    ),
    Mutant(
        LOSING,
        "deletes a backup's newest snapshot when it is retired",
        _PLANNING,
        "if key not in newest and (",
        "if (",
        _BACKUPS,
    ),
)
