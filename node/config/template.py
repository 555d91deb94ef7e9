"""Generates the commented hosts file of `spore init` from the schema and the defaults, so that it cannot drift."""

import json
import re
from collections.abc import Mapping

from node.config.schema import Setting, all_settings
from protocol.fleet import DEFAULT_KINDS, OTHER_BANDWIDTH, PROVIDER_BANDWIDTH, Bandwidth, Kind

# Words that other YAML readers parse as booleans or null.
SPECIAL_WORDS = frozenset({"null", "true", "false", "yes", "no", "on", "off", "y", "n"})

# Example values for the settings that have no default.
EXAMPLES = {
    "bandwidth_limit_mbps": "50",
    "bandwidth_limit": "400 Mbit/s",
    "metrics_port": "9464",
    "snapshot_host": "gpu-1",
    "allowed_external_storage": "[{host: backup.example.com, path: /backups/fleet, versions: 2}]",
    "allowed_paths": "{datasets: {path: /mnt/shared/datasets, writable: true}}",
    "ignore_files": '["logs/*", "*.tmp"]',
    "max_bytes": "500 GiB",
    "expire_after": "90d",
    "receive": "{game: false}",
    "egress_prices": "{aws: 0.09, hetzner: 0.001}",
    "egress_price": "0.09",
    "provider_limits": "{vast: 50 MB/s}",
    "peer_limits": "{runpod-*: 100 Mbit/s}",
    "exclude_from_sync": "[coordinator, dev-*]",
    "nfs_sharing_groups": "[[gpu-a, gpu-b]]",
    "ephemeral_hosts": "[vast-*, runpod-spot-*]",
    "flush_seconds": "8",
    "provider": "nebius",
    "region": "eu-north1",
    "domain": "rack-7",
    "root": "/data/training",
    "listen": "0.0.0.0:7946",
    "downlink": "1 Gbit/s",
    "advertise": "203.0.113.7:40001",
    "ssh": "{host: 203.0.113.7, user: ubuntu, port: 22, key: ~/.ssh/id_ed25519}",
}


def starter_text(cluster: str, node: str, address: str, others: Mapping[str, str]) -> str:
    """Return the hosts file for a new cluster with `node` as its issuer. The caller has validated the names."""
    settings = all_settings()
    shared = _commented([entry for entry in settings if entry.section == "sync_routing"], "  ")
    own = [entry for entry in settings if entry.section == "hosts" and entry.name not in ("address", "issuer", "role")]
    return "\n".join(
        [
            "# The cluster configuration, shared by the agents, the Ansible inventory and the simulator.",
            "# Commented settings show their default, or an example if they have none.",
            "# A built-in limit gives way if it would cost the only copy of a file. One that you set always holds.",
            "# Validate this file with `spore check`. See docs/reference/settings.md for all settings.",
            "",
            f"cluster: {quoted(cluster)}",
            "",
            "hosts:",
            f"  {quoted(node)}:",
            f"    address: {json.dumps(address)}",
            "    role: worker",
            "    issuer: true  # has the cluster's CA key and admits new nodes",
            *_commented(own, "    "),
            "    # Settings from sync_routing can be overridden here for this host.",
            *[
                f"  {quoted(name)}: {{address: {json.dumps(there)}, role: worker{', issuer: true' * (number == 0)}}}"
                for number, (name, there) in enumerate(others.items())  # a second issuer, in case the first is lost
            ],
            "",
            "sync_routing:",
            "  # Default egress limits in megabytes per second, unless the host or the environment sets one:",
            f"  # {provider_line()}",
            *shared,
            "",
            "kinds:",
            "  # The default kinds. Use these names to change them, or other names to add kinds.",
            *[f"  # {kind_line(kind)}" for kind in DEFAULT_KINDS],
            "",
        ]
    )


def quoted(name: str) -> str:
    """Quote a name unless every YAML reader parses it as text."""
    plain = re.fullmatch(r"[a-z][a-z0-9-]*", name) and name not in SPECIAL_WORDS
    return name if plain else json.dumps(name)


def provider_line() -> str:
    """Format the providers' default bandwidth limits on one line."""
    limits = {**PROVIDER_BANDWIDTH, "others": OTHER_BANDWIDTH}
    return ", ".join(f"{name} {_megabytes(limit)}" for name, limit in limits.items())


def _megabytes(limit: Bandwidth) -> str:
    return "none" if limit.bytes_per_second is None else f"{limit.bytes_per_second / 1_000_000:g}"


def kind_line(kind: Kind) -> str:
    """Format a kind as an entry of `kinds`."""
    # as explicit globs, the others would match temp files and secrets too
    globs = [glob for glob in kind.usual if not glob.endswith(("/.*", "/*"))]
    parts = [f"paths: {json.dumps(globs)}", f"namespace: {kind.namespace}", f"strategy: {kind.strategy}"]
    parts += [f"versions: {kind.versions}"] + ([f"snapshot: {kind.snapshot}"] if kind.snapshot else [])
    parts += [f"keep: {kind.newest_kept}"] if kind.newest_kept else []
    return f"{kind.name}: {{{', '.join(parts)}}}"


def _commented(settings: list[Setting], indent: str) -> list[str]:
    """Return two comment lines per setting: its description and its syntax."""
    lines = []
    for entry in settings:
        value = EXAMPLES.get(entry.name, entry.default)
        lines += [f"{indent}# {entry.meaning} ({entry.unit})", f"{indent}# {entry.name}: {value}"]
    return lines
