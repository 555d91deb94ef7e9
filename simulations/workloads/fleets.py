"""Generates cluster configs from a seed, with several domains, roles and every type of host."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random

from protocol.fleet import DEFAULT_KINDS, MIB, PRIORITIES, Bandwidth, Fleet, Host, Kind, Routing

ROUTING = Routing(
    auto_sync_interval_seconds=10.0,  # shorter than in a real fleet, so that a run is short
    gossip_interval_seconds=5.0,
    min_free_bytes=64 * MIB,
)
PROVIDERS = (("nebius", "eu-north1"), ("lambda", "us-east-3"), ("hetzner", "fsn1"), ("vultr", "ewr"))
NAT_SHARE = 0.75  # of the ephemeral hosts
SHARED_KINDS = (  # see shared_files.py
    Kind("rollout", paths=("rollouts/*",), roles=("training",), delete="propagate"),
    Kind("episode", paths=("episodes/*",), namespace="node", roles=("training",), delete="propagate"),
    Kind("policy", paths=("policies/*",), strategy="broadcast", handover=True, delete="propagate"),
    Kind("book", paths=("books/*",), strategy="broadcast", versions=1),
)
_CLEANED = Kind("shard", namespace="node", roles=("training",), versions=1, delete_originals_after_seconds=6.0)
CLEANED_KINDS = (  # see originals.py
    replace(_CLEANED, paths=("shards/*",)),
    replace(_CLEANED, name="match", paths=("matches/*",), delete="propagate", min_copies=1),
)
WINDOW_DAYS = 60
_GAMES = Kind(
    "game", namespace="node", roles=("training",), replicas="synced", expire_after_seconds=WINDOW_DAYS * 86_400
)
WINDOW_KINDS = (  # see old_fleet.py
    replace(_GAMES, paths=("games/*.db",), snapshot="sqlite"),
    replace(_GAMES, name="gamelog", paths=("games/*.jsonl",)),
    Kind("model", paths=("models/*",), strategy="broadcast"),
)


@dataclass(frozen=True, slots=True)
class Shape:
    ephemeral_share: float = 0.0
    nfs_size: int = 0  # members per NFS group; about half of the nodes are in a group
    domains: int = 2
    priorities: bool = False  # use all four priorities, and low rate limits towards some hosts
    uplinks: tuple[int, ...] = ()  # choices for each host's limit in MB/s; empty means the provider's default
    expire_seconds: int = 0  # `expire_after` of checkpoints; 0: they never expire
    self_play: bool = False  # trainers want the games, which are also written as files
    shared_kinds: bool = False  # the hosts file also has `SHARED_KINDS`
    cleaned_kinds: bool = False  # the hosts file also has `CLEANED_KINDS`
    gossip_seconds: float = ROUTING.gossip_interval_seconds
    default_copies: bool = False  # the hosts file does not state `min_copies`, so a fleet of two needs one copy


USUAL = Shape()


def generate_fleet(random: Random, count: int, shape: Shape = USUAL) -> Fleet:
    """Generate a cluster with, if they fit, an excluded node, an ephemeral one, an NFS pair and one behind NAT."""
    hosts: dict[str, Host] = {}
    for index in range(count):
        provider, region = PROVIDERS[index % shape.domains]
        role = random.choice(("training", "selfplay", "worker"))
        name = f"node-{index:02d}"
        address = f"10.0.{index // 250}.{index % 250 + 1}:7946"
        limit = Bandwidth.megabytes(random.choice(shape.uplinks)) if shape.uplinks else None
        hosts[name] = Host(name, address, provider, region, role=role, bandwidth_limit=limit)
    names = sorted(hosts)
    if count >= 5:
        hosts[names[-1]] = replace(hosts[names[-1]], excluded=True)
        hosts[names[-2]] = replace(hosts[names[-2]], ephemeral=True)
    if count >= 6:
        for name in (names[0], names[2]):
            hosts[name] = replace(hosts[name], nfs_group=names[0])
    if count >= 8:
        hosts[names[3]] = replace(hosts[names[3]], address=None)
    _more_ephemeral(hosts, names, shape)
    _more_shared(hosts, names, shape)
    _more_priorities(hosts, names, shape)
    return Fleet(
        "simulated", _routing(shape), kinds=_kinds(shape), hosts=hosts, min_copies_stated=not shape.default_copies
    )


def with_nat(fleet: Fleet, random: Random) -> Fleet:
    """Remove the addresses of most ephemeral hosts, as rented machines rarely accept connections."""
    hosts = dict(fleet.hosts)
    for name, host in fleet.hosts.items():
        if host.ephemeral and random.random() < NAT_SHARE:
            hosts[name] = replace(host, address=None)
    return replace(fleet, hosts=hosts)


def with_window(fleet: Fleet) -> Fleet:
    """Turn a cluster into that of the self-play guide: two trainers and permanent players, whose games expire."""
    hosts = {}
    for index, (name, host) in enumerate(sorted(fleet.hosts.items())):
        role = "training" if index < 2 else "selfplay"
        hosts[name] = Host(name, f"{name}:7946", host.provider, host.region, role=role)
    return Fleet(fleet.cluster, ROUTING, kinds=WINDOW_KINDS, hosts=hosts)


def storage_and_gpus(nodes: Iterable[str]) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Split a cluster into the first one to three nodes, which only store, and the others, on which jobs run."""
    names = tuple(sorted(nodes))
    count = max(1, min(3, len(names) - 3))
    return names[:count], names[count:]


