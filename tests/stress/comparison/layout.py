"""The hosts and kinds of the comparison, as a user would state them in the hosts file."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Any

RENTAL = "rental"  # ephemeral, and without an address
SHARED = "nfs"
REPLICAS = "synced"  # per-node kinds appear on other hosts below `synced/HOST/`
EXPIRY_SECONDS = 60  # the shortest `expire_after` that the hosts file accepts

# A site is one root directory, with the hosts that mount it.
ROLES = {"learner": "training", SHARED: "training", "actor": "selfplay", RENTAL: "selfplay", "holder": "storage"}
SITES = tuple(ROLES)
WRITERS = tuple(site for site in SITES if site != "holder")
SHARED_HOSTS = ("nfs-1", "nfs-2")
HOSTS_OF = {site: SHARED_HOSTS if site == SHARED else (site,) for site in SITES}
SITE_OF = {host: site for site, hosts in HOSTS_OF.items() for host in hosts}


class Shape(Enum):
    """The form of a kind's items. The value ends their names."""

    FILE = ".dat"
    DIRECTORY = ""
    DATABASE = ".db"
    LOG = ".jsonl"


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind, whose items are below the top-level directory with its name."""

    name: str
    shape: Shape
    roles: tuple[str, ...] = ("training",)
    propagates: bool = True
    is_per_node: bool = False
    is_archive: bool = False  # otherwise each file of a directory is an artifact
    more: Mapping[str, Any] = field(default_factory=dict)

    @property
    def is_live(self) -> bool:
        return self.shape in (Shape.DATABASE, Shape.LOG)

    @property
    def has_handover(self) -> bool:
        return "handover" in self.more

    def is_wanted_on(self, site: str) -> bool:
        return ROLES[site] in self.roles

    def settings(self) -> dict[str, Any]:
        settings = {"roles": self.roles, "delete": "propagate" if self.propagates else "ignore", **self.more}
        if self.is_archive:
            settings["folders"] = [f"{self.name}/*/"]
        else:
            settings["paths"] = [f"{self.name}/**/*{self.shape.value or Shape.FILE.value}"]
        if self.is_per_node:
            settings.update(namespace="node", replicas=REPLICAS)
        return settings


_BOTH = ("training", "selfplay")
LASTING_KINDS = (
    Kind("rollouts", Shape.FILE),
    Kind("flags", Shape.FILE, _BOTH, more={"strategy": "broadcast", "handover": True}),
    Kind("results", Shape.FILE, propagates=False),
    Kind("samples", Shape.FILE, is_per_node=True),
    Kind("batches", Shape.DIRECTORY, more={"min_copies": 3}),  # more copies than consumers, so mere holders have some
    Kind("candidates", Shape.DIRECTORY, is_archive=True),
    Kind("nets", Shape.DIRECTORY, _BOTH, is_archive=True, more={"strategy": "broadcast", "handover": True}),
    Kind("matches", Shape.DATABASE, propagates=False, is_per_node=True, more={"snapshot": "sqlite"}),
    Kind("studies", Shape.DATABASE, more={"snapshot": "sqlite"}),
    Kind("logs", Shape.LOG),
)
_EXPIRY = {"expire_after": EXPIRY_SECONDS}
EXPIRING_KINDS = (
    Kind("brief-files", Shape.FILE, propagates=False, more=_EXPIRY),
    Kind("brief-sets", Shape.DIRECTORY, propagates=False, is_archive=True, more=_EXPIRY),
    Kind("brief-games", Shape.DATABASE, propagates=False, is_per_node=True, more={**_EXPIRY, "snapshot": "sqlite"}),
)
KINDS = {kind.name: kind for kind in (*LASTING_KINDS, *EXPIRING_KINDS)}

# As guests, the actor has only the rights of its role. The rental's token adds the kinds that only trainers read.
GUEST_WRITES = {
    "actor": (),
    RENTAL: tuple(name for name, kind in KINDS.items() if not kind.is_wanted_on(RENTAL) and not kind.is_per_node),
}


def kind_of(path: str) -> Kind:
    return KINDS[path.partition("/")[0]]
