"""Translates the hosts file of the legacy system that spore replaces, and lists the settings that have no equivalent.

The meanings come from that system's reader, `ai-service/app/config/cluster_config.py` in RingRift.
"""

import json
import os.path
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from node.config.checks import CLUSTER_DEFAULT
from node.config.errors import Findings, Path, dotted
from node.config.schema import ExternalSettings, FileSettings, HostSettings, SyncRoutingSettings
from node.config.template import SPECIAL_WORDS
from protocol.fleet import PORT_DEFAULT, PROVIDER_BANDWIDTH

Tree = dict[str, object]

PLAIN = re.compile(r"[A-Za-z0-9/][\w./-]*( [\w./-]+)*|~/[\w./-]+", re.ASCII)

# Keys that occur only in a legacy file, by section.
TOP = frozenset({"auto_sync", "elo_sync", "p2p_voters"})
ROUTING = frozenset({"replication_target", "excluded_hosts", "priority_hosts", "target_disk_usage_percent"})
HOST = frozenset({"ssh_host", "ssh_user", "ssh_port", "ssh_key", "tailscale_ip"})
# Legacy keys that have a direct equivalent.
RENAMED_ROUTING: Mapping[str, str] = {"replication_target": "min_copies"}
RENAMED_AUTO_SYNC: Mapping[str, str] = {"interval_seconds": "auto_sync_interval_seconds"}
RENAMED_SSH: Mapping[str, str] = {"ssh_host": "host", "ssh_user": "user", "ssh_port": "port", "ssh_key": "key"}
RENAMED_HOST: Mapping[str, str] = {"bandwidth_mbps": "bandwidth_limit_mbps", "skip_sync_receive": "excluded"}
GONE = frozenset({"retired", "terminated"})  # values of `status` for hosts that will not return


@dataclass(slots=True)
class LegacyConfig:
    """A translated file. `left_out` has the settings without an equivalent, by their original path."""

    tree: Tree = field(default_factory=dict)
    left_out: dict[Path, object] = field(default_factory=dict)
    lines: dict[Path, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)  # sentences for the top of the converted file


def is_legacy(tree: Mapping[str, object]) -> bool:
    """Return whether a file has any legacy-only setting."""
    hosts = section_of(tree.get("hosts")).values()
    return (
        not TOP.isdisjoint(tree)
        or not ROUTING.isdisjoint(section_of(tree.get("sync_routing")))
        or any(not HOST.isdisjoint(section_of(entry)) for entry in hosts)
    )


def translated(tree: Tree, findings: Findings) -> LegacyConfig:
    """Translate a legacy file, and record a warning that lists the omitted settings."""
    legacy = LegacyConfig(lines=dict(findings.lines))
    hosts = section_of(tree.get("hosts"))
    gone = {name for name, entry in hosts.items() if str(section_of(entry).get("status")).lower() in GONE}
    for key, value in tree.items():
        if key in FileSettings.model_fields:
            legacy.tree[key] = value
        elif key != "auto_sync":
            legacy.left_out[(key,)] = value
    legacy.tree["sync_routing"] = _routing(tree, gone, legacy)
    if isinstance(tree.get("hosts"), dict):
        legacy.tree["hosts"] = _hosts(tree, gone, legacy)
    findings.lines = legacy.lines
    names = sorted({dotted((*path[:1], *path[-1:]) if len(path) > 1 else path) for path in legacy.left_out})
    message = "this file has the format of the system that spore replaces; equivalent settings are translated"
    hint = f" Left out: {', '.join(names)}." if names else ""
    findings.warning((), message, f"`spore check --convert` converts it, and adds the self-play loop.{hint}")
    return legacy


def section_of(content: object) -> Mapping[str, object]:
    return content if isinstance(content, dict) else {}


def _names(content: object) -> list[object]:
    """Normalize one host or a list of hosts to a list."""
    if isinstance(content, list):
        return content
    return [content] if content else []


def _excluded(routing: Mapping[str, object], legacy: LegacyConfig) -> list[object]:
    """Return the excluded hosts. A legacy entry is a name, or a section with `name` and exceptions."""
    entries = _names(routing.get("excluded_hosts"))
    for number, entry in enumerate(entries):
        here = ("sync_routing", "excluded_hosts", number)
        legacy.left_out |= {(*here, key): value for key, value in section_of(entry).items() if key != "name"}
    return [section_of(entry).get("name", entry) for entry in entries]


def _routing(tree: Tree, gone: set[str], legacy: LegacyConfig) -> Tree:
    """Translate the legacy `sync_routing` and `auto_sync` sections to one, omitting `gone` hosts from exclusions."""
    routing, automatic = section_of(tree.get("sync_routing")), section_of(tree.get("auto_sync"))
    found: Tree = {}
    excluded = [*_excluded(routing, legacy), *_names(automatic.get("exclude_hosts"))]
    if kept := [name for name in dict.fromkeys(map(str, excluded)) if name not in gone]:
        found["exclude_from_sync"] = kept
    if limits := section_of(automatic.get("host_bandwidth_overrides")):
        found["peer_limits"] = {pattern: f"{limit} MB/s" for pattern, limit in limits.items()}
    understood = {"excluded_hosts", "priority_hosts", "exclude_hosts", "host_bandwidth_overrides"}
    for section, content, renamed in (
        ("auto_sync", automatic, RENAMED_AUTO_SYNC),
        ("sync_routing", routing, RENAMED_ROUTING),
    ):
        for key, value in content.items():
            ours, here = renamed.get(key, key), (section, key)
            if ours == "allowed_external_storage" and isinstance(value, list):
                found[ours] = [_storage(place, tree, (*here, number), legacy) for number, place in enumerate(value)]
            elif ours in SyncRoutingSettings.model_fields:
                found[ours] = value
                legacy.lines["sync_routing", ours] = legacy.lines.get(here, 0)
            elif key not in understood:
                legacy.left_out[here] = value
    return found


