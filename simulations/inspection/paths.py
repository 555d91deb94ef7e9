"""Compares the files in each root with those that it should have, once the faults have healed.

The expectation comes from the hosts file, the oracle's history and the users' actions. A consumer needs the newest
version of each name at its path. Any other root may have a live name's replica or not, and none has a deleted name's.
"""

from collections.abc import Iterator, Mapping
from itertools import takewhile

from protocol.names import OWN_FOLDER, called, is_composite
from protocol.replication.withholding import CUT_MARK
from protocol.values import NO_DIGEST, SPACE_MARK, Digest, Record, State
from simulations.checks.expected_paths import is_beyond_newest, is_consumer, replica_paths, written_path
from simulations.checks.failures import Failure
from simulations.checks.retention import has_expired, is_outgrown
from simulations.checks.snapshots import TrueSnapshot
from simulations.engine.disks import EPOCH_MS, SimFile, StoreDisk
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode


class PathComparison:
    """One comparison, of the disks as they are now."""

    def __init__(self, env: Environment, living: list[SimNode], snapshots: Mapping[str, TrueSnapshot]) -> None:
        self.fleet = env.fleet
        self.oracle = env.oracle
        self.living = [node for node in living if node.scope is None]  # a guest serves no rows and no content
        self.snapshots = snapshots
        self.roots: dict[StoreDisk, list[SimNode]] = {}
        for node in living:
            self.roots.setdefault(node.store, []).append(node)
        self.live: dict[str, list[Record]] = {}  # the versions since each name's last deletion, newest first
        self.at_path: dict[str, list[Record]] = {}  # all versions that ever mapped to each path
        for name in self.oracle.by_name:
            if not is_composite(name):
                self.live[name] = self._live_versions(name)
        for version in self.oracle.records.values():
            kind = self.fleet.kind_of(version.name)
            if kind is not None and version.digest != NO_DIGEST and not is_composite(version.name):
                for path in {written_path(kind, version.name), *replica_paths(self.fleet, version)}:
                    self.at_path.setdefault(path, []).append(version)

    def differences(self) -> Iterator[tuple[str, Failure]]:
        newest = [versions[0] for versions in self.live.values() if versions and not self._is_half(versions[0])]
        indexes = self._newest_snapshots()
        for store, nodes in self.roots.items():
            who = " and ".join(node.name for node in nodes)
            for version in newest:
                if self._wants(store, version) and (path := self._missing_path(store, version)):
                    yield f"the root of {who} lacks the newest version of {version.name} at {path}", Failure.NO_COPIES
            for index in indexes:
                if self._wants(store, index) and self._lacks_part(store, index):
                    yield f"the root of {who} lacks the newest snapshot of {called(index.name)}", Failure.NO_COPIES
            for path, file in store.files.items():
                if not path.startswith(f"{OWN_FOLDER}/") and self._is_extra(store, path, file):
                    yield f"the root of {who} has an extra file at {path}", Failure.WRONG_CONTENT

    # --- the names ---

    def _history(self, name: str) -> list[Record]:
        """Return a name's records, newest first, except those that were destroyed before a survivor heard of them."""
        survivors = [self.oracle.committed_by(node.name) for node in self.living]
        heard = [each for each in self.oracle.by_name.get(name, {}).values() if any(each.key in s for s in survivors)]
        return sorted(heard, key=lambda record: record.order, reverse=True)

    def _live_versions(self, name: str) -> list[Record]:
        history = self._history(name)
        versions = list(takewhile(lambda record: record.state is State.LIVE, history))
        versions += filter(self._was_brought_back, history[len(versions) :])
        versions = [each for each in versions if each.digest != NO_DIGEST and not self._must_expire(each)]
        return sorted(versions, key=lambda version: CUT_MARK in version.meta)  # a whole version has precedence

    def _must_expire(self, version: Record) -> bool:
        """Whether a version is too old, and its content does not wait for its copies under this name."""
        if not has_expired(self.oracle, version, self._still_has_copy):
            return False
        pending = (entry.record for node in self.living for entry in node.disk.pending())
        return all((record.name, record.digest) != (version.name, version.digest) for record in pending)

    def _still_has_copy(self, version: Record) -> bool:
        """Whether a version is the newest of its name, and a root other than its writer's has it."""
        own = self.oracle.stores[version.origin].store
        is_copied = any(store.store != own and store.holds(version.digest) for store in self.roots)
        return is_copied and self._history(version.name)[:1] == [version]

    def _was_brought_back(self, version: Record) -> bool:
        tombstones = (each for each in self._history(version.name) if each.state is State.DELETED)
        is_brought = all(self.oracle.was_brought_after(version, each) for each in tombstones)
        return is_brought and any(node.disk.catalog.record(version.key) for node in self.living)

    def _newest_snapshots(self) -> list[Record]:
        """Return the index of each stream's newest snapshot that is not deleted, and whose parts have all survived."""
        indexes = [index for name in self.snapshots for index in self._history(name)]
        newest = {}
        for index in sorted(indexes, key=lambda record: record.order):
            if not self.oracle.superseded(index) and all(map(self._has_source, self.snapshots[index.name].digests)):
                newest[called(index.name)] = index
        return list(newest.values())

    # --- missing files ---

    def _wants(self, store: StoreDisk, version: Record) -> bool:
        kind = self.fleet.kind_of(version.name)
        if kind is None or self.oracle.written_on(version) is store or self._is_cloned(store):
            return False
        if is_beyond_newest(kind, version, (versions[0] for versions in self.live.values() if versions)):
            return False
        readers = (node for node in self.roots[store] if node.scope is None or f"{kind.name}/*" in node.scope.read)
        is_wanted = any(is_consumer(self.fleet.host(node.name), kind) for node in readers)
        return is_wanted and not (is_outgrown(self.oracle, version) or has_expired(self.oracle, version))

    def _is_cloned(self, store: StoreDisk) -> bool:
        """Whether a user has copied a root with its UUID, so that the nodes take two directories for one."""
        return any(other is not store and other.store == store.store for other in self.oracle.distinct_stores())

    def _missing_path(self, store: StoreDisk, version: Record) -> str:
        """Return the path at which a consumer lacks a version, or "" if it has the file or cannot have it."""
        paths = replica_paths(self.fleet, version)
        if any(self._was_removed_by_user(store, path, version) for path in paths):
            return ""
        for path in paths:
            file = store.files.get(path)
            if file is not None and file.digest == version.digest:
                return ""
            if file is None or not self._is_occupied(store, path, file, version):
                return path if self._has_source(version.digest) and self._has_room(store, version) else ""
        return ""

    def _lacks_part(self, store: StoreDisk, index: Record) -> bool:
        absent = [digest for digest in self.snapshots[index.name].digests if not store.holds(digest)]
        return any(self._has_room(store, each.record) for digest in absent for each in self.oracle.promised(digest))

    def _was_removed_by_user(self, store: StoreDisk, path: str, version: Record) -> bool:
        """Whether a user deleted or overwrote this version's file. A later version must bring the file back."""
        return store.removed_ms.get((path, version.digest), -1) >= self.oracle.accepted_at_ms.get(version.key, 0)

    def _is_occupied(self, store: StoreDisk, path: str, file: SimFile, version: Record) -> bool:
        """Whether a version's path has a user's own file, or that of a name of another kind."""
        others = (each for each in self._live_in(path, file) if each.name != version.name)
        return self._is_users_own(store, path, file) or any(others)

    def _has_source(self, digest: Digest) -> bool:
        """Whether content has survived on a running node that may serve it."""
        for node in self.living:
            is_stored = any(map(node.store.is_intact, node.disk.catalog.places(digest)))
            if is_stored and not self.fleet.host(node.name).excluded:
                return True
        return False

    def _has_room(self, store: StoreDisk, version: Record) -> bool:
        blobstore = self.roots[store][0].blobstore
        return blobstore.accepting and blobstore.has_space(version.size)

    def _is_half(self, version: Record) -> bool:
        """Whether a version is an NFS group's cut-off file, which must reach no other root's path."""
        return CUT_MARK in version.meta and self.fleet.host(version.origin).nfs_group is not None

    # --- extra files ---

    def _is_extra(self, store: StoreDisk, path: str, file: SimFile) -> bool:
        live = self._live_in(path, file)
        if live and all(map(self._is_half, live)):
            return not self._is_users_own(store, path, file)
        if live or self._has_missed_deletion(store, path):
            return False
        if self._is_users_own(store, path, file):
            return any(self._is_deleted_original(file, each) for each in self._written_here(store, path, file))
        return not self._passes_for_users_file(store, path, file)

    def _passes_for_users_file(self, store: StoreDisk, path: str, file: SimFile) -> bool:
        """Whether a power cut has taken a replica's row and its hard link, so that its node leaves it alone."""
        places = (node.disk.catalog.place(path) for node in self.roots[store])
        return file.has_lost_link and all(place is not None and not place.published for place in places)

    def _has_missed_deletion(self, store: StoreDisk, path: str) -> bool:
        """Whether a node has rejoined after so long that the cluster has forgotten the deletion of a path's name."""
        rejoined = [node.disk.catalog for node in self.roots[store] if not node.disk.known]
        return any(not catalog.versions(each.name) for catalog in rejoined for each in self.at_path.get(path, ()))

    def _live_in(self, path: str, file: SimFile) -> list[Record]:
        """Return the live versions that have a file's path and content."""
        equal = (each for each in self.at_path.get(path, ()) if each.digest == file.digest)
        return [each for each in equal if each in self.live[each.name]]

    def _written_here(self, store: StoreDisk, path: str, file: SimFile) -> list[Record]:
        equal = (each for each in self.at_path.get(path, ()) if each.digest == file.digest)
        return [each for each in equal if self.oracle.written_on(each) is store]

    def _is_users_own(self, store: StoreDisk, path: str, file: SimFile) -> bool:
        """Whether a user of this root wrote a file, or stored it with `spore put`."""
        return file.users or (not path.startswith("peers/") and bool(self._written_here(store, path, file)))

    def _is_deleted_original(self, file: SimFile, version: Record) -> bool:
        """Whether a user deleted exactly this version, and the file was not written again or kept as a conflict."""
        history = self._history(version.name)
        if not history or history[0].deleted_version != version.order or SPACE_MARK in history[0].meta:
            return False
        written_ms = file.mtime_ns // 1_000_000 - EPOCH_MS
        is_original = written_ms <= self.oracle.accepted_at_ms.get(version.key, 0)
        return is_original and version.key not in self.oracle.conflict_copies
