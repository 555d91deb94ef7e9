"""The manual's rules for which hosts want a file, and where their programs find it.

They repeat the product's rules on purpose, and must not call them: an error there would otherwise pass as expected.
"""

from collections.abc import Iterable
from posixpath import splitext

from protocol.clock import modified_ns, saved_stamp
from protocol.fleet import Fleet, Host, Kind
from protocol.names import called, is_folder
from protocol.values import Record


def is_consumer(host: Host, kind: Kind) -> bool:
    """Whether the hosts file promises a host every file of a kind."""
    if host.excluded or not host.receive.get(kind.name, True) or kind.strategy == "pull":
        return False
    return host.role in kind.roles if kind.roles else kind.strategy == "broadcast"


def is_beyond_newest(kind: Kind, version: Record, live: Iterable[Record]) -> bool:
    """Whether a kind's `newest` lets consumers do without a version, because enough others were saved no earlier."""
    if not kind.newest:
        return False
    later = {each.name for each in live if each.kind == kind.name and not _is_earlier(each, version)}
    return len(later - {version.name}) >= kind.newest


def _is_earlier(one: Record, other: Record) -> bool:
    """A copy has its original's save time, and a slow clock gives an early modification time."""
    return saved_stamp(one) < saved_stamp(other) and modified_ns(one) < modified_ns(other)


def written_path(kind: Kind, name: str) -> str:
    """Return the path of a name in its writer's root."""
    prefixes = 2 if kind.namespace == "node" else 1
    return called(name).split("/", prefixes)[-1] + "/" * is_folder(name)


def replica_paths(fleet: Fleet, version: Record) -> list[str]:
    """Return the path of a version in other roots, and then the one that it gets while another file is there."""
    kind = fleet.kind_of(version.name)
    if kind is None:
        return []
    path = written_path(kind, version.name)
    fallback = f"peers/{called(version.name)}" + "/" * is_folder(version.name)
    if kind.namespace != "node":
        is_hidden = "/." in f"/{path}"
        paths = [fallback] if is_hidden else [path, fallback]
        return [] if version.conflict_of else paths
    if version.conflict_of and not version.name.endswith("~incomplete"):
        stem, extension = splitext(written_path(kind, version.conflict_of))
        path = stem + version.name.removeprefix(version.conflict_of) + extension
    return [f"{kind.replicas or 'peers'}/{called(version.name).split('/')[1]}/{path}", fallback]
