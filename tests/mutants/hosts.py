"""Mutants of runs on several hosts."""

from mutant import LOSING, Mutant

PROOFS, UNIT = "-x tests/node/saves/test_checkpoint_proofs.py", "-x tests/node/run/test_run_launchers.py"
E2E = "-x tests/e2e/runs/test_run_hosts.py -k "

HOST_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "calls a save whole although every host lacks a rank",
        "node/saves/proofs.py",
        "for rank in range(min(world, RANKS_MAX))}",
        "for rank in range(2 * len(ranks)) if rank in ranks or rank == 2}",
        PROOFS,
    ),
    Mutant(
        LOSING,
        "takes one rank's half of a save without collectives for a checkpoint",
        "node/saves/frameworks.py",
        "if sum(chunks[name].values()) < count:",
        "if False:",
        PROOFS,
    ),
    Mutant(
        LOSING,
        "counts a host of the previous attempt as a member",
        "node/run/hosts/rendezvous.py",
        "if seat.is_live and not seat.note.started and seat.note.hosts == hosts",
        "if seat.is_live and seat.note.hosts == hosts",
        UNIT,
    ),
    Mutant(
        LOSING,
        "gives a host the first host's file of the same name",
        "storage/portable/shares.py",
        '(row["host"] != host, row["host"])',
        'row["host"]',
        UNIT,
    ),
    Mutant(
        LOSING,
        "leaves a later half in the directory of a resumed host",
        "node/run/hosts/saves.py",
        'aside.move(later_than(self.folder, save["path"]))',
        "pass",
        E2E + "newest_whole_step",
    ),
    Mutant(
        LOSING,
        "lets a machine keep its checkpoints when it becomes another host",
        "node/run/hosts/plain_checkpoints.py",
        'if previous not in (number, b""):',
        "if False:",
        E2E + "files_of_their_own",
    ),
    Mutant(
        LOSING,
        "accepts the remainder of a checkpoint that is being deleted",
        "node/ingest/root/checkpoints/ingest.py",
        "is_being_deleted(folder, tree)",
        "False",
        "-x tests/e2e/artifacts/test_folders.py -k first_seen",
    ),
)
