"""The agent's inventory and delivery check, which find the paths that crashes and missed events have left wrong.

Like the real ones, they ask the core what to expect. `inspection.paths` judges the result independently.
"""

from dataclasses import replace

from protocol.events import Published, ReviewPaths
from protocol.names import OWN_FOLDER
from protocol.replication.path_rule import claims
from protocol.retention.versions.removals import standing
from protocol.transfers.publication import FOUND
from protocol.values import Record
from simulations.fakes.process import SimProcess
from simulations.fakes.watcher import SimWatcher

CHECK_MS = 30_000  # as between the agent's sweeps


def take_inventory(node: SimProcess, watcher: SimWatcher, has_links: bool) -> None:
    """Report the replicas that the manifest lacks, because a crash came before their commit.

    At a watched path, only its hard link tells a replica from a user's file (`storage.blobstore.inventory`).
    """
    found = []
    for path, file in node.store.files.items():
        is_unlisted = not (file.users or path.startswith(f"{OWN_FOLDER}/") or node.disk.catalog.place(path))
        if not is_unlisted or file.synced_by:
            continue
        if has_links or not watcher.is_artifact(path):
            place = replace(node.store.place(path, False), published=True)
            found += [(version, place) for version in claims(node.core.ctx, place)[:1]]
        elif not node.store.shared:
            file.has_lost_link = True
    if found:
        node.handle(Published(FOUND, tuple(found)))


def check_delivery(node: SimProcess) -> None:
    node.later(CHECK_MS, check_delivery, node)
    catalog = node.disk.catalog
    newest = (version for name in catalog.tables.names for version in standing(catalog.versions(name))[:1])
    names = [version.name for version in newest if _is_unwritten(node, version)]
    for place in catalog.tables.places.values():
        is_replica = place.published and not place.private and place.path in node.store.files
        if is_replica and (version := node.core.replica_paths.extra_version(place)):
            names.append(version.name)
    if names:
        node.count_hit("paths_reviewed")
        node.handle(ReviewPaths(tuple(names)))


def _is_unwritten(node: SimProcess, version: Record) -> bool:
    """Whether the store has a wanted version, and its path is empty or has another replica."""
    policy = node.core.policy
    if policy.was_written_here(version) or not policy.wants(version) or policy.refusal(version):
        return False
    files = [node.store.files.get(path) for path in policy.paths(version)[:1]]
    is_behind = any(file is None or not (file.users or file.digest == version.digest) for file in files)
    return is_behind and node.core.ctx.holds(version.digest)
