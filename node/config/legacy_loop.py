"""Adds the self-play loop to a translated legacy file: kinds, roles, roots and ephemeral hosts.

Only `spore check --convert` does this. An agent that reads a legacy file itself must keep its root and its config hash
across upgrades.
"""

from collections.abc import Callable, Mapping

from node.config.checks import SELFPLAY, TRAINING
from node.config.errors import BadValueError
from node.config.legacy import LegacyConfig, Tree, section_of
from node.config.values import read_flag, read_path
from protocol.fleet import ROLE_DEFAULT, Fleet, Host

ROOT_DEFAULT = "~/ringrift/ai-service"  # the legacy default of `ringrift_path`
RENTAL_WORDS = ("vast-", "runpod-", "spot-", "ephemeral-")  # the legacy system takes hosts with such names for rentals

_FOR_TRAINERS: Tree = {"namespace": "node", "roles": [TRAINING], "replicas": "data/games/synced"}
# The kinds of the example hosts file; a test compares them.
KINDS: Mapping[str, Tree] = {
    "game": {"paths": ["data/games/**/*.db", "data/selfplay/**/*.db", "games/**/*.db"], **_FOR_TRAINERS},
    "gamelog": {"paths": ["data/games/**/*.jsonl", "data/selfplay/**/*.jsonl", "games/**/*.jsonl"], **_FOR_TRAINERS},
    "model": {
        "paths": ["models/**/*.pth", "models/**/*.pt", "models/**/*.sha256"],
        "strategy": "broadcast",
        "publishers": [TRAINING],
        "handover": "true",
    },
    "npz": {"paths": ["data/training/**/*.npz", "training/**/*.npz"], "roles": [TRAINING]},
}


def add_loop(legacy: LegacyConfig, original: Tree, fleet: Fleet) -> None:
    """Complete a translation, whose meaning so far is `fleet`. A file with its own kinds keeps them, and its roles."""
    has_kinds = bool(original.get("kinds"))
    has_trainer = False
    hosts: Tree = {}
    for name, host in fleet.hosts.items():
        stated = section_of(section_of(original["hosts"])[name])
        entry = dict(section_of(section_of(legacy.tree["hosts"])[name]))
        hosts[name] = entry
        role = _role(host, stated)
        if role != host.role and not has_kinds:
            entry["role"] = role
            legacy.left_out["hosts", name, "role"] = stated.get("role")
        if root := _root(host, role, stated):
            entry["root"] = root
            legacy.left_out.pop(("hosts", name, "ringrift_path"), None)
        if _is_rental(host, stated):
            entry.setdefault("ephemeral", "true")
            legacy.left_out.pop(("hosts", name, "is_ephemeral"), None)
        if role == "proxy" and not has_kinds:
            entry.setdefault("excluded", "true")
        if host.excluded and role in (TRAINING, SELFPLAY):
            legacy.notes.append(f"{name} is excluded from sync, so it uploads its files but receives no models.")
        has_trainer |= role == TRAINING and not host.excluded
    legacy.tree["hosts"] = hosts
    if not has_kinds:
        _add_kinds(legacy, has_trainer)


def _add_kinds(legacy: LegacyConfig, has_trainer: bool) -> None:
    """Add the kinds. Without a trainer they name no role, because no host could publish a model."""
    kinds = {name: dict(kind) for name, kind in KINDS.items()}
    legacy.tree["kinds"] = kinds
    if has_trainer:
        return
    legacy.notes.append("No host that stores replicas is a trainer, so the kinds have no `roles` or `publishers`.")
    for kind in kinds.values():
        kind.pop("roles", None)
        kind.pop("publishers", None)


def _role(host: Host, stated: Mapping[str, object]) -> str:
    """Reduce names such as `gpu_training_primary` to two roles. A host's switches take precedence over the name."""
    if _setting(stated, "training_enabled", read_flag, "train" in host.role):
        return TRAINING
    is_worker = "selfplay" in host.role or "train" in host.role or host.role == ROLE_DEFAULT
    if _setting(stated, "selfplay_enabled", read_flag, is_worker):
        return SELFPLAY
    return ROLE_DEFAULT if is_worker else host.role


def _root(host: Host, role: str, stated: Mapping[str, object]) -> str:
    """Return the directory in which a host's programs run, or "" to keep its root, such as an archive disk."""
    is_in_loop = role in (TRAINING, SELFPLAY)
    if "root" in stated or (host.root and not is_in_loop):
        return ""
    return _setting(stated, "ringrift_path", read_path, ROOT_DEFAULT if is_in_loop else "")


def _is_rental(host: Host, stated: Mapping[str, object]) -> bool:
    if host.issuer or host.nfs_group:
        return False
    return _setting(stated, "is_ephemeral", read_flag, any(word in host.name for word in RENTAL_WORDS))


def _setting[T](stated: Mapping[str, object], key: str, read: Callable[[str], T], default: T) -> T:
    """Read a legacy setting, which the schema has not checked. A missing or invalid one has the default."""
    value = stated.get(key)
    if not isinstance(value, str) or value == "null":
        return default
    try:
        return read(value)
    except BadValueError:
        return default