def _kinds(shape: Shape) -> tuple[Kind, ...]:
    if shape.shared_kinds:
        return (*DEFAULT_KINDS, *SHARED_KINDS)
    if shape.cleaned_kinds:
        return (*DEFAULT_KINDS, *CLEANED_KINDS)
    if shape.self_play:
        game, *others = DEFAULT_KINDS
        files = Kind("gamelog", paths=("games/*.jsonl",), namespace="node", roles=("training",))
        return (replace(game, roles=("training",)), files, *others)
    seconds = shape.expire_seconds or None
    return tuple(replace(k, expire_after_seconds=seconds) if k.name == "checkpoint" else k for k in DEFAULT_KINDS)


def _routing(shape: Shape) -> Routing:
    if not shape.priorities:
        return replace(ROUTING, gossip_interval_seconds=shape.gossip_seconds)
    narrow = (("vultr", Bandwidth.megabytes(4)),)
    return replace(ROUTING, provider_limits=narrow, peer_limits=(("*-01", Bandwidth.megabytes(2)),))


def _more_priorities(hosts: dict[str, Host], names: list[str], shape: Shape) -> None:
    for index, name in enumerate(names if shape.priorities else ()):
        hosts[name] = replace(hosts[name], sync_priority=PRIORITIES[index % len(PRIORITIES)])


def _more_ephemeral(hosts: dict[str, Host], names: list[str], shape: Shape) -> None:
    """Make the last hosts ephemeral, skipping the excluded one and the NFS pair, which must not mix both sorts."""
    wanted = int(len(names) * shape.ephemeral_share)
    for name in [name for name in reversed(names) if not (hosts[name].excluded or hosts[name].nfs_group)][:wanted]:
        hosts[name] = replace(hosts[name], ephemeral=True)


def _more_shared(hosts: dict[str, Host], names: list[str], shape: Shape) -> None:
    """Form at most one full NFS group per domain, from the first hosts and up to half of the cluster."""
    if not shape.nfs_size:
        return
    for name in names:
        hosts[name] = replace(hosts[name], nfs_group=None)
    free = [name for name in names if not hosts[name].excluded and not hosts[name].ephemeral]
    grouped = 0
    for domain in sorted({hosts[name].own_domain for name in free}):
        root_peers = [name for name in free if hosts[name].own_domain == domain][: shape.nfs_size]
        if len(root_peers) == shape.nfs_size and grouped + len(root_peers) <= max(len(names) // 2, shape.nfs_size):
            grouped += len(root_peers)
            for name in root_peers:
                hosts[name] = replace(hosts[name], nfs_group=root_peers[0])
