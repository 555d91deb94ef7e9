"""Mounts a directory with sshfs, and counts the bytes that agents send."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.servers.sshd import Sshd, sshd_in

SFTP_SERVER = "/usr/lib/openssh/sftp-server"


@pytest.fixture(scope="module")
def sshd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    if not shutil.which("sshfs") or not Path(SFTP_SERVER).exists() or not os.access("/dev/fuse", os.R_OK | os.W_OK):
        pytest.skip("sshfs is not installed, or may not mount")
    with sshd_in(tmp_path_factory.mktemp("sshd")) as made:
        yield made


@contextmanager
def mounted(sshd: Sshd, folder: Path, at: Path) -> Iterator[Path]:
    at.mkdir()
    known = at.with_suffix(".known")
    known.write_text(f"[127.0.0.1]:{sshd.port} {sshd.host_key}\n")
    options = f"port={sshd.port},IdentityFile={sshd.key},UserKnownHostsFile={known},sftp_server={SFTP_SERVER}"
    command = ["sshfs", f"127.0.0.1:{folder}", str(at), "-o", options]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    if done.returncode:
        pytest.skip(f"sshfs may not mount here: {done.stderr.strip()[:200]}")
    try:
        yield at
    finally:
        subprocess.run(["umount", "-l", str(at)], check=False, timeout=60)


def sent_bytes(fleet: LocalFleet, node: str) -> int:
    """Return the payload bytes that a node has sent since it started, according to its metrics."""
    folder = fleet.nodes[node].folder / "identity"
    cert, key, ca = (str(folder / name) for name in ("node.pem", "node.key", "ca.pem"))
    url = f"https://127.0.0.1:{fleet.nodes[node].port}/metrics"
    done = subprocess.run(
        ["curl", "-sk", "--cert", cert, "--key", key, "--cacert", ca, url], capture_output=True, check=True, timeout=60
    )
    found = re.search(rb"^spore_sent_payload_bytes(?:_total)? ([0-9.e+]+)$", done.stdout, re.MULTILINE)
    assert found, done.stdout[-500:]
    return int(float(found[1]))
