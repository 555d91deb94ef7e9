"""The last release and this tree compute the same config hash."""

import json
from pathlib import Path

import pytest

from node.config import load_fleet
from tests.support.clusters.released import COMMIT, python, sources

pytestmark = pytest.mark.system

HASH_OF_EACH = "import sys; from node.config import load_fleet; print(*(load_fleet(f).hash for f in sys.argv[1:]))"
HOSTS_FILES = {
    "least": {"cluster": "c", "hosts": {"a": {"address": "10.0.0.1:7946", "issuer": True}}},
    "routing": {
        "cluster": "c",
        "sync_routing": {
            "min_copies": 3,
            "max_disk_usage_percent": 60,
            "min_free_bytes": "2 GiB",
            "bandwidth_limit": "200 Mbit/s",
            "flush_seconds": 3,
            "exclude_from_sync": ["a"],
            "ephemeral_hosts": ["spot-*"],
            "nfs_sharing_groups": [["b", "c"]],
        },
        "hosts": {
            "a": {"address": "10.0.0.1:7946", "issuer": True, "domain": "here"},
            "b": {"address": "10.0.0.2:7946", "max_concurrent_syncs": 2, "root": "/data"},
            "c": {"address": "10.0.0.3:7946", "root": "/data"},
            "spot-1": {"provider": "vast"},
        },
    },
    "kinds": {
        "cluster": "c",
        "kinds": {
            "model": {"paths": ["models/*.pth"], "strategy": "broadcast", "versions": 5, "priority": "high"},
            "log": {"paths": ["logs/**"], "namespace": "node", "strategy": "pull", "delete": "propagate"},
            "set": {"min_copies": 1, "expire_after": "30d"},
        },
        "hosts": {"a": {"address": "10.0.0.1:7946", "issuer": True, "receive": {"model": False}}},
    },
}


@pytest.mark.main
def test_an_unchanged_hosts_file_has_the_same_config_hash_in_both_versions(released_code: Path, tmp_path: Path) -> None:
    """Nodes with different config hashes evict nothing, so a half-upgraded cluster would fill its disks."""
    files = [tmp_path / "released-example.yaml"]
    files[0].write_bytes(sources(COMMIT, "distributed_hosts.yaml")["distributed_hosts.yaml"])
    for name, content in HOSTS_FILES.items():
        files.append(tmp_path / f"{name}.yaml")
        files[-1].write_text(json.dumps(content))  # JSON is valid YAML
    said = python(released_code, "-c", HASH_OF_EACH, *map(str, files)).split()
    assert dict(zip(files, said, strict=True)) == {file: load_fleet(file).hash for file in files}
    assert len(set(said)) == len(files)
