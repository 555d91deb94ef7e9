"""Only the collector's modules remove stored content. Any other removal in an agent needs a reason here."""

import ast

import pytest

from tests.support.source_files import place, sources, tree

pytestmark = pytest.mark.lint

REMOVING_CALLS = (
    "unlink",
    "os.remove",
    "rmtree",
    "remove_tree",
    "remove_if_there",
    "trees.remove",
    "trees.discard",
    "links.discard",
)
# These run in a command's process, or work on a user's directories.
OUTSIDE_THE_STORE = (
    "node/cli/",
    "node/agent/dashboard/",
    "node/base/ipc/",
    "node/copying/mirror/",
    "node/peers/pki/",
    "node/commands/without_agent/",
    "node/commands/restore/",
    "node/run/",
    "node/copying/bucket_jobs/",
    "node/commands/workflows/",
)
# For each reason, the modules and the number of their calls.
ALLOWED = {
    "execute the decisions of the gate and the collector": """
        storage/blobstore/removal.py:5 storage/blobstore/trash.py:2 storage/blobstore/trees.py:3
        storage/blobstore/volume_links.py:1 storage/blobstore/originals.py:2 node/objectstore/directory.py:2
    """,
    "call `Removal`": """
        storage/blobstore/blobstore.py:1 node/agent/effects.py:2 node/agent/recovery/leftovers.py:2
        node/streams/writer.py:2
    """,
    "remove the probe of a mount": "node/objectstore/volumes.py:1",
    "define the removing functions": "storage/archive/tree.py:1 storage/blobstore/safe_paths.py:2",
    "remove a second name or an assembled copy of stored content": """
        storage/blobstore/copied.py:2 storage/blobstore/replica_links.py:2 storage/blobstore/inventory.py:2
        node/agent/api/handlers/conflict.py:1 node/replicas/directories/replica_trees.py:1
        node/replicas/directories/replicas.py:1 node/replicas/live/transactions.py:2 node/replicas/live/noted_files.py:2
        node/replicas/live/replacements.py:1 storage/blobstore/detaching.py:3
    """,
    "remove a temporary directory, or a damaged one that an intact copy replaces": """
        storage/blobstore/folder_ingest.py:5 storage/blobstore/folder_publication.py:4
    """,
    "remove temporary files and unfinished transfers": """
        storage/blobstore/partials.py:1 storage/blobstore/appends.py:2
        storage/blobstore/speculative.py:1 storage/blobstore/staged_bytes.py:3
        storage/blobstore/staging.py:7 storage/blobstore/store.py:2 storage/portable/destination.py:2
        storage/portable/shares.py:1 storage/portable/sqlite_files.py:1 storage/snapshots/packs.py:1
        node/agent/api/handlers/get.py:1 node/backup/streams/downloads.py:1
        node/backup/ssh_copy.py:1
        node/backup/streams/plain_files.py:2 node/backup/streams/targets.py:1
        storage/files.py:3 node/capture/live/capture.py:1 node/replicas/live/stored_pages.py:1
        node/capture/live/row_comparison.py:1 node/replicas/live/replica_files.py:3
        node/peers/transports/rsync_export.py:2
        node/peers/transports/scratch.py:2 node/capture/watch/database_copy.py:1
    """,
    "remove the agent's own state": """
        storage/blobstore/spare_space.py:1
        storage/blobstore/claims.py:2 storage/wal/log.py:2 storage/wal/recovery.py:1 node/agent/recovery/catalog.py:1
        node/agent/recovery/root_import.py:1 node/agent/api/server.py:2 node/backup/scheduler.py:1
        node/backup/verified_cache.py:1 node/replicas/directories/replica_notes.py:1
        node/agent/enrollment/installed_config.py:1 node/saves/attempts.py:1 node/saves/unclosed.py:1
        node/ingest/root/group.py:1 node/replicas/note_files.py:3 storage/blobstore/own_removals.py:2
        node/agent/recovery/recloning.py:1 storage/checkouts.py:1
        storage/blobstore/member_locks.py:3 storage/blobstore/lock_scope.py:1
    """,
}


def count_calls(package: str, names: tuple[str, ...]) -> dict[str, int]:
    """Count the uses of some functions in each module, including those that pass a function to a thread."""
    endings = tuple(f".{name}" for name in names)
    last_words = {name.rpartition(".")[2] for name in names}
    counts = {}
    for path in sources(package):
        uses = (node for node in ast.walk(tree(path)) if getattr(node, "attr", getattr(node, "id", "")) in last_words)
        if count := sum(f".{ast.unparse(node)}".endswith(endings) for node in uses):
            counts[place(path)] = count
    return counts


def test_no_other_module_removes_stored_content() -> None:
    found = count_calls("storage", REMOVING_CALLS) | count_calls("node", REMOVING_CALLS)
    in_agent = {path: count for path, count in found.items() if not path.startswith(OUTSIDE_THE_STORE)}
    allowed = dict(word.split(":") for modules in ALLOWED.values() for word in modules.split())
    assert {path: count for path, count in in_agent.items() if count > int(allowed.get(path, 0))} == {}


def test_one_module_removes_stored_content_from_backups() -> None:
    """`targets` implements the deletion, and `bucket_copy` deletes its own temporary object."""
    modules = ("removal", "streams/targets", "bucket_copy")
    assert count_calls("node/backup", ("delete",)) == {f"node/backup/{name}.py": 1 for name in modules}
