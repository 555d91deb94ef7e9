"""Generate the Prometheus configuration for a cluster from its hosts file.

    python deploy/monitoring/generate.py distributed_hosts.yaml OUT --identity DIR/identity

This writes `OUT/spore-scrape.yml` (for `scrape_config_files`), `OUT/spore-alerts.yml` (for `rule_files`) and
`OUT/targets/NODE.json` (file-based service discovery, so that address changes need no restart). `OUT` can be moved as a
whole. Metrics are scraped over mTLS: `--identity` is a node's identity directory on the Prometheus machine. Each node
has its own scrape job, because a job verifies one server name and each certificate names its node.
"""

import argparse
import json
import re
import shutil
from pathlib import Path
from typing import Any

import yaml

from node.config import load_fleet
from protocol.fleet import Fleet, Host

RULES = Path(__file__).with_name("spore-alerts.yml")
DNS_NAME = re.compile(r"[a-z0-9]([a-z0-9-]*[a-z0-9])?(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)*")


def main() -> None:
    parser = argparse.ArgumentParser(description="generate the Prometheus configuration for a cluster")
    parser.add_argument("hosts_file", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument(
        "--identity", type=Path, required=True, help="a node's identity directory on the Prometheus machine"
    )
    options = parser.parse_args()
    write(load_fleet(options.hosts_file), options.out, options.identity)


def write(fleet: Fleet, out: Path, identity: Path) -> None:
    """Write all files, and delete the targets of hosts that are no longer listed."""
    targets = out / "targets"
    targets.mkdir(parents=True, exist_ok=True)
    watched = {name: host for name, host in sorted(fleet.hosts.items()) if host.dial_address}
    for left in targets.glob("*.json"):
        if left.stem not in watched:
            left.unlink()
    for host in watched.values():
        (targets / f"{host.name}.json").write_text(json.dumps([target(fleet, host)], indent=2) + "\n")
    jobs = [job(host, identity) for host in watched.values()]
    (out / "spore-scrape.yml").write_text(yaml.safe_dump({"scrape_configs": jobs}, sort_keys=False))
    shutil.copy(RULES, out)


def target(fleet: Fleet, host: Host) -> dict[str, Any]:
    """Return a node's entry for file-based service discovery."""
    labels = {
        "cluster": fleet.cluster,
        "node": host.name,
        "role": host.role,
        "domain": fleet.domain(host.name),
        "ephemeral": str(host.ephemeral).lower(),
    }
    return {"targets": [host.dial_address], "labels": labels}


def job(host: Host, identity: Path) -> dict[str, Any]:
    """Return a node's scrape job. Verification is skipped if the node id is not a valid DNS name."""
    named = {"server_name": host.name} if DNS_NAME.fullmatch(host.name) else {"insecure_skip_verify": True}
    files = {"ca_file": "ca.pem", "cert_file": "node.pem", "key_file": "node.key"}
    return {
        "job_name": f"spore/{host.name}",
        "scheme": "https",
        "tls_config": {key: str(identity / name) for key, name in files.items()} | named,
        "file_sd_configs": [{"files": [f"targets/{host.name}.json"]}],
    }


if __name__ == "__main__":
    main()
