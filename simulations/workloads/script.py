"""Scripted faults at fixed times: the kills, partitions and full disks that a user or a scenario specifies."""

from dataclasses import dataclass, replace
from fnmatch import fnmatchcase

from protocol.errors import Code, SporeError
from protocol.fleet import Fleet, Host, Kind
from protocol.placement.roles import role_patterns
from protocol.values import NodeId
from simulations.checks.further_failures import count_copies
from simulations.engine.links import Cut
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.workloads.fleets import storage_and_gpus

PARTITION_SECONDS = "10-40"  # the default, which outlasts the heartbeat timeout
SECONDS_MAX = 3_600  # an hour of virtual time takes minutes in a large cluster
FULL_SHARE = 0.9999  # so full that not even the node's own artifacts fit
FORMS = ("files", "versions", "database", "log")
LIVE_FORMS = ("database", "log")


class InvalidCaseError(SporeError, ValueError):
    code = Code.INVALID_REQUEST


@dataclass(frozen=True, slots=True)
class Action:
    """A scripted fault on the nodes `here`: destroy them, fill their disks, or partition them from `there`."""

    what: str
    at_ms: int
    until_ms: int = 0
    here: tuple[NodeId, ...] = ()
    there: tuple[NodeId, ...] = ()


@dataclass(frozen=True, slots=True)
class Request:
    """A fault from the command line. `option` is kill, partition or fill, and `text` is its argument."""

    option: str
    text: str

    def actions(self, fleet: Fleet) -> list[Action]:
        """Parse this fault and match its host globs against a cluster. Raises InvalidCaseError if it is invalid."""
        return [{"kill": _kill, "partition": _partition, "fill": _fill}[self.option](self.text, fleet)]


@dataclass(frozen=True, slots=True)
class Write:
    """A part of a user's workload: each host that `hosts` matches writes `size_bytes` of a kind every `every_ms`."""

    hosts: str
    kind: str
    size_bytes: int
    every_ms: int
    form: str = ""  # one of FORMS; by default a database if the kind has `snapshot`, and else new files
    first_bytes: int = 0  # the size of a database or a log before the first write
    text: str = ""  # the argument of `--write`

    def resolve(self, fleet: Fleet) -> tuple[Kind, tuple[NodeId, ...]]:
        """Return the kind and the writers. Raises InvalidCaseError if the hosts file does not allow for them."""
        what = f"--write {self.text}"
        kind = fleet.kind(self.kind)
        if kind is None:
            known = ", ".join(each.name for each in fleet.kinds)
            raise InvalidCaseError(f"{what}: there is no kind {self.kind!r}; the kinds are {known}")
        writers = _matching(self.hosts, fleet, what)
        for name in writers:
            if kind.publishers and fleet.host(name).role not in kind.publishers:
                raise InvalidCaseError(f"{what}: the role of {name} is not among the kind's `publishers`")
            if kind not in writable_kinds(fleet, name):
                raise InvalidCaseError(f"{what}: {name} is a guest, and writes only kinds with `namespace: node`")
        return kind, writers


def with_guests(fleet: Fleet, count: int, role: str) -> Fleet:
    """Return the fleet with `guest-1` and so on as joined nodes. Raises InvalidCaseError if a host has such a name."""
    names = [f"guest-{number}" for number in range(1, count + 1)]
    if taken := fleet.hosts.keys() & names:
        raise InvalidCaseError(f"--guests: the hosts file lists {min(taken)}, which is the name of a simulated guest")
    return replace(fleet, joined={name: replace(fleet.unlisted(name), role=role) for name in names})


def writable_kinds(fleet: Fleet, node: NodeId) -> tuple[Kind, ...]:
    """Return the kinds that a node may write: all for a listed host, and those of its role's token for a guest."""
    _, patterns = role_patterns(fleet, fleet.host(node).role)
    return tuple(kind for kind in fleet.kinds if node in fleet.hosts or f"{kind.name}/*" in patterns)


def actions_of(requests: tuple[Request, ...], fleet: Fleet) -> list[Action]:
    """Parse the command line's faults. Raises InvalidCaseError if one is invalid or if they kill every host."""
    actions = [action for request in requests for action in request.actions(fleet)]
    killed = {name for action in actions if action.what == "kill" for name in action.here}
    if killed >= set(fleet.hosts):
        kills = " ".join(f"--kill {request.text}" for request in requests if request.option == "kill")
        raise InvalidCaseError(f"{kills}: this kills every host; leave at least one running")
    return actions