def _storage(place: object, tree: Tree, here: Path, legacy: LegacyConfig) -> object:
    """Translate a backup destination, which the legacy file lists as a host, to an entry with its own SSH settings."""
    if not isinstance(place, dict):
        return place
    found: Tree = {}
    for key, value in place.items():
        if key in ExternalSettings.model_fields:
            found[key] = value
        else:
            legacy.left_out[(*here, key)] = value
    ssh = _ssh(section_of(section_of(tree.get("hosts")).get(str(place.get("host")))))
    if "host" in ssh:
        found["host"] = ssh.pop("host")
        found |= {"ssh": ssh} if ssh and "ssh" not in found else {}
    return found


def _hosts(tree: Tree, gone: set[str], legacy: LegacyConfig) -> Tree:
    first = _names(section_of(tree.get("sync_routing")).get("priority_hosts"))
    found: Tree = {}
    for name, entry in section_of(tree["hosts"]).items():
        if name in gone:
            legacy.left_out["hosts", name] = entry
        elif isinstance(entry, dict):
            priority: Tree = {"sync_priority": "high"} if name in first else {}
            found[name] = priority | _host(name, entry, legacy)
        else:
            found[name] = entry
    return found


def _host(name: str, entry: Tree, legacy: LegacyConfig) -> Tree:
    """Translate a host. As in the legacy system, its address is its Tailscale IP, or else its SSH host."""
    ssh = _ssh(entry)
    mapped = ssh.get("port", "22") != "22"  # a proxy or a container mapping, which does not forward spore's port
    where = entry.get("tailscale_ip") or (None if mapped else ssh.get("host"))
    found: Tree = {}
    if where:
        found["address"] = f"[{where}]:{PORT_DEFAULT}" if ":" in str(where) else where
    if where == ssh.get("host"):
        ssh.pop("host", None)
    if ssh:
        found["ssh"] = ssh
    if (provider := name.partition("-")[0]) in PROVIDER_BANDWIDTH:
        found["provider"] = provider
    if root := _common_folder(entry.get("storage_paths")):
        found["root"] = root
    for key, value in entry.items():
        ours = RENAMED_HOST.get(key, key)
        if ours in HostSettings.model_fields:
            found[ours] = value
            legacy.lines["hosts", name, ours] = legacy.lines.get(("hosts", name, key), 0)
        elif key not in HOST and key != "status":
            legacy.left_out["hosts", name, key] = value
    return found


def _ssh(entry: Mapping[str, object]) -> Tree:
    found = {ours: entry[theirs] for theirs, ours in RENAMED_SSH.items() if entry.get(theirs)}
    user, at, host = str(found.get("host", "")).rpartition("@")
    return {"user": user, **found, "host": host} if at else found


def _common_folder(paths: object) -> str:
    """Return the common ancestor of a host's storage paths, which becomes its root."""
    places = [str(path) for path in section_of(paths).values()]
    if not places or not all(path.startswith("/") for path in places):
        return ""
    common = os.path.commonpath(places if len(places) > 1 else [os.path.dirname(places[0])])
    return common if common != "/" else ""


def written(legacy: LegacyConfig) -> str:
    """Render a translated file as YAML, with the omitted settings as comments."""
    lines = [
        "# Written by `spore check --convert`. Settings in comments have no counterpart here.",
        *(f"# {note}" for note in legacy.notes),
        "",
        _line("cluster", legacy.tree.get("cluster", CLUSTER_DEFAULT)),
    ]
    left_out = legacy.left_out.items()
    lines += ["", "sync_routing:", *_settings(section_of(legacy.tree.get("sync_routing")), "  ")]
    lines += [_comment(path[1:], value, "  ") for path, value in left_out if path[0] == "sync_routing"]
    lines += [_comment(path, value, "  ") for path, value in left_out if path[0] == "auto_sync"]
    for section in ("kinds", "targets"):
        if entries := section_of(legacy.tree.get(section)):
            lines += ["", f"{section}:", *_settings(entries, "  ")]
    lines += ["", "hosts:  # mark two with `issuer: true`: they admit nodes and renew certificates"]
    for name, entry in section_of(legacy.tree.get("hosts")).items():
        lines += [f"  {_flow(name)}:", *_settings(section_of(entry), "    ")]
        lines += [_comment(path[2:], value, "    ") for path, value in left_out if path[:2] == ("hosts", name)]
    lines += [_comment(path[1:], value, "  ") for path, value in left_out if path[0] == "hosts" and len(path) == 2]
    lines += [""] + [_comment(path, value, "") for path, value in left_out if len(path) == 1]
    return "\n".join(lines).rstrip("\n") + "\n"


def _settings(content: Mapping[str, object], indent: str) -> list[str]:
    return [indent + _line(key, value) for key, value in content.items()]


def _comment(path: Path, value: object, indent: str) -> str:
    return f"{indent}# {_line(dotted(path), value)}"


def _line(key: str, value: object) -> str:
    return f"{_flow(key)}: {'' if value is None else _flow(value)}".rstrip()


def _flow(value: object) -> str:
    """Format a value on one line, quoted unless every YAML reader would parse it as the same text."""
    if isinstance(value, dict):
        return f"{{{', '.join(_line(str(key), each) for key, each in value.items())}}}"
    if isinstance(value, list):
        return f"[{', '.join('null' if each is None else _flow(each) for each in value)}]"
    text = str(value)
    if PLAIN.fullmatch(text) and text.lower() not in SPECIAL_WORDS - {"true", "false"}:
        return text
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(c if c.isprintable() else f"\\U{ord(c):08x}" for c in quoted)
