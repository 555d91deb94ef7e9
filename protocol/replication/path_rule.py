"""Decides from a node's names whether a file may stay at its path. `maintenance.replica_paths` applies the result.

Only the names that map to a path decide about its file. Another name with the same bytes keeps the content in the
store, but never at this path.

| the names that map to the path | a replica | a user's file |
|---|---|---|
| one has a version with the file's content | stays | stays |
| one has a tombstone | leaves | leaves if the user deleted exactly this version |
| one has only versions with other content | leaves | stays |
| none has a record | leaves if it has expired, and is otherwise reported | stays |
"""

from dataclasses import replace

from protocol.clock import COUNTER_BITS
from protocol.context import Context
from protocol.fleet import BUILT_IN_KINDS, FILE_KIND, Kind
from protocol.names import (
    PEERS_FOLDER,
    beside_path,
    called,
    folder_name,
    is_composite,
    is_folder_path,
    kept_name,
    plain_name,
    publishable,
)
from protocol.placement.ranking import wanted_by_role
from protocol.values import DELETED_BEFORE, DELETED_PARENTS, NO_DIGEST, SPACE_MARK, Place, Record, State, number_in

ANOTHER_NODE = ""  # differs from every origin


def is_ours(place: Place) -> bool:
    """Whether spore made this file, as a private copy or as a replica. Any other file is a user's own."""
    return not place.is_users or place.path.startswith(f"{PEERS_FOLDER}/")


def files_of(ctx: Context, name: str) -> list[Place]:
    """Return the files at all paths that a name can have in our root, whatever their content."""
    kind = ctx.kind(name)
    if kind is None or is_composite(name):
        return []
    per_node = kind.namespace == "node"
    origin = called(name).split("/")[1] if per_node else ctx.node
    if not publishable(name, per_node):
        return []
    names = [name]
    readers = [ANOTHER_NODE]
    if per_node:  # the tombstone of a kept copy does not say where its label begins
        names += [plain_name(name, name[:index]) for index, character in enumerate(name) if character == "~"]
    if per_node and ctx.is_our_writer(origin):
        readers.append(origin)
    valid = [each for each in names if publishable(each, per_node)]
    paths = [ctx.fleet.path_of(each, origin, reader) for each in valid for reader in readers]
    distinct = dict.fromkeys(filter(None, [*paths, beside_path(name)]))
    return list(filter(None, map(ctx.place, distinct)))


def names_at(ctx: Context, path: str) -> list[str]:
    """Return every name that could map to a path in our root. This is the inverse of `files_of`."""
    plain = path.removesuffix("/")
    names = [name for kind in (*ctx.fleet.kinds, BUILT_IN_KINDS[FILE_KIND]) for name in _names_in(ctx, kind, plain)]
    return list(map(folder_name, names)) if is_folder_path(path) else names


def _names_in(ctx: Context, kind: Kind, path: str) -> list[str]:
    below_peers = path.removeprefix(f"{PEERS_FOLDER}/")
    names = [below_peers] if path.startswith(f"{PEERS_FOLDER}/{kind.name}/") else []
    if kind.namespace != "node":
        return names or [f"{kind.name}/{path}"]
    if not ctx.fleet.is_for_replicas(path):
        return [f"{kind.name}/{node}/{path}" for node in (ctx.node, *ctx.fleet.nfs_members(ctx.node))]
    below = below_peers if below_peers != path else path.removeprefix(f"{kind.replicas}/")
    name = f"{kind.name}/{below}"
    return [*names, name, kept_name(name)]


def records_at(ctx: Context, path: str) -> list[Record]:
    """Return the versions and tombstones of all names that map to a path, newest first."""
    records = [record for name in dict.fromkeys(names_at(ctx, path)) for record in ctx.versions(name)]
    return sorted(records, key=lambda record: record.order, reverse=True)


def claims(ctx: Context, place: Place) -> list[Record]:
    """Return the versions that keep a file at its path. A user's file also belongs to its conflict copy."""
    versions = [record for record in records_at(ctx, place.path) if record.digest == place.digest]
    if versions or is_ours(place):
        return versions
    names = names_at(ctx, place.path)
    return [copy for copy in ctx.catalog.sharers(place.digest) if copy.conflict_of in names]


def former_version(ctx: Context, place: Place) -> Record | None:
    """Describe the dropped version in a file without `claims`, for the trash. None means that the file must stay."""
    records = records_at(ctx, place.path)
    if not is_ours(place):
        records = [record for record in records[:1] if deletes_users_file(ctx, record, place)]
    if not records:
        return None
    successor = records[-1]
    older_hlc = max(0, successor.hlc - 1)
    return replace(successor, state=State.LIVE, hlc=older_hlc, digest=place.digest, size=place.size, meta=())


def deletes_users_file(ctx: Context, tombstone: Record, place: Place) -> bool:
    """Whether a user deleted the version that this file was the original of."""
    if tombstone.state is not State.DELETED or SPACE_MARK in tombstone.meta or not tombstone.deletes(place.digest):
        return False
    _, origin = tombstone.deleted_version or (0, ANOTHER_NODE)
    return ctx.is_our_writer(origin)


def expired_version(ctx: Context, place: Place) -> Record | None:
    """Describe the version in a replica without any record, if its kind and its modification time explain that."""
    for name in names_at(ctx, place.path):
        kind = ctx.kind(name)
        if kind is None:
            continue
        written_path = _written_path(kind, name) + "/" * is_folder_path(place.path)
        hlc = max(0, place.mtime_ns // 1_000_000) << COUNTER_BITS
        version = Record(name, hlc, ctx.node, place.digest, NO_DIGEST, place.size)
        if ctx.expired(version) and kind == ctx.fleet.kind_of_artifact(written_path):
            return version
    return None


def deleted_parents(ctx: Context, path: str) -> list[str]:
    """Return the directories that expired or that a user deleted together with a path's file, innermost first.

    A consumer removes them once they are empty, or its programs would still list them. A directory that the kind's
    patterns name literally stays, because programs rely on it.
    """
    newest = next(iter(records_at(ctx, path)), None)
    if newest is None or number_in(newest.meta, DELETED_BEFORE):
        return aged_parents(ctx, path)
    kind = ctx.kind(newest.name)
    if kind is None or not wanted_by_role(kind, ctx.host.role):
        return []
    count = number_in(newest.meta, DELETED_PARENTS, 0)
    variable = _variable_parents(kind, _written_path(kind, newest.name))[:count]
    return _parents(path)[: len(variable)]


def aged_parents(ctx: Context, path: str) -> list[str]:
    """Return the directories that expire with their last replica, such as the one of a former rental."""
    if ctx.fleet.is_for_replicas(path):
        return list(filter(ctx.fleet.is_for_replicas, _parents(path)))
    kind = ctx.fleet.kind_of_artifact(path)
    if kind is None or kind.expire_after_seconds is None or kind.namespace == "node":
        return []
    return _variable_parents(kind, path)


def _variable_parents(kind: Kind, path: str) -> list[str]:
    patterns = (*kind.paths, *kind.folders, *kind.usual)
    return [parent for parent in _parents(path) if not any(each.startswith(f"{parent}/") for each in patterns)]


def _parents(path: str) -> list[str]:
    parts = path.removesuffix("/").split("/")
    return ["/".join(parts[:count]) for count in range(len(parts) - 1, 0, -1)]


def _written_path(kind: Kind, name: str) -> str:
    """Return the path that a name has in its writer's root."""
    return called(name).split("/", 2 if kind.namespace == "node" else 1)[-1]