def _kill(text: str, fleet: Fleet) -> Action:
    glob, colon, seconds = text.rpartition(":")
    if not colon:
        raise InvalidCaseError(f"--kill {text}: write GLOB:SECONDS, such as 'vast-*:20'")
    return Action("kill", _ms(seconds, f"--kill {text}"), here=_matching(glob, fleet, f"--kill {text}"))


def _partition(text: str, fleet: Fleet) -> Action:
    what = f"--partition {text}"
    sides, colon, times = text.partition(":")
    left, bar, right = sides.partition("|")
    if not bar:
        raise InvalidCaseError(f"{what}: write 'A|B' or 'A|B:FROM-TO', with two host globs and times in seconds")
    start, dash, end = (times if colon else PARTITION_SECONDS).partition("-")
    if not dash:
        raise InvalidCaseError(f"{what}: write the time as FROM-TO in seconds, such as :10-40")
    here, there = _matching(left, fleet, what), _matching(right, fleet, what)
    both = [name for name in here if name in there]
    if both:
        raise InvalidCaseError(f"{what}: {both[0]} is on both sides; write globs that do not overlap")
    start_ms, end_ms = _ms(start, what), _ms(end, what)
    if end_ms <= start_ms:
        raise InvalidCaseError(f"{what}: it must end after it begins; write FROM-TO, such as :10-40")
    return Action("part", start_ms, end_ms, here, there)


def _fill(text: str, fleet: Fleet) -> Action:
    return Action("fill", 0, here=_matching(text, fleet, f"--fill {text}"))


def _matching(glob: str, fleet: Fleet, what: str) -> tuple[NodeId, ...]:
    everybody = sorted([*fleet.hosts, *fleet.joined])
    names = tuple(name for name in everybody if _matches(fleet.host(name), glob))
    if not names:
        hosts = ", ".join(everybody[:12])
        hint = "role=NAME and provider=NAME also select hosts"
        raise InvalidCaseError(f"{what}: no host matches {glob!r}; the hosts are {hosts}; {hint}")
    return names


def _matches(host: Host, selector: str) -> bool:
    """Whether a host matches a glob of names, `role=GLOB` or `provider=GLOB`."""
    field, _, glob = selector.rpartition("=")
    value = {"": host.name, "role": host.role, "provider": host.provider}.get(field)
    return value is not None and fnmatchcase(value, glob)


def _ms(seconds: str, what: str) -> int:
    if not seconds.isascii() or not seconds.isdigit() or int(seconds) > SECONDS_MAX:
        raise InvalidCaseError(f"{what}: {seconds!r} is not a valid time; write whole seconds from 0 to {SECONDS_MAX}")
    return int(seconds) * 1000


class Script:
    """Injects scripted faults. A partition lasts until its end time, even after the other faults are healed."""

    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode], actions: tuple[Action, ...]) -> None:
        self.env = env
        self.nodes = nodes
        self.actions = actions

    def schedule(self) -> None:
        for action in self.actions:
            self.env.schedule.after(action.at_ms, getattr(self, f"_{action.what}"), action)

    def _kill(self, action: Action) -> None:
        for name in action.here:
            self.nodes[name].vanish()
        self.env.left = count_copies(self.env.oracle)

    def _fill(self, action: Action) -> None:
        for name in action.here:
            store = self.nodes[name].store
            store.other_bytes = int(store.capacity_bytes * FULL_SHARE)
            self.nodes[name].count_hit("disk_filled")

    def _part(self, action: Action) -> None:
        cut = Cut(dict.fromkeys(action.here), dict.fromkeys(action.there))
        self.env.network.cut(cut)
        self.env.schedule.after(action.until_ms - action.at_ms, self.env.network.mend, cut)

    def _isolate(self, action: Action) -> None:
        """Partition the nodes that only store from those on which jobs run."""
        self._part(Action("part", action.at_ms, action.until_ms, *storage_and_gpus(self.nodes)))

    def _halve(self, action: Action) -> None:
        """Partition the even from the odd nodes, which mixes domains and roles."""
        names = sorted(self.nodes)
        halves = Action("part", action.at_ms, action.until_ms, tuple(names[::2]), tuple(names[1::2]))
        self._part(halves)
