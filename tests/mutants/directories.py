"""Mutants for directory artifacts that are stored as snapshots."""

from mutant import CORRUPTING, LOSING, Mutant

_SOURCE, _TREES = "node/capture/directories/source.py", "node/replicas/directories/replica_trees.py"
_TESTS, _AGENTS = "tests/node/capture/directories/test_directory_snapshots.py", "tests/e2e/artifacts/test_many_files.py"

DIRECTORY_MUTANTS: tuple[Mutant, ...] = (
    Mutant(
        LOSING,
        "trusts the stat of a file that is mapped for writing",
        _SOURCE,
        "stamp_of(status) if _shows_next_write(fd, status) else NO_STAMP",
        "stamp_of(status)",
        _TESTS,
    ),
    Mutant(
        CORRUPTING,
        "commits a directory that changed while it was read",
        _SOURCE,
        "if scan(access).has_files_of(found):",
        "if scan(access):",
        _TESTS,
    ),
    Mutant(
        CORRUPTING,
        "links a replica's file whose content has changed",
        _TREES,
        "new_hashes.get(member) in old_hashes}",
        "member in new_hashes}",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "deletes an assembled directory that a user has changed",
        _TREES,
        "if tree.mark == note.mark:",
        "if tree.mark:",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "replaces an assembled directory that a user changes meanwhile",
        _TREES,
        "if tree.mark != mark or tree.left_out:",
        "if tree.left_out:",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "removes an archive that has just taken an assembled directory's path",
        _TREES,
        "if not self._is_taken(replica.note.path):",
        "if True:",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "replaces an archive that has just taken an assembled directory's path",
        _TREES,
        "if not self._is_taken(path):",
        "if path:",
        _TESTS,
    ),
    Mutant(
        LOSING,
        "keeps no conflict copy of another writer's snapshot of a directory",
        "node/capture/directories/service.py",
        "if head is not None and is_foreign(context.core.ctx, head):",
        "if head is not None and not is_foreign(context.core.ctx, head):",
        f"{_AGENTS} -k another_writer",
    ),
    Mutant(
        LOSING,
        "ingests a partly deleted replica of a snapshot as the newest version",
        "storage/blobstore/revalidation.py",
        "if self.places.hooks.recognise_derived(place.path) else None",
        "if not place.path else None",
        f"{_AGENTS} -k changed_directory",
    ),
    Mutant(
        LOSING,
        "restores a deleted directory over the snapshots that have its name now",
        "protocol/retention/undeletion.py",
        "(has_snapshots or standing(ctx.versions(version.name)))",
        "standing(ctx.versions(version.name))",
        f"{_AGENTS} -k changed_directory",
    ),
)
